"""Opens issues with attachments on the sample site and searches it, until its input ends. Prints a line per request.

    traffic.py URL
"""
import json
import sys
import time
import uuid
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from threading import Event, Lock, Thread

VISITORS = 3
PAUSE_SECONDS = 0.3
# The address of a deleted pod does not refuse connections.
CONNECT_TIMEOUT_SECONDS = 10
RESPONSE_TIMEOUT_SECONDS = 90
stopped, printing = Event(), Lock()


def request(method: str, path: str, body: "str | None" = None) -> None:
    scheme, address = sys.argv[1].split("://")
    connection = (HTTPSConnection if scheme == "https" else HTTPConnection)(address, timeout=CONNECT_TIMEOUT_SECONDS)
    start = time.monotonic()
    try:
        connection.connect()
        connection.sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
        connection.request(method, path, body)
        response = connection.getresponse()
        status, text = response.status, response.read().decode().strip()
    except (OSError, HTTPException) as error:
        status, text = 0, repr(error)
    finally:
        connection.close()
    with printing:
        print(json.dumps({"status": status, "text": text, "seconds": time.monotonic() - start}), flush=True)


def visit(is_writer: bool) -> None:
    while not stopped.wait(PAUSE_SECONDS):
        title = uuid.uuid4().hex
        if is_writer:
            request("POST", "/", f"title={title}&file={title}")
        else:
            request("GET", f"/?q={title}")


for writes in [True, False] * VISITORS:
    Thread(target=visit, args=(writes,)).start()
sys.stdin.read()
stopped.set()
