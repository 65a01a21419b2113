"""Joins a declaration, its compiled calls and the app's resources into a subscriber.

The result includes the plan for its pump.
"""
