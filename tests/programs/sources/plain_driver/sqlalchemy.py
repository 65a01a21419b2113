"""Hides the installed library, because this service must work without it."""

raise ModuleNotFoundError("No module named 'sqlalchemy'", name="sqlalchemy")
