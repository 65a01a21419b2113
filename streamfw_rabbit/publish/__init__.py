"""Publishing to RabbitMQ: confirmed, with one result per message."""
