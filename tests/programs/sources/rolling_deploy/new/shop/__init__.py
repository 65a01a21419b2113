"""The new release of the application."""
