"""Integrations with other frameworks: `dishka` (dependencies), `asgi` (web servers), `fastapi`, `django`, and `sync`
(programs without an event loop).

Each module imports its library. None is imported unless you do.
"""
