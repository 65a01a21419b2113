"""Log tables for shared readers: their schema, source object, appends and reads.

A *log* is a table that stores each message once for all groups, and keeps it after it is handled, like a Kafka topic.
An *address* in it is a partition and an offset in one integer. Its *intake* is a group in the ordinary queue tables, on
the queue with the log's name. Published and delayed messages wait there until an append or a reader moves them into the
log.
"""
