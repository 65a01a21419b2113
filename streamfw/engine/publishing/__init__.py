"""Publishing: the way from a value to a message that a broker has confirmed. `path` joins the steps.

A *sink* is the object whose `publish` gets a message: a transaction, the outbox, or the connection to the broker.
"""
