"""The contracts of a store: one module for each kind of state that it can keep.

A store is a database that supplies the features that a broker lacks, such as transactions, an outbox or schedules.
"""
