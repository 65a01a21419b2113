"""Administration: dead letters, the depth of queues, and reading messages without a subscriber."""
