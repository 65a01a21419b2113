"""``streamfw create-groups``: creates the groups of an app, without running it."""

from __future__ import annotations

import asyncio

from .app_loading import app_or_tasks, load_app
from .brokers import not_memory
from .output import BrokerUrl, reporting, say
from .run import AppName


@reporting
def create_groups(app: AppName = None, broker: BrokerUrl = None) -> None:
    """Create all groups of an app on its brokers, so that each collects its messages until a process starts.

    Handles no message, and runs no lifespan, schedule or relay. Groups that exist stay as they are, so it can be
    repeated, also while workers run.
    """
    app = app_or_tasks(app)
    loaded = load_app(app)
    if broker is not None:
        loaded.use(broker)
    built = loaded.build()
    if "default" in {one.broker for one in built.subscribers} | {one.broker for one in built.left_out}:
        not_memory(built.brokers["default"], "groups cannot be created on")
    groups = asyncio.run(loaded.create_groups())
    for one in groups:
        what = f"Group {one.group!r} of {one.name!r} on {built.brokers[one.broker].describe()}"
        if one.left_out is None:
            say(f"{what} is ready.")
        else:
            say(f"{what} was left out: {one.left_out}.", "yellow")
    if not groups:
        say(f"{app} has no subscribers, so it has no groups.")
