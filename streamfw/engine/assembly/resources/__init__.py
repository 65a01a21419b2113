"""Makes and checks what all subscribers of an app share: brokers, the store, transactions, the outbox, jobs and
publishers.
"""
