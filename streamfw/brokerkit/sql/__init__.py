"""The shared implementation of the SQLite and MySQL brokers.

It uses plain SQL, because these databases lack the arrays, procedures or notifications on which the Postgres back end
relies. The same database also serves as a store.

The *standard table* is the queue table that streamfw creates itself, with one row per message and group. A *consumer*
is the id of a group there. A *form* is the way in which claimed rows are kept from other processes: by a lease, by row
locks, or on Postgres by advisory locks.

- *Work* is an async function that runs statements on a `Session`. A *record* is a row of a query's result.
- A *layout* describes a table's columns for statements.
- A delayed row is *promoted* when its time has come: its ``due`` is set to null.

A back end implements `Database` and `Dialect` (start reading at `database.py`), and derives its connection from
`SqlConnection`.
"""
