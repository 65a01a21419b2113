"""Connections to the server, and their session settings.

- A *pooler* is a proxy such as PgBouncer. Behind it, a connection does not know its server process. So a handler's
  transaction takes an advisory lock as its *mark*, by which that process is found.
- A server's *identity* is its start time, and a path that identifies the database. A *guard* is an SQL expression that
  fails on a server with another identity.
- A session is *silent* if the network has dropped a statement or its reply, so that the session is idle on the server.
"""
