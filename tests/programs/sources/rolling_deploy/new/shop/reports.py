"""A new module, which needs a new name from an old one."""

from .tasks import notify, task


@task
def render() -> str:
    return f"rendered for {notify.name}"
