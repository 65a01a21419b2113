"""An old module with a new task."""

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@task
def ship() -> str:
    return "shipped"


@task(takes_context=True)
def notify(context) -> str:
    return f"notified in attempt {context.attempt}"
