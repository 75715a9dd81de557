"""The web application of a torture run with leased requests.

    issue_tracker.py DIRECTORY PORT     serve
    issue_tracker.py DIRECTORY create   create the databases and the upload directory
    issue_tracker.py DIRECTORY state    print everything that the site stores, as JSON
    issue_tracker.py DIRECTORY version  compare the migrated tables with a plain database, as GET /version does
    issue_tracker.py DIRECTORY migrate ID SQL

Each POST creates the next numbered issue and increments a counter, which is correct only if requests are serializable.
It also queues a job in a second database, and changes one document: an upload and its entry in a full-text index.
"""

import hashlib
import json
import os
import signal
import sqlite3
import sys
import threading
import time
from contextlib import closing, suppress
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SITE = Path(sys.argv[1])
UPLOADS = SITE / "uploads"
MIGRATED_TABLES = """
    CREATE TABLE issue(number INT PRIMARY KEY, request INT NOT NULL, body BLOB);
    CREATE INDEX issue_request ON issue(request);
    CREATE TABLE price(id INT PRIMARY KEY, amount INT);
    WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n LIMIT 500) INSERT INTO price SELECT id, id FROM n;
    CREATE TABLE old_price(id INT PRIMARY KEY, amount INT);
    INSERT INTO old_price SELECT * FROM price;"""

# An exit between a response and its commit would lose the write on one machine too.
committing = threading.Lock()


def connect(name):
    return closing(sqlite3.connect(SITE / name, timeout=60, isolation_level=None))


def read_digest(path):
    with suppress(FileNotFoundError):
        return hashlib.sha256((UPLOADS / path).read_bytes()).hexdigest()


def search(db, request):
    return [rowid for (rowid,) in db.execute("SELECT rowid FROM search WHERE search MATCH ?", (str(request),))]


def change_file(request, content):
    action, path = request["action"], UPLOADS / request["path"]
    path.parent.mkdir(parents=True, exist_ok=True)
    # The response reports a missing file, which is a violation only if the request is confirmed.
    with suppress(FileNotFoundError):
        if action == "replace":
            temporary = path.with_suffix(".part")
            temporary.write_bytes(content)
            temporary.rename(path)
        elif action == "rename":
            (UPLOADS / request["previousPath"]).rename(path)
        elif action == "append":
            with path.open("ab") as file:
                file.write(content)
        elif action == "delete":
            path.unlink()
        else:
            path.write_bytes(content)


def read_prices(db):
    """Returns the columns and rows of each table of prices, and the columns of each index on one."""
    objects = db.execute("""
        SELECT type, name FROM sqlite_master
        WHERE type <> 'trigger' AND tbl_name IN ('price', 'old_price', 'new_price') AND name NOT GLOB '__marmot*'""")
    return {
        name: db.execute(f"PRAGMA {kind}_info({name})").fetchall()
        + (db.execute(f"SELECT * FROM {name} ORDER BY id").fetchall() if kind == "table" else [])
        for kind, name in objects.fetchall()
    }


@lru_cache(maxsize=2)
def replay(scripts):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(MIGRATED_TABLES + scripts)
        return read_prices(db)


def describe_version(db):
    """Call it inside a transaction."""
    history = db.execute("SELECT id, script FROM deploy ORDER BY place").fetchall()
    found, expected = read_prices(db), replay("".join(script for _, script in history))
    differing = [name for name in sorted({*found, *expected}) if found.get(name) != expected.get(name)]
    return {"history": [number for number, _ in history], "differing": differing}


