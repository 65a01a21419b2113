"""A topic as the log of a shared reader (`Shared`), which lets several processes read one partition without a consumer
group.

- An *address* is a partition and an offset in one integer: ``partition << OFFSET_BITS | offset``.
- A *chunk* is the range of records that one fetch has returned.
- The log's *epoch* is the topic's id. It changes if the topic is deleted and created again.
"""
