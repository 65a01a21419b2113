"""The refusal of a role that lacks rights on streamfw's tables."""

from streamfw.errors import BrokerRefused

from .identifiers import quoted


def missing_grants(schema: str, role: str, action: str) -> BrokerRefused:
    """Return the error for a role that may not do `action`. It has the statements that give a service all it needs."""
    refusal = BrokerRefused(
        f"Postgres: the user lacks a right to {action} in schema {schema!r}. As the owner of the tables, run:\n"
        f"grant usage on schema {quoted(schema)} to {quoted(role)};\n"
        f"grant select, insert, update, delete on all tables in schema {quoted(schema)} to {quoted(role)};\n"
        f"alter default privileges in schema {quoted(schema)} "
        f"grant select, insert, update, delete on tables to {quoted(role)};"
    )
    refusal.of_rights = True
    return refusal
