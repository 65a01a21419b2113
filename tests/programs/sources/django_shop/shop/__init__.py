"""A Django project with a view, a handler and a task."""
