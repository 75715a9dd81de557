"""A minimal site that enqueues huey jobs, with SqliteHuey's default settings.

Usage: jobs.py DATABASE RUNS_FILE (version | consume | serve PORT)
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import huey

database, runs_file, command, *arguments = sys.argv[1:]
queue = huey.SqliteHuey(filename=database)


@queue.task()
def job(label):
    # A file outside the database records every run, whatever replication does to the results.
    with open(runs_file, "a") as runs:
        runs.write(f"{os.getpid()} {label}\n")
    return label


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.reply(job(json.loads(self.rfile.read(int(self.headers["Content-Length"])))).id)

    def do_GET(self):
        if self.path == "/waiting":
            self.reply(queue.pending_count())
        else:
            self.reply([queue.result(job_id, preserve=True) for job_id in queue.all_results()])

    def reply(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        pass


if command == "serve":
    ThreadingHTTPServer(("127.0.0.1", int(arguments[0])), Handler).serve_forever()
elif command == "consume":
    queue.create_consumer(workers=1, periodic=False, max_delay=0.2).run()
else:
    print(huey.__version__)
