"""Publishing to Kafka: an idempotent producer with one result per message."""
