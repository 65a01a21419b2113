"""Tasks that are in no installed application, and that use the backport on any Django, as those of Wagtail do."""

from django_tasks import task


@task
def index():
    return "indexed"
