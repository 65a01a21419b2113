"""A task of Django."""

from shop.models import Step

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@task
def notify(order: str) -> None:
    Step.objects.create(name="notified", order=order)
