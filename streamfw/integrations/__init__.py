"""Integrations with other frameworks: `dishka` (dependencies), `asgi` (web servers), `fastapi`, `django`, `sync`
(programs without an event loop), and `alembic` (a plugin that Alembic loads).

Each module imports its library. None is imported unless you do.
"""
