"""The shared implementation of the SQLite and MySQL brokers.

It uses plain SQL, because these databases lack the arrays, procedures or notifications on which the Postgres back end
relies. The same database also serves as a *store*, which keeps jobs, schedules, limits and the like for an app.

A back end implements `Database` and `Dialect` (start reading at `database.py`), and derives its connection from
`SqlConnection`.
"""
