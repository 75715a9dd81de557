#!/usr/bin/env python3
"""An issue tracker that suits the sidecar, because SQLite generates its numbers. It finishes its requests on SIGTERM."""
import signal
import sqlite3
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from select import select
from threading import Event
from urllib.parse import parse_qs

RELEASE = Path(__file__).resolve().parent.name


class Tracker(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(200, f"Release {RELEASE}")

    def do_POST(self) -> None:
        (title,) = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())["title"]
        number = db.execute("INSERT INTO issue(title) VALUES (?)", (title,)).lastrowid
        self.respond(303, f"#{number} {title}")

    def respond(self, status: int, text: str) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


db = sqlite3.connect("app.db", timeout=20, isolation_level=None)
stopping = Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
with HTTPServer(("0.0.0.0", 3000), Tracker) as server:
    server.timeout = 0.1
    while not stopping.is_set() or select([server], [], [], 0)[0]:
        server.handle_request()
