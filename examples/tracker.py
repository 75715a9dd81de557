"""A tiny issue tracker on one SQLite file. It knows nothing of replication.

    python3 tracker.py DATABASE PORT
"""
import html
import sqlite3
import sys
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

PAGE = """<!doctype html>
<title>Issues</title>
<form method="post"><input name="title" aria-label="Title" required> <button>Open an issue</button></form>
<pre>
{}</pre>
"""


def connect() -> "closing[sqlite3.Connection]":
    return closing(sqlite3.connect(sys.argv[1], timeout=20, isolation_level=None))


class Tracker(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with connect() as db:
            issues = db.execute("SELECT number, title FROM issue ORDER BY number DESC").fetchall()
        lines = "".join(f"#{number} {title}\n" for number, title in issues)
        if "text/html" in self.headers.get("Accept", ""):
            self.respond(200, PAGE.format(html.escape(lines)), "text/html")
        else:
            self.respond(200, lines)

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode(errors="replace"))
        title = " ".join(form.get("title", [""])[0].split())
        if not title:
            return self.respond(400, "An issue needs a title.\n")
        with connect() as db:
            # Correct on one file. On two copies that write independently, two issues get the same number.
            db.execute("BEGIN IMMEDIATE")
            (number,) = db.execute("SELECT coalesce(max(number), 0) + 1 FROM issue").fetchone()
            db.execute("INSERT INTO issue (number, title) VALUES (?, ?)", (number, title))
            db.execute("COMMIT")
        self.respond(303, f"#{number} {title}\n")

    def respond(self, status: int, text: str, content_type: str = "text/plain") -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Type", f"{content_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        if status == 303:
            self.send_header("Location", "/")
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_: object) -> None:
        """Logs only errors."""


if len(sys.argv) != 3 or not sys.argv[2].isdigit():
    sys.exit("Usage: python3 tracker.py DATABASE PORT")
with connect() as setup:
    setup.execute(
        "CREATE TABLE IF NOT EXISTS issue"
        " (id INTEGER PRIMARY KEY AUTOINCREMENT, number INTEGER NOT NULL UNIQUE, title TEXT NOT NULL)"
    )
with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Tracker) as server, suppress(KeyboardInterrupt):
    print(f"The tracker is listening on port {sys.argv[2]}.", flush=True)
    server.serve_forever()
