"""Transactions of handlers, on a connection of the pool or of an ORM.

An ORM that supplies the connection is the *lender*.
"""
