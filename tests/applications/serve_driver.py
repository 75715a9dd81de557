"""Calls the methods of an application's Driver class for JSON requests on stdin.

Usage: serve_driver.py PACKAGE_DIRECTORY DRIVER_FILE DATABASE
"""

import json
import runpy
import sys
import traceback

packages, driver_file, database = sys.argv[1:]
sys.path[0] = packages
driver = runpy.run_path(driver_file)["Driver"](database)

for line in sys.stdin:
    request = json.loads(line)
    try:
        response = {"ok": getattr(driver, request["op"])(**request["args"])}
    except Exception:
        response = {"error": traceback.format_exc()}
    print(json.dumps(response), flush=True)
