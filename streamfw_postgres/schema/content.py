"""The columns of the table ``message`` that a publish writes and that each copy of a message keeps.

Every statement that inserts a message takes its columns from here. Functions in the database list them in their
migrations: ``publish``, ``place_unique``, ``publish_job`` and ``log_store``.
"""

from __future__ import annotations

from typing import Final

CONTENT: Final = {"message_id": "text", "key": "text", "headers": "bytea", "body": "bytea"}
"""The columns and their types, in the order of the values from `publish.encoding.prepared`."""


def parameters(first: int, arrays: bool = False) -> dict[str, str]:
    """Return a parameter for each column, from the number `first` on."""
    suffix = "[]" if arrays else ""
    return {column: f"${number}::{kind}{suffix}" for number, (column, kind) in enumerate(CONTENT.items(), first)}


def content_of(row: str, **replaced: str) -> str:
    """Return the columns of the row with this alias as a list. `replaced`: other expressions for some of them."""
    return ", ".join([replaced.get(column, f"{row}.{column}") for column in CONTENT])


def inserting(row: str | None, **values: str) -> str:
    """Return an insert of messages, up to its ``from``. `values`: an expression for each column that it sets.

    The rest of the content is that of the row with the alias `row`. Without one, it gets its defaults.
    """
    if row is not None:
        values |= {column: f"{row}.{column}" for column in CONTENT if column not in values}
    return f"insert into {{schema}}.message ({', '.join(values)})\n  select {', '.join(values.values())}"
