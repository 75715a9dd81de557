"""Runs Python code from stdin with the models and `session` in scope, then commits."""

import os
import sys

from models import *  # noqa: F403
from sqlalchemy import create_engine, func, select  # noqa: F401
from sqlalchemy.orm import Session

with Session(create_engine(f"sqlite:///{os.environ['SHOP_DATABASE']}")) as session:
    exec(sys.stdin.read())
    session.commit()
