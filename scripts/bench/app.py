"""The benchmark application: a separate process that uses Python's sqlite3 module.

Reads JSON requests from stdin, one per line, and writes one response line for each, in order. All times are
CLOCK_MONOTONIC values in nanoseconds. That clock is system-wide, so times from different processes are comparable.
"""

import contextlib
import ctypes
import gc
import itertools
import json
import os
import random
import sqlite3
import sys
import threading
import time

BUSY_TIMEOUT_S = 60
# The delays of SQLite's default busy handler (sqliteDefaultBusyCallback). The last delay repeats.
BUSY_DELAYS_S = [ms / 1000 for ms in (1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100)]
PR_SET_TIMERSLACK = 29
PR_TIMERSLACK_NS = 1
SYNC_BYTES = 4096
WORDS = "the quick brown fox jumps over a lazy dog and runs through green fields under wide blue skies".split()
TEXT_CHARS = 1_000_000
NOISE_BYTES = 16_000_000
# Maps consecutive IDs to distant offsets, so that rows in one batch share no content.
STRIDE = 2_654_435_761

clock = time.monotonic_ns


class Source:
    """Generates text that compresses like prose and incompressible blobs. Rows with nearby IDs differ."""

    def __init__(self):
        random_source = random.Random(5)
        words = random_source.choices(WORDS, k=TEXT_CHARS // 4)
        self.text = " ".join(f"{word}{i % 89}" for i, word in enumerate(words))
        self.noise = random_source.randbytes(NOISE_BYTES)

    def values(self, i, size):
        half = size // 2
        at = i * STRIDE
        in_text = at % (len(self.text) - half)
        in_noise = at % (NOISE_BYTES - half)
        return self.text[in_text : in_text + half], self.noise[in_noise : in_noise + size - half]


def quantile(ordered, share):
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def summary(times):
    ordered = sorted(times)
    middle = {"p50": quantile(ordered, 0.5), "p90": quantile(ordered, 0.9), "p99": quantile(ordered, 0.99)}
    return {**middle, "max": ordered[-1], "count": len(ordered)}


def write_result(rows, started, ended, times, waits):
    return {"rows": rows, "started": started, "ended": ended, "commits": summary(times), "waits": summary(waits)}


class App:
    def __init__(self, path):
        self.path = path
        self.db = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None)
        self.db.execute("PRAGMA synchronous = NORMAL")
        self.source = Source()
        # Reduce timer slack so that polling loops can sleep for only microseconds.
        ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, PR_TIMERSLACK_NS)

    @contextlib.contextmanager
    def manual_lock_waits(self):
        """Disables SQLite's busy handler so that execute_with_lock can wait for locks itself and measure the wait."""
        self.db.execute("PRAGMA busy_timeout = 0")
        try:
            yield
        finally:
            self.db.execute(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_S * 1000}")

    def execute_with_lock(self, sql, values=()):
        """Runs a statement that takes the write lock. Returns the time spent waiting for another connection."""
        before = waited = 0
        for tries in itertools.count():
            try:
                self.db.execute(sql, values)
                return waited
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or waited > BUSY_TIMEOUT_S * 1e9:
                    raise
            before = before or clock()
            time.sleep(BUSY_DELAYS_S[min(tries, len(BUSY_DELAYS_S) - 1)])
            waited = clock() - before

    def facts(self, _request):
        return {"sqlite": sqlite3.sqlite_version, "python": sys.version.split()[0]}

    def now(self, _request):
        return clock()

    def sync(self, request):
        """Measures fsync latency after small appends, which the broker incurs for every message."""
        times = []
        with open(request["path"], "wb", buffering=0) as file:
            for _ in range(request["count"]):
                file.write(bytes(SYNC_BYTES))
                before = clock()
                os.fsync(file.fileno())
                times.append(clock() - before)
        return summary(times)

    def connect(self, request):
        """Measures the CPU time to open a connection, run one query and close it."""

        def query():
            db = sqlite3.connect(request["path"], timeout=BUSY_TIMEOUT_S)
            db.execute(request["sql"]).fetchall()
            return db

        times = []
        # A process's first connection also maps the WAL index, which would hide part of the schema's cost.
        with contextlib.closing(query()):
            for _ in range(request["count"]):
                before = time.thread_time_ns()
                query().close()
                times.append(time.thread_time_ns() - before)
        return summary(times)

    def script(self, request):
        self.db.executescript(request["sql"])

    def rows(self, request):
        return self.db.execute(request["sql"]).fetchall()

    def build_workload(self, request):
        """Returns the SQL statement and the parameter rows for a workload."""
        first, count, size = request["first"], request["count"], request["size"]
        rows = [(i, i * 7919, *self.source.values(i, size), i / 8) for i in range(first, first + count)]
        return f"INSERT INTO {request['table']} VALUES (?, ?, ?, ?, ?)", rows

    def write(self, request):
        """Writes at full speed, `per` rows per transaction. The last transaction also writes the mark, if given."""
        sql, rows = self.build_workload(request)
        per, mark, db = request["per"], request["mark"], self.db
        times, waits = [], []
        started = ended = clock()
        last_start = len(rows) - per
        with self.manual_lock_waits():
            for start in range(0, len(rows), per):
                before = clock()
                if per == 1 and start < last_start:
                    waits.append(self.execute_with_lock(sql, rows[start]))
                else:
                    waits.append(self.execute_with_lock("BEGIN IMMEDIATE"))
                    db.executemany(sql, rows[start : start + per])
                    if start >= last_start and mark is not None:
                        db.execute("INSERT INTO mark VALUES (?, ?)", (mark, before))
                    db.execute("COMMIT")
                ended = clock()
                times.append(ended - before)
        return write_result(len(rows), started, ended, times, waits)

    def write_for(self, request):
        """Inserts at full speed for `seconds`, repeating the workload with new IDs, and then writes the mark."""
        _, rows = self.build_workload(request)
        per, db, times, waits = request["per"], self.db, [], []
        started = clock()
        limit = started + int(request["seconds"] * 1e9)
        with self.manual_lock_waits():
            for written in itertools.count(0, per):
                start = written % len(rows)
                sql = f"INSERT INTO {request['table']} VALUES (? + {written - start}, ?, ?, ?, ?)"
                before = clock()
                waits.append(self.execute_with_lock("BEGIN IMMEDIATE"))
                db.executemany(sql, rows[start : start + per])
                is_last = clock() >= limit
                if is_last:
                    db.execute("INSERT INTO mark VALUES (?, ?)", (request["mark"], clock()))
                db.execute("COMMIT")
                ended = clock()
                times.append(ended - before)
                if is_last:
                    return write_result(written + per, started, ended, times, waits)

    def paced(self, request):
        """Writes one row per transaction with random pauses, until `count` rows are written or `seconds` pass."""
        sql, rows = self.build_workload(request)
        pauses = random.Random(request["first"])
        times, waits, ends = [], [], []
        limit = clock() + int(request["seconds"] * 1e9)
        with self.manual_lock_waits():
            for row in rows:
                time.sleep(pauses.expovariate(1 / request["pause"]))
                before = clock()
                if before > limit:
                    break
                waits.append(self.execute_with_lock(sql, row))
                ends.append(clock())
                times.append(ends[-1] - before)
        return {"commits": summary(times), "waits": summary(waits), "first": request["first"], "ends": ends}

    def upgrading(self, request):
        """Runs deferred transactions that read and then write, as frameworks do, and counts SQLITE_BUSY errors."""
        db, pauses, busy, done = self.db, random.Random(1), 0, 0
        sql, rows = self.build_workload(request)
        limit = clock() + int(request["seconds"] * 1e9)
        for row in rows:
            time.sleep(pauses.expovariate(1 / request["pause"]))
            if clock() > limit:
                break
            try:
                db.execute(request["begin"])
                db.execute(f"SELECT number FROM {request['table']} WHERE id = ?", (row[0],)).fetchall()
                if request["work"]:
                    time.sleep(request["work"])
                db.execute(sql, row)
                db.execute("COMMIT")
            except sqlite3.OperationalError:
                busy += 1
                if db.in_transaction:
                    db.execute("ROLLBACK")
            done += 1
        return {"busy": busy, "done": done}

    def start_reading(self, request):
        """Runs read transactions of 11 to 19 ms back to back in a background thread, until the process exits."""

        def read():
            db, durations = sqlite3.connect(self.path, isolation_level=None), random.Random(request["seed"])
            while True:
                db.execute("BEGIN")
                db.execute(f"SELECT max(id) FROM {request['table']}").fetchall()
                time.sleep(durations.uniform(0.011, 0.019))
                db.execute("COMMIT")

        threading.Thread(target=read, daemon=True).start()

    def watch(self, request):
        """Polls a value until it is at least `until`. Returns each new value with the time it was first observed."""
        sql, until, pause = request["sql"], request["until"], request["pause"]
        limit = clock() + int(request["seconds"] * 1e9)
        last, seen = None, []
        statement = self.db.cursor()
        while clock() < limit:
            value = statement.execute(sql).fetchall()[0][0]
            now = clock()
            if value is not None and value != last:
                seen.append((value, now))
                last = value
                if value >= until:
                    break
            time.sleep(pause)
        return {"reached": last is not None and last >= until, "seen": seen}

    def equal(self, request):
        """Polls until the query returns `row`. Returns the start time of the matching read, or None on timeout."""
        wanted = request["row"]
        limit = clock() + int(request["seconds"] * 1e9)
        while True:
            now = clock()
            if list(self.db.execute(request["sql"]).fetchall()[0]) == wanted:
                return now
            if now > limit:
                return None
            time.sleep(request["pause"])


def main():
    # The rows contain no reference cycles, and a garbage collection would be measured as a slow commit.
    gc.disable()
    app = App(sys.argv[1])
    for line in sys.stdin:
        request = json.loads(line)
        try:
            response = {"ok": getattr(app, request["op"])(request)}
        except Exception as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()


main()