def read_version():
    with connect("app.db") as db:
        db.execute("BEGIN")
        return describe_version(db)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.headers["X-Request"])
        length = int(self.headers.get("Content-Length", 0))
        content = self.rfile.read(length)
        if len(content) < length:
            return
        with connect("app.db") as db, connect("queue.db") as queue:
            db.execute("BEGIN IMMEDIATE")
            number = db.execute("SELECT n + 1 FROM issue_count").fetchone()[0]
            db.execute("INSERT INTO issue VALUES (?, ?, randomblob(?))", (number, request["id"], request["bytes"]))
            db.execute("UPDATE issue_count SET n = ?", (number,))
            db.execute("DELETE FROM search WHERE rowid = ?", (request["document"],))
            if request["action"] != "delete":
                db.execute("INSERT INTO search(rowid, word) VALUES (?, ?)", (request["document"], str(request["id"])))
            time.sleep(request["pauseMs"] / 1000)
            response = {"number": number, "previousDigest": read_digest(request["previousPath"])}
            queue.execute("INSERT INTO job(request) VALUES (?)", (request["id"],))
            with committing:
                if request["lateMs"] == 0:
                    db.commit()
                change_file(request, content)
                self.reply(201, response)
                time.sleep(request["lateMs"] / 1000)
                db.commit()

    def do_GET(self):
        """Shows what an earlier request has left on this node."""
        if self.path == "/version":
            try:
                return self.reply(200, read_version())
            except sqlite3.Error as error:
                return self.reply(500, {"error": str(error)})
        if "X-Request" not in self.headers:
            return self.reply(200, {})
        request = json.loads(self.headers["X-Request"])
        with connect("app.db") as db, connect("queue.db") as queue:
            self.reply(200, {
                "digest": read_digest(request["path"]),
                "issues": db.execute("SELECT count(*) FROM issue WHERE request = ?", (request["id"],)).fetchone()[0],
                "jobs": queue.execute("SELECT count(*) FROM job WHERE request = ?", (request["id"],)).fetchone()[0],
                "results": search(db, request["id"]),
            })

    def reply(self, status, value):
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def create():
    UPLOADS.mkdir()
    (UPLOADS / ".keep").touch()
    with connect("app.db") as db, connect("queue.db") as queue:
        db.executescript(MIGRATED_TABLES)
        db.executescript("""
            CREATE TABLE deploy(place INT PRIMARY KEY, id INT NOT NULL, script TEXT NOT NULL);
            CREATE TABLE issue_count(id INT PRIMARY KEY, n INT NOT NULL);
            INSERT INTO issue_count VALUES (1, 0);
            CREATE VIRTUAL TABLE search USING fts5(word);""")
        queue.executescript("""
            CREATE TABLE job(id INTEGER PRIMARY KEY, request INT);
            CREATE INDEX job_request ON job(request);""")


def print_state():
    paths = (os.path.relpath(f"{folder}/{name}", UPLOADS) for folder, _, names in os.walk(UPLOADS) for name in names)
    with connect("app.db") as db, connect("queue.db") as queue:
        words = db.execute("SELECT rowid, word FROM search").fetchall()
        json.dump({
            "count": db.execute("SELECT n FROM issue_count").fetchone()[0],
            "issues": dict(db.execute("SELECT number, request FROM issue")),
            "jobs": dict(queue.execute("SELECT id, request FROM job")),
            "results": {document: int(word) for document, word in words if search(db, word) == [document]},
            "files": {path: read_digest(path) for path in paths},
        }, sys.stdout)


def print_version():
    json.dump(read_version(), sys.stdout)


def migrate():
    number, script = sys.argv[3:]
    print("migrating", flush=True)
    # The node may just have been thrown away, and its replacement must not find a database.
    with closing(sqlite3.connect(f"{SITE.as_uri()}/app.db?mode=rw", uri=True, timeout=60, isolation_level=None)) as db:
        db.executescript(f"BEGIN IMMEDIATE; {script}")
        db.execute("INSERT INTO deploy SELECT count(*), ?, ? FROM deploy", (number, script))
        version = describe_version(db)
        db.commit()
    print(json.dumps(version))


def stop(*_):
    with committing:
        os._exit(0)


def serve():
    signal.signal(signal.SIGTERM, stop)
    ThreadingHTTPServer.request_queue_size = 128
    print("issue tracker started", flush=True)
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()


{"create": create, "state": print_state, "version": print_version, "migrate": migrate}.get(sys.argv[2], serve)()
