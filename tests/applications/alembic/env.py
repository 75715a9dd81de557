"""The Alembic environment from `alembic init`, adapted for SQLite. The test sets the SHOP_* variables."""

import os

import models
from alembic import context
from sqlalchemy import create_engine

def include_name(name, type_, parent_names):
    if os.environ.get("SHOP_TABLES"):
        return type_ != "table" or name in models.Base.metadata.tables
    return type_ != "table" or not name.startswith("__marmot__")


options = {"include_name": include_name} if os.environ.get("SHOP_KEEPS_MARMOT") else {}
with create_engine(f"sqlite:///{os.environ['SHOP_DATABASE']}").connect() as connection:
    context.configure(connection=connection, target_metadata=models.Base.metadata, render_as_batch=True, **options)
    with context.begin_transaction():
        context.run_migrations()
