"""A server with the API of Amazon SQS, which `streamfw sqs serve` runs. It is built on the shared reader. An SQS queue
is a log, read by the group `sqs`.

Besides the differences from Amazon that the manual lists, there are these rare ones:

- A receive with a repeated ``ReceiveRequestAttemptId`` gets the same messages while their visibility timeout lasts. It
  leaves out each message that was deleted, had its visibility changed, or became visible while its FIFO group had other
  messages in flight. It may still include later messages of that group.
- If two servers try to deliver the same FIFO message again at the same moment, only one does. The message may then get
  the visibility timeout of the other server's request.
- When several FIFO groups have a message ready, the server may choose among them in another order than Amazon does.
- After a change of ``DeduplicationScope``, earlier deduplication ids do not count.
- A new ``DelaySeconds`` of a FIFO queue applies to messages that are still delayed, but never hides a message that is
  already visible. For one second after the delay is shortened, messages that are sent through different servers may be
  delivered out of order.
- In ``MessageAttributeNames``, the filter ``foo.*`` selects all names that begin with ``foo``.
- Attribute names may have the letters and digits of any script.
- Numbers in attributes keep their leading and trailing zeros.
- A queue that is its own dead-letter queue gives its messages no ``DeadLetterQueueSourceArn``.
- A ``RedrivePolicy`` without ``maxReceiveCount`` gets 10. A ``RedriveAllowPolicy`` is returned without an empty
  ``sourceQueueArns``.
- ``SqsManagedSseEnabled`` is ``false`` by default.

If a subscriber with the group ``sqs`` runs after its queue was deleted, a new queue of that name continues at the
subscriber's position.

Message groups take turns, so one group's backlog delays no other. Counts are exact, a short poll sees all messages, and
no request is throttled. A message's retention begins when its delay ends, and again in a dead-letter queue.

``PurgeQueue`` and ``DeleteQueue`` affect only the group ``sqs``. If the log has other groups, delayed messages survive
both. The header ``AWS.SQS`` has the types of attributes, and the attribute name ``streamfw-only-for`` is reserved.
"""
