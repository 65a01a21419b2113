"""Receives broadcasts: messages that reach every listening process at most once.

    source --> Feed (one per name) --by key--> Buffer --> Listener, for `App.listen`
                                          +--> Buffer --> HandlerSource --> the pump of a subscriber

A feed never waits for a buffer. The `BroadcastHub` owns the feeds of one broker.

A *feed* is the one reader of a broadcast in this process. It copies each message into the *buffer* of each listener, so
a slow listener loses its oldest messages and delays no other. A *gap* says that messages may be missing, because a
buffer was full or the connection was interrupted.
"""
