"""Runs the workers of a read-heavy site on each of the given databases, and prints their totals as JSON.

Usage: busy_site.py SECONDS DATABASE...
"""
import json
import random
import sqlite3
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing

WORKERS_PER_NODE = 8
WRITE_SHARE = 0.02
POPULAR_ARTICLES = 3
RENDER_SECONDS = (0.01, 0.02)
MEAN_PAUSE_SECONDS = 0.01
POLL_SECONDS = 0.01
ARRIVAL_TIMEOUT_SECONDS = 60


def connect(path):
    return closing(sqlite3.connect(path, timeout=5, isolation_level=None))


def show_page(db, chance):
    db.execute("BEGIN")
    db.execute("SELECT * FROM article LIMIT 20").fetchall()
    time.sleep(chance.uniform(*RENDER_SECONDS))
    db.commit()


def add_reply(db, chance, node):
    article = chance.randint(1, POPULAR_ARTICLES)
    db.execute("BEGIN")
    db.execute("SELECT id FROM article WHERE id = ?", (article,)).fetchall()
    db.execute("INSERT INTO reply(node, written_at) VALUES (?, ?)", (node, time.monotonic()))
    db.execute("UPDATE article SET replies = replies + 1 WHERE id = ?", (article,))
    db.commit()


def serve(path, node, worker, end):
    chance, totals = random.Random(node * WORKERS_PER_NODE + worker), Counter()
    with connect(path) as db:
        while time.monotonic() < end:
            if chance.random() >= WRITE_SHARE:
                show_page(db, chance)
                totals["pages"] += 1
            else:
                try:
                    add_reply(db, chance, node)
                    totals["written"] += 1
                except sqlite3.OperationalError as error:
                    if "locked" not in str(error):
                        raise
                    db.rollback()
                    totals["failed"] += 1
            time.sleep(chance.expovariate(1 / MEAN_PAUSE_SECONDS))
    return totals


def watch(path, origin, origin_path, start, end):
    """Returns the milliseconds until each new reply of the origin was visible in this database."""
    query = "SELECT id, written_at FROM reply WHERE node = ? AND written_at >= ?"
    delays = {}
    with connect(path) as db, connect(origin_path) as source:
        while time.monotonic() < end + 1 or len(delays) < len(source.execute(query, (origin, start)).fetchall()):
            if time.monotonic() > end + ARRIVAL_TIMEOUT_SECONDS:
                raise TimeoutError(f"replies of {origin_path} have not reached {path}")
            for reply, written_at in db.execute(query, (origin, start)).fetchall():
                delays.setdefault(reply, 1000 * (time.monotonic() - written_at))
            time.sleep(POLL_SECONDS)
    return list(delays.values())


def count_replies(path):
    with connect(path) as db:
        return db.execute("SELECT sum(replies) FROM article").fetchone()[0]


def main(seconds, *paths):
    before, start = count_replies(paths[0]), time.monotonic()
    end = start + float(seconds)
    with ProcessPoolExecutor(len(paths) * (WORKERS_PER_NODE + 1)) as pool:
        watchers = [pool.submit(watch, paths[node - 1], node, path, start, end) for node, path in enumerate(paths)]
        workers = [
            pool.submit(serve, path, node, worker, end)
            for node, path in enumerate(paths)
            for worker in range(WORKERS_PER_NODE)
        ]
    totals = sum((worker.result() for worker in workers), Counter())
    result = {name: totals[name] for name in ("pages", "written", "failed")}
    delays = [delay for watcher in watchers for delay in watcher.result()]
    print(json.dumps({**result, "counted": count_replies(paths[0]) - before, "delaysMs": delays}))


if __name__ == "__main__":
    main(*sys.argv[1:])
