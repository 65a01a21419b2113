"""``web.py enqueue`` enqueues the new tasks and prints their ids. ``web.py show ID..`` prints their results.

``web.py render`` enqueues only the unique task.
"""

import sys
from datetime import timedelta

import django
from django.utils import timezone

django.setup()

from shop.reports import render  # noqa: E402
from shop.tasks import notify  # noqa: E402

if sys.argv[1] == "enqueue":
    delayed = notify.using(run_after=timezone.now() + timedelta(milliseconds=1))
    print(notify.enqueue().id, delayed.enqueue().id, render.enqueue().id)
elif sys.argv[1] == "render":
    print(render.enqueue().id)

for id in sys.argv[2:]:
    result = notify.get_backend().get_result(id)
    errors = [error.exception_class.__name__ for error in result.errors]
    value = result.return_value if result.status == "SUCCESSFUL" else None
    print(result.status, result.attempts, result.started_at is not None, errors, value)
