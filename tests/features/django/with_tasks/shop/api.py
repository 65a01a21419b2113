"""The task API of the installed Django."""

import django

if django.VERSION >= (6,):
    from django.tasks import base, exceptions, signals, task, task_backends

    InvalidTask = exceptions.InvalidTask
else:
    from django_tasks import base, exceptions, signals, task, task_backends

    InvalidTask = exceptions.InvalidTaskError

__all__ = ["InvalidTask", "base", "exceptions", "signals", "task", "task_backends"]
