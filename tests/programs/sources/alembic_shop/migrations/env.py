"""Alembic's environment, without a word about streamfw's tables."""

import os

from alembic import context
from shop import metadata
from sqlalchemy import create_engine

with create_engine(os.environ["DATABASE_URL"]).connect() as connection:
    context.configure(connection, target_metadata=metadata, include_schemas=connection.dialect.name == "postgresql")
    with context.begin_transaction():
        context.run_migrations()
