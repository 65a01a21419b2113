"""Consuming from streamfw's queue table (the *standard table*). All three forms of claims (lease, row lock, advisory
lock) build on this.

Start with `reader`. `timing` explains when a source claims, and `statements` has the SQL.
"""
