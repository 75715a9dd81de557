"""Runs the workload of the torture test. Usage: application.py MODE OPTIONS_JSON

write  Runs random transactions until killed, and records each in a journal before and after COMMIT.
read   Checks the invariants in read transactions until killed.
state  Prints the value of every workload key as JSON.
"""

import hashlib
import json
import os
import random
import sqlite3
import subprocess
import sys
import time

BUSY_TIMEOUT_S = 60
MAX_VALUE_CHARS = 60
LARGE_BYTES = 150_000
MANY_ROWS = 600
REGISTERS = 20
SEATS = 12
PLACES = 8
REPORT_EVERY = 20
DISK_FULL_ERRORS = ("database or disk is full", "disk I/O error", "unable to open database file")

# The key columns of each table. The remaining columns form the value.
KEYS = {
    "list": ("id",),
    "task": ("id",),
    "counter": ("node",),
    "register": ("k",),
    "pulse": ("node", "place"),
    "own_bank": ("node", "account"),
    "shared_bank": ("account",),
    "seat": ("id",),
}


def encode_value(values):
    """Returns the representation of a row's value for comparisons. Long values are hashed."""
    text = repr(tuple(values))
    return text if len(text) <= MAX_VALUE_CHARS else "sha256 " + hashlib.sha256(text.encode()).hexdigest()[:24]


def format_key(table, *key):
    return "/".join([table, *map(str, key)])


def connect(path):
    return sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None)


def report(**fields):
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


class Journal:
    """Records transactions in a file that survives a kill. journal.ts reads it and describes the format."""

    def __init__(self, path):
        self.file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def append(self, **line):
        data = (json.dumps(line) + "\n").encode()
        while data:
            data = data[os.write(self.file, data) :]

    def sync(self):
        os.fsync(self.file)


