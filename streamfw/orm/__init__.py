"""Handlers whose transaction runs on a connection of SQLAlchemy or Django.

A *loan* is a connection that the ORM lends for one transaction to the store, the database broker that runs that
transaction. An *escape* is an effect that stays although the transaction around it is rolled back.
"""
