"""The inbox's marks in Postgres.

A *claim* here is a mark of unfinished work. It has an owner, and expires unless that owner renews it.
"""
