"""Lets every session and connection of an engine join the handler's transaction, for ``Sessions(join=True)``.

Theory of operation
    The goal is that existing code, which opens and commits its own sessions, becomes a part of the message's
    transaction without a change. The transaction of a message runs on one connection of the engine, the *host*. Inside
    the handler, ``engine.connect()`` returns a *guest*: a further connection of SQLAlchemy on the host's driver
    connection. Sessions get their connections that way, whoever makes them.

    - `loan`: lends the host to the store, and gives each call a scope.
    - `connections`: the guest and the host.
    - `hooks`: lets SQLAlchemy hand out guests.
    - `scope`: the guests of one message or batch, from its first middleware to its verdict.
    - `ledger`: emulates the transactions of guests with savepoints.
    - `reservations`: keeps the guests of concurrent tasks from overlapping.
    - `listeners`: delays ``after_commit`` until the real commit.
    - `kept_sessions`: follows the sessions that may outlive a failed attempt, and warns of them.
    - `unflushed_changes`: discards what such an attempt has left unflushed.
    - `stale`: corrects the objects of sessions that outlive a rollback.
    - `filters`: keeps the filters of their relationships.
    - `stand_ins`: lets the retry load the corrected attributes again.
    - `named_locks`: notices locks that do not end with the transaction.
"""
