"""The API of Amazon SQS in front of the shared reader. A queue is a log with the group ``sqs``."""
