"""Consuming from the standard table. All three forms of claims (lease, row lock, advisory lock) build on this.

- A *tick* is a source's own regular check of its queue. A *poll* checks all idle queues of a process at once.
- A claim starts at a *cursor*: behind the last id that is known to be taken. There is one for each *range* of the
  index, which is one priority or all rounds of a fair queue.
- A source claims *alone* if it sends its own statement, instead of sharing one with other queues.
- A *burst* is a series of commits of which most send no notification.
- A *hold* is the row that a delayed key has in ``held_key``. ``consumer`` is the id of a group.

Start with `reader`. `timing` explains when a source claims, and `statements` has the SQL.
"""
