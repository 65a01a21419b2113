"""The old release's task."""

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@task
def ship() -> str:
    return "shipped"
