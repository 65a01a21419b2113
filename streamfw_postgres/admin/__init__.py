"""Administration: the commands for queues, dead letters, own tables and replication slots."""
