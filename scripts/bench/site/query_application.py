"""The WSGI application of the `node-cost` scenario. A page spends milliseconds in a query, and a POST inserts a row."""
import sqlite3

PAGE = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30000)
          SELECT count(*), (SELECT max(id) FROM item) FROM n"""
db = sqlite3.connect("app.db", timeout=20, isolation_level=None)


def application(request, respond):
    request["wsgi.input"].read()
    query = "INSERT INTO item DEFAULT VALUES" if request["REQUEST_METHOD"] == "POST" else PAGE
    body = str(db.execute(query).fetchall()).encode()
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body]
