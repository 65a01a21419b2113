"""Receives broadcasts: messages that reach every listening process at most once.

    source --> Feed (one per name) --by key--> Buffer --> Listener, for `App.listen`
                                          +--> Buffer --> HandlerSource --> the pump of a subscriber

A feed never waits for a buffer. The `BroadcastHub` owns the feeds of one broker.
"""
