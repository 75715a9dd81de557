"""Usage: visitors.py wiki|forum URL POSTS. Starts a post every two seconds, and prints each outcome as a line."""
import random
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import requests

VISITORS = 6
INTERVAL_S = 2
TIMEOUT_S = 60
name, site, posts = sys.argv[1:]
LOGIN_PATH, PAGE_PATH, POST_PATH = {
    "wiki": ("/_accounts/login/", "/section1/", "/section{}/_create/"),
    "forum": ("/auth/login", "/topic/1", "/topic/{}/post/new"),
}[name]

# Let each node compile its templates first. Otherwise, the first posts queue up and run at the same time.
for path in [LOGIN_PATH] * 3 + ["/"] * 3 + [PAGE_PATH] * 3:
    requests.get(site + path, timeout=TIMEOUT_S).raise_for_status()
start = time.monotonic()


def report(outcome, detail):
    sys.stdout.write(f"{outcome} {detail} at {time.monotonic() - start:.0f} s\n")


def submit(browser, path, **fields):
    form = browser.get(site + path, timeout=TIMEOUT_S)
    form.raise_for_status()
    tokens = dict(re.findall(r'name="(csrf\w+)"[^>]* value="([^"]+)"', form.text))
    return browser.post(site + path, {**tokens, **fields}, timeout=TIMEOUT_S)


def log_in(browser, user):
    browser.cookies.clear()
    page = submit(browser, LOGIN_PATH, username=user, login=user, password="password")
    page.raise_for_status()
    report("login" if "/logout" in page.text else "failed_login", user)


def post(browser, section, label):
    page = submit(browser, POST_PATH.format(section), title=label, slug=label, content=f"text-{label}", submit="1")
    # Both applications confirm a post by redirecting to it.
    if not page.history or not re.search(f"/{label}/|/post/[0-9]", page.history[0].headers["location"]):
        return report("error", f"{label} got {page.status_code} from {page.url}")
    report("confirmed", f"text-{label}")
    if f"text-{label}" not in page.text:
        report("unseen", f"{label} got {page.status_code}")


def visit(visitor):
    browser, sections = requests.Session(), random.Random(visitor)
    for turn, number in enumerate(range(visitor, int(posts), VISITORS)):
        time.sleep(max(0, start + number * INTERVAL_S - time.monotonic()))
        try:
            if turn == 0 or (turn + visitor) % 2 == 0:
                log_in(browser, f"visitor{visitor}")
            post(browser, sections.randint(1, 3), f"p{number:03}")
        except requests.RequestException as error:
            report("error", error)


with ThreadPoolExecutor(VISITORS) as pool:
    list(pool.map(visit, range(VISITORS)))
