from .api import task as background


@background(priority=1)
def decorated():
    return "found"
