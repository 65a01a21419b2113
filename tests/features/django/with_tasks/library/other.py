from pathlib import Path

from shop.api import task

Path("imported").touch()


@task
def unseen(): ...
