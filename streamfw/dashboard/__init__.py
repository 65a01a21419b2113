"""The dashboard: queues, subscribers and dead letters in a browser (extra ``dashboard``).

Run ``streamfw dashboard``, or mount `Dashboard` in a web application.

A *watcher* is a background task that polls a broker or the app's processes, and a *reading* is the result of one poll.
A *flow* is the rates and the last reports of one subscriber.
"""

try:
    from .application import Dashboard
except ModuleNotFoundError as error:
    advice = f"the dashboard needs {error.name}: pip install 'streamfw[dashboard]'"
    raise ModuleNotFoundError(advice, name=error.name) from error

__all__ = ["Dashboard"]
