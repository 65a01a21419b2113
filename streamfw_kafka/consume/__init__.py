"""Consuming from Kafka: one source per subscriber, a member of its consumer group.

- An *epoch* is the time for which the member owns a partition and reads it without a jump: from the partition's
  assignment until it is lost or seeked.
- A member is *fenced* if the group has removed it.
- A partition is *full*, and not read further, while it has too many open messages (`open_limit`), or the oldest is too
  far back (`window_limit`).
"""
