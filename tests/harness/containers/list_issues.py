"""Prints the issues of /data/app.db as the sample applications confirm them. A site's issue needs its attachment."""
import sqlite3
from pathlib import Path

db = sqlite3.connect("file:/data/app.db?mode=ro", uri=True, timeout=20)
db.row_factory = sqlite3.Row
for issue in db.execute("SELECT * FROM issue").fetchall():
    columns = dict(issue)
    if "number" not in columns:
        print(f"#{issue['id']} {issue['title']}")
        continue
    upload = Path("/data/uploads", str(issue["number"]))
    if upload.exists() and upload.read_text() == issue["title"]:
        print(f"#{issue['number']} {issue['title']}")
