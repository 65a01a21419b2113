"""The way out: from a value to a message that a broker has confirmed."""
