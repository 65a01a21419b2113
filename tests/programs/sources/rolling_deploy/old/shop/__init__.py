"""The old release of the application."""
