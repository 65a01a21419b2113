"""Joins a declaration, its calls and the app's resources into a subscriber, with the plan for its pump."""
