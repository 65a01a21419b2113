"""Generated programs whose joined sessions outlive a message."""
