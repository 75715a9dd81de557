"""A small site that stores its data as Rails 8 does: four databases, with the uploads in the same directory.

Usage: site_app.py STORAGE (prepare | work | serve PORT)
"""

import json
import secrets
import sqlite3
import sys
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

storage, command = Path(sys.argv[1]), sys.argv[2]
ID = "id INTEGER PRIMARY KEY AUTOINCREMENT"
TABLES = {
    "": f"blobs({ID}, key TEXT NOT NULL UNIQUE, label TEXT)",
    "_queue": f"jobs({ID}, key TEXT)",
    "_cache": f"entries({ID}, key TEXT NOT NULL UNIQUE)",
    "_cable": f"messages({ID}, key TEXT)",
}


def query(database, sql, *values):
    with closing(sqlite3.connect(storage / f"production{database}.sqlite3", timeout=5, isolation_level=None)) as db:
        return db.execute(sql, values).fetchall()


def locate(key):
    return storage / key[:2] / key[2:4] / key


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        key = secrets.token_hex(14)
        locate(key).parent.mkdir(parents=True, exist_ok=True)
        locate(key).write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        query("", "INSERT INTO blobs(key) VALUES (?)", key)
        query("_cache", "INSERT INTO entries(key) VALUES (?)", key)
        query("_cable", "INSERT INTO messages(key) VALUES (?)", key)
        query("_queue", "INSERT INTO jobs(key) VALUES (?)", key)
        self.reply(json.dumps(key).encode())

    def do_GET(self):
        key = self.path[1:]
        if key == "waiting":
            self.reply(b"%d" % query("_queue", "SELECT count(*) FROM jobs")[0])
        elif key == "analyzed":
            self.reply(json.dumps([key for key, in query("", "SELECT key FROM blobs WHERE label NOT NULL")]).encode())
        elif self.is_stored(key):
            self.reply(locate(key).read_bytes())
        else:
            self.reply(b"", 404)

    def is_stored(self, key):
        tables = {"": "blobs", "_cache": "entries", "_cable": "messages"}
        rows = [query(database, f"SELECT 1 FROM {table} WHERE key = ?", key) for database, table in tables.items()]
        return all(rows) and locate(key).exists()

    def reply(self, body, status=200):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        pass


def work():
    """Like Solid Queue, removes a job only after it has run."""
    while True:
        for job, key in query("_queue", "SELECT id, key FROM jobs"):
            # An unconfirmed request can be stored in part.
            if locate(key).exists():
                query("", "UPDATE blobs SET label = ? WHERE key = ?", locate(key).read_text().split()[0], key)
            query("_queue", "DELETE FROM jobs WHERE id = ?", job)
        time.sleep(0.1)


if command == "serve":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[3])), Handler).serve_forever()
elif command == "work":
    work()
else:
    for database, table in TABLES.items():
        query(database, f"CREATE TABLE {table}")
