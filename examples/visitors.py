"""Opens issues on several copies of tracker.py at once until Ctrl-C, then checks that no confirmed issue is lost.

    python3 visitors.py HOST:PORT...

The exit code is 0 if issues were confirmed, and every copy that responds has each of them under its number.
"""
import re
import signal
import sys
import time
import uuid
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from threading import Event, Thread

PAUSE_SECONDS = 0.1
REPORT_SECONDS = 2
TIMEOUT_SECONDS = 80
# A copy that has just restarted needs time to catch up.
CATCH_UP_SECONDS = 5


def request(address: str, method: str, body: "str | None" = None) -> "str | None":
    """Returns the text of a successful response, or None."""
    connection = HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    try:
        connection.request(method, "/", body, {"Content-Type": "application/x-www-form-urlencoded"})
        response = connection.getresponse()
        return response.read().decode() if response.status < 400 else None
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()


def open_issues(address: str, confirmed: "list[str]", stopped: Event) -> None:
    while not stopped.wait(PAUSE_SECONDS):
        issue = request(address, "POST", f"title={uuid.uuid4()}")
        if issue is not None:
            confirmed.append(issue.strip())


def count_missing(address: str, issues: "list[str]", deadline: float) -> "int | None":
    """Returns None if the copy does not respond."""
    while (page := request(address, "GET")) is not None:
        listed = set(page.splitlines())
        missing = sum(issue not in listed for issue in issues)
        if missing == 0 or time.monotonic() > deadline:
            return missing
        time.sleep(PAUSE_SECONDS)
    return None


def main(addresses: "list[str]") -> bool:
    # Python ignores SIGINT if its parent does, as in a background job.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    stopped = Event()
    confirmed: "dict[str, list[str]]" = {address: [] for address in addresses}
    visitors = [Thread(target=open_issues, args=(*pair, stopped), daemon=True) for pair in confirmed.items()]
    for visitor in visitors:
        visitor.start()
    with suppress(KeyboardInterrupt):
        while True:
            time.sleep(REPORT_SECONDS)
            print("Confirmed by", ", ".join(f"{at}: {len(issues)}" for at, issues in confirmed.items()), flush=True)
    stopped.set()
    for visitor in visitors:
        visitor.join()

    issues = [issue for own in confirmed.values() for issue in own]
    print(f"\n{len(issues)} issues were confirmed.")
    deadline = time.monotonic() + CATCH_UP_SECONDS
    results = {address: count_missing(address, issues, deadline) for address in confirmed}
    for address, missing in results.items():
        print(address, "is down." if missing is None else f"LACKS {missing}." if missing else "has all of them.")
    return len(issues) > 0 and set(results.values()) - {None} == {0}


if len(sys.argv) < 2 or not all(re.fullmatch(r"[^/\s]+:\d{1,5}", address) for address in sys.argv[1:]):
    sys.exit("Usage: python3 visitors.py HOST:PORT...")
sys.exit(0 if main(sys.argv[1:]) else 1)
