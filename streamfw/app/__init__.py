"""The application: its declaration, one run of it, and the process around that.

A *late broker* was unreachable at the start of a run, which has gone on without it.
"""

from streamfw.observe.health import AppHealth

from .application import App

__all__ = ["App", "AppHealth"]
