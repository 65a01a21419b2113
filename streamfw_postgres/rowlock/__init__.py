"""Claims rows by row locks: an open transaction holds the claimed rows until their outcomes are committed."""
