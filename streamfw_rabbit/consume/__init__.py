"""Consuming from queues: one source per subscriber, on one channel after another.

- A source is *live* after the server's ConsumeOk, and otherwise *away*.
- A *gap* is an unsettled delivery tag that delays the acknowledgement of later ones. To *step over* it is to
  acknowledge the later tags singly.
- A delivery is *late* or *overdue* if it has used almost half of the server's ``consumer_timeout``.
- A queue with a single active consumer delivers only to that one, and its other consumers are standbys. From RabbitMQ
  4.0 on, a consumer with a higher priority *displaces* the active one.
"""
