"""The web application of a torture run with leased requests. usage: issue_tracker.py DATABASE PORT

Each POST creates the next numbered issue and increments a counter, which is correct only if requests are serializable.
"""

import json
import os
import signal
import sqlite3
import sys
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# An exit between a response and its commit would lose the write on one machine too.
committing = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with closing(sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)) as db:
            db.execute("BEGIN IMMEDIATE")
            number = db.execute("SELECT n + 1 FROM issue_count").fetchone()[0]
            db.execute("INSERT INTO issue VALUES (?, ?, randomblob(?))", (number, request["id"], request["bytes"]))
            db.execute("UPDATE issue_count SET n = ?", (number,))
            time.sleep(request["pauseMs"] / 1000)
            if request["lateMs"] == 0:
                db.commit()
                return self.reply(number)
            with committing:
                self.reply(number)
                time.sleep(request["lateMs"] / 1000)
                db.commit()

    def reply(self, number):
        body = str(number).encode()
        self.send_response(201)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def stop(*_):
    with committing:
        os._exit(0)


signal.signal(signal.SIGTERM, stop)
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
