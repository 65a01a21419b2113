"""AMQP 0-9-1: frames, channels and supervised connections, on top of aiormq. Knows nothing of subscribers.

- A *short string* is one byte of length, followed by the text.
- The server numbers the publishes of a channel from 1, and confirms them by that *sequence number*.
"""
