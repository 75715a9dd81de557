# The application of the sidecar's scenarios, and the visitors of all. Its context is tests/harness/rehearsal.
FROM docker.io/library/python:3.13-slim
COPY sidecar_tracker.py traffic.py /app/
WORKDIR /data
CMD python3 -c 'import sqlite3; sqlite3.connect("app.db", timeout=20).execute( \
  "CREATE TABLE IF NOT EXISTS issue(id INTEGER PRIMARY KEY AUTOINCREMENT, title TEXT NOT NULL)")' \
  && exec python3 /app/sidecar_tracker.py