class Writer:
    def __init__(self, options):
        self.options = options
        self.name = options["name"]
        self.random = random.Random(f"{options['seed']} {self.name} {options['generation']}")
        self.journal = Journal(options["journal"])
        self.db = connect(options["path"])
        self.count = 0
        self.commits = 0
        self.writes = {}

    def run(self):
        report(started=True)
        while True:
            self.count += 1
            if self.random.random() < 0.02:
                self.shell_transaction()
            else:
                self.transaction()
            if self.random.random() < 0.8:
                time.sleep(self.random.random() * self.options["pauseS"])

    @property
    def tx(self):
        return f"{self.name}-{self.options['generation']}-{self.count}"

    @property
    def number(self):
        """A sequence number that keeps increasing when the writer is restarted."""
        return self.options["generation"] * 10_000_000 + self.count

    def transaction(self):
        self.writes = {}
        steps = [self.lists, self.tasks, self.counters, self.registers, self.pulses, self.shared_bank, self.seats]
        if self.options["transfers"]:
            steps.append(self.own_bank)
        self.journal.append(begin=self.tx)
        stage = "before"
        try:
            self.db.execute("BEGIN IMMEDIATE")
            for step in self.random.sample(steps, self.random.choice([1, 1, 2, 3, 5])):
                step()
                if self.random.random() < 0.1:
                    time.sleep(self.random.random() * 0.01)
            if self.random.random() < 0.05:
                self.db.execute("ROLLBACK")
                self.journal.append(no=self.tx, sure=True)
                return
            self.journal.append(tx=self.tx, do=self.writes)
            stage = "commit"
            self.db.execute("COMMIT")
        except sqlite3.Error as error:
            self.record_failure(error, sure=stage == "before")
            return
        self.record_commit()

    def record_commit(self):
        self.journal.append(ok=self.tx)
        self.journal.sync()
        self.commits += 1
        if self.commits % REPORT_EVERY == 0:
            report(commits=self.commits)

    def record_failure(self, error, sure):
        if self.db.in_transaction:
            self.db.execute("ROLLBACK")
        self.journal.append(no=self.tx, sure=sure, error=str(error))
        if any(text in str(error) for text in DISK_FULL_ERRORS):
            report(full=str(error))
            time.sleep(0.1)
        else:
            report(violation=f"a write failed: {error}")

    def shell_transaction(self):
        """Runs a transaction through the sqlite3 shell, in a separate process."""
        row = f"{self.tx}-shell", self.name, self.number, "shell's"
        self.writes = {format_key("list", row[0]): encode_value(row[1:])}
        register = self.random.randrange(REGISTERS)
        self.writes[format_key("register", register)] = encode_value([self.tx])
        self.journal.append(begin=self.tx)
        self.journal.append(tx=self.tx, do=self.writes)
        sql = f"""BEGIN IMMEDIATE;
            INSERT INTO list VALUES ('{row[0]}', '{row[1]}', {row[2]}, 'shell''s');
            INSERT OR REPLACE INTO register VALUES ({register}, '{self.tx}');
            COMMIT; SELECT 'committed';"""
        command = ["sqlite3", "-bail", "-cmd", f".timeout {BUSY_TIMEOUT_S * 1000}", self.options["path"]]
        result = subprocess.run(command, input=sql, capture_output=True, text=True)
        if "committed" in result.stdout:
            self.record_commit()
        else:
            self.record_failure(sqlite3.Error(result.stderr), sure=False)

    def record_write(self, table, key, values):
        self.writes[format_key(table, *key)] = None if values is None else encode_value(values)

    def payload(self):
        kind = self.random.randrange(7)
        if kind == 0 and self.random.random() < 0.03:
            return self.random.randbytes(LARGE_BYTES)
        choices = [None, self.random.getrandbits(63), self.random.random(), -0.0, "é\0x", self.random.randbytes(40)]
        return choices[kind - 1] if kind > 0 else "text " * self.random.randrange(40)

    def lists(self):
        rows = MANY_ROWS if self.random.random() < 0.004 else self.random.choice([1, 1, 2, 5])
        for i in range(rows):
            row = f"{self.tx}-{i}", self.name, self.number, self.payload()
            self.db.execute("INSERT INTO list VALUES (?, ?, ?, ?)", row)
            self.record_write("list", row[:1], row[1:])

    def tasks(self):
        """Inserts, updates and deletes rows that only this node writes."""
        for i in range(self.random.choice([1, 3])):
            row = f"{self.tx}-{i}", "new"
            self.db.execute("INSERT INTO task VALUES (?, ?)", row)
            self.record_write("task", row[:1], row[1:])
        sql = "SELECT id FROM task WHERE id >= ? AND id < ? ORDER BY random() LIMIT 3"
        for index, (key,) in enumerate(self.db.execute(sql, (f"{self.name}-", f"{self.name}.")).fetchall()):
            if index == 0:
                self.db.execute("UPDATE task SET state = ? WHERE id = ?", (self.tx, key))
                self.record_write("task", (key,), (self.tx,))
            else:
                self.db.execute("DELETE FROM task WHERE id = ?", (key,))
                self.record_write("task", (key,), None)

    def counters(self):
        sql = "UPDATE counter SET n = ?, increments = increments + 1 WHERE node = ? RETURNING n, increments"
        self.record_write("counter", (self.name,), self.db.execute(sql, (self.number, self.name)).fetchall()[0])

    def registers(self):
        """Writes and deletes keys that all nodes share."""
        for _ in range(self.random.choice([1, 3])):
            register = self.random.randrange(REGISTERS)
            if self.random.random() < 0.15:
                self.db.execute("DELETE FROM register WHERE k = ?", (register,))
                self.record_write("register", (register,), None)
            else:
                self.db.execute("INSERT OR REPLACE INTO register VALUES (?, ?)", (register, self.tx))
                self.record_write("register", (register,), (self.tx,))

    def pulses(self):
        """Sets all of this node's pulse rows to one value. Readers must never see them differ."""
        sql = "UPDATE pulse SET n = ? WHERE node = ? RETURNING place"
        for (place,) in self.db.execute(sql, (self.number, self.name)).fetchall():
            self.record_write("pulse", (self.name, place), (self.number,))

    def own_bank(self):
        """Transfers an amount between two accounts that only this node writes."""
        sql = "SELECT account, balance FROM own_bank WHERE node = ?"
        balances = dict(self.db.execute(sql, (self.name,)).fetchall())
        source, target = self.random.sample(sorted(balances), 2)
        amount = self.random.randint(1, 50)
        sql = "UPDATE own_bank SET balance = balance + ? WHERE node = ? AND account = ?"
        for account, change in ((source, -amount), (target, amount)):
            self.db.execute(sql, (change, self.name, account))
            self.record_write("own_bank", (self.name, account), (balances[account] + change,))

    def shared_bank(self):
        """Changes all shared accounts, so that the total is correct whichever node's transaction wins."""
        accounts, current = zip(*self.db.execute("SELECT account, balance FROM shared_bank ORDER BY 1").fetchall())
        balances = current
        # With column merge, assigning the current value changes nothing, so a concurrent balance would survive.
        while any(new == old for new, old in zip(balances, current)):
            balances = [self.random.randint(-500, 500) for _ in accounts]
            balances[0] += self.options["sharedSum"] - sum(balances)
        for account, balance in zip(accounts, balances):
            self.db.execute("UPDATE shared_bank SET balance = ? WHERE account = ?", (balance, account))
            self.record_write("shared_bank", (account,), (balance,))

    def seats(self):
        """Writes rows that displace each other through a UNIQUE column."""
        seat, place = self.random.randrange(SEATS), self.random.choice([None, *range(PLACES)])
        kind = self.random.randrange(4)
        if kind == 0:
            self.db.execute("DELETE FROM seat WHERE id = ?", (seat,))
            self.record_write("seat", (seat,), None)
        elif kind == 1:
            # With column merge, assigning the current place changes only the holder, so a concurrent place would survive.
            sql = "UPDATE OR REPLACE seat SET place = ?, holder = ? WHERE id = ? AND place IS NOT ?"
            if self.db.execute(sql, (place, self.tx, seat, place)).rowcount > 0:
                self.record_write("seat", (seat,), (place, self.tx))
        else:
            self.db.execute("INSERT OR REPLACE INTO seat VALUES (?, ?, ?)", (seat, place, self.tx))
            self.record_write("seat", (seat,), (place, self.tx))


