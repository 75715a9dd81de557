"""A tiny issue tracker on one SQLite file, with a full-text search and attachments. It knows nothing of replication.

    python3 tracker.py DATABASE PORT

Attachments go into the directory `uploads` next to the database.
"""
import html
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email import message_from_bytes
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

PAGE = """<!doctype html>
<title>Issues</title>
<form method="post" enctype="multipart/form-data">
  <input name="title" aria-label="Title" required> <input name="file" type="file" aria-label="Attachment">
  <button>Open an issue</button>
</form>
<form><input name="q" aria-label="Words"> <button>Search</button></form>
<pre>
{}</pre>
"""
IDLE_CONNECTIONS: "list[sqlite3.Connection]" = []


@contextmanager
def connect() -> "Iterator[sqlite3.Connection]":
    """Reuses connections, because each new one parses the whole schema."""
    try:
        db = IDLE_CONNECTIONS.pop()
    except IndexError:
        db = sqlite3.connect(sys.argv[1], timeout=20, isolation_level=None, check_same_thread=False)
    try:
        yield db
    finally:
        db.rollback()
        IDLE_CONNECTIONS.append(db)


def link_to_file(number: int) -> str:
    return f' <a href="/files/{number}">attachment</a>' if (UPLOADS / str(number)).exists() else ""


class Tracker(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if path.startswith("/files/"):
            return self.download(path[len("/files/"):])
        words = re.findall(r"\w+", parse_qs(query).get("q", [""])[0])
        with connect() as db:
            if words:
                sql = "SELECT rowid, title FROM search WHERE search MATCH ? ORDER BY rowid DESC"
                issues = db.execute(sql, (" ".join(f'"{word}"' for word in words),)).fetchall()
            else:
                issues = db.execute("SELECT number, title FROM issue ORDER BY number DESC").fetchall()
        if "text/html" not in self.headers.get("Accept", ""):
            return self.respond(200, "".join(f"#{number} {title}\n" for number, title in issues))
        lines = "".join(f"#{number} {html.escape(title)}{link_to_file(number)}\n" for number, title in issues)
        self.respond(200, PAGE.format(lines), "text/html")

    def download(self, number: str) -> None:
        if not re.fullmatch(r"[0-9]{1,18}", number) or not (UPLOADS / number).exists():
            return self.respond(404, "There is no such file.\n")
        self.respond(200, (UPLOADS / number).read_bytes(), "application/octet-stream")

    def do_POST(self) -> None:
        form = self.read_form()
        title = " ".join(form.get("title", b"").decode(errors="replace").split())
        if not title:
            return self.respond(400, "An issue needs a title.\n")
        with connect() as db:
            # Correct on one file. On two copies that write independently, two issues get the same number.
            db.execute("BEGIN IMMEDIATE")
            (number,) = db.execute("SELECT coalesce(max(number), 0) + 1 FROM issue").fetchone()
            db.execute("INSERT INTO issue (number, title) VALUES (?, ?)", (number, title))
            db.execute("INSERT INTO search (rowid, title) VALUES (?, ?)", (number, title))
            if form.get("file"):
                (UPLOADS / str(number)).write_bytes(form["file"])
            else:
                # A request that failed before its commit may have left a file under this number.
                (UPLOADS / str(number)).unlink(missing_ok=True)
            db.execute("COMMIT")
        self.respond(303, f"#{number} {title}\n")

    def read_form(self) -> "dict[str, bytes]":
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get_content_maintype() != "multipart":
            return {name: values[0].encode() for name, values in parse_qs(body.decode(errors="replace")).items()}
        parts = message_from_bytes(f"Content-Type: {self.headers['Content-Type']}\r\n\r\n".encode() + body).walk()
        return {part.get_param("name", "", "Content-Disposition"): part.get_payload(decode=True) or b"" for part in parts}

    def respond(self, status: int, content: "str | bytes", content_type: str = "text/plain") -> None:
        body = content.encode() if isinstance(content, str) else content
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
UPLOADS = Path(sys.argv[1]).parent / "uploads"
UPLOADS.mkdir(exist_ok=True)
with connect() as setup:
    setup.execute(
        "CREATE TABLE IF NOT EXISTS issue"
        " (id INTEGER PRIMARY KEY AUTOINCREMENT, number INTEGER NOT NULL UNIQUE, title TEXT NOT NULL)"
    )
    setup.execute("CREATE VIRTUAL TABLE IF NOT EXISTS search USING fts5(title)")
with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Tracker) as server, suppress(KeyboardInterrupt):
    print(f"The tracker is listening on port {sys.argv[2]}.", flush=True)
    server.serve_forever()