class Reader:
    """Checks the invariants that must hold in every read transaction on every node, even during faults."""

    def __init__(self, options):
        self.options = options
        self.seen = {}
        self.reads = 0

    def run(self):
        db = connect(self.options["path"])
        report(started=True)
        while True:
            try:
                self.check(db)
            except sqlite3.Error as error:
                if not any(text in str(error) for text in DISK_FULL_ERRORS):
                    raise
                report(full=str(error))
            self.reads += 1
            if self.reads % REPORT_EVERY == 0:
                report(reads=self.reads)
            time.sleep(self.options["pauseS"])
            if self.reads % 200 == 0:
                db.close()
                db = connect(self.options["path"])

    def check(self, db):
        db.execute("BEGIN")
        try:
            own = db.execute("SELECT node, sum(balance) FROM own_bank GROUP BY node").fetchall()
            shared = db.execute("SELECT sum(balance) FROM shared_bank").fetchall()
            pulses = db.execute("SELECT node, min(n), max(n), count(*) FROM pulse GROUP BY node").fetchall()
            counters = db.execute("SELECT node, n FROM counter").fetchall()
        finally:
            if db.in_transaction:
                db.execute("ROLLBACK")
        for node, balance in own:
            self.expect_equal(f"own bank of {node}", balance, self.options["ownSum"])
        self.expect_equal("shared bank", shared[0][0], self.options["sharedSum"])
        for node, low, high, count in pulses:
            self.expect_equal(f"pulses of {node}", (low, count), (high, self.options["pulses"]))
        for label, node, n in [("pulse", row[0], row[1]) for row in pulses] + [("counter", *row) for row in counters]:
            before = self.seen.get((label, node), n)
            if n < before:
                report(violation=f"the {label} of {node} decreased from {before} to {n}")
            self.seen[label, node] = n

    def expect_equal(self, label, found, expected):
        if found != expected:
            report(violation=f"{label}: {found} instead of {expected}")


def print_state(path):
    db = connect(path)
    state = {}
    db.execute("BEGIN")
    for table, key in KEYS.items():
        cursor = db.execute(f"SELECT * FROM {table}")
        names = [column[0] for column in cursor.description]
        key_indexes = [names.index(name) for name in key]
        for row in cursor:
            values = [value for index, value in enumerate(row) if index not in key_indexes]
            state[format_key(table, *(row[index] for index in key_indexes))] = encode_value(values)
    problems = [text for (text,) in db.execute("PRAGMA integrity_check").fetchall() if text != "ok"]
    print(json.dumps({"state": state, "problems": problems}))


def main():
    # Start a new process group, so that signals also reach any sqlite3 shell that this process starts.
    os.setsid()
    mode, options = sys.argv[1], json.loads(sys.argv[2])
    if mode == "write":
        Writer(options).run()
    elif mode == "read":
        Reader(options).run()
    else:
        print_state(options["path"])


main()
