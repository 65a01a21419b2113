"""``streamfw pause`` and ``streamfw resume``: stop and continue groups in all their processes."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from functools import partial
from typing import Annotated, NamedTuple, TypeAlias

import typer

from streamfw.app import pausing
from streamfw.app.templates import subscriptions_for
from streamfw.broker import Broker, Connection, Subscription
from streamfw.brokerkit.option_errors import near
from streamfw.contracts.administration import Administration
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.store.pauses import GroupPause
from streamfw.engine.assembly.built import Built
from streamfw.errors import Unsupported
from streamfw.util.addresses import same_broker

from .advice import proposed
from .app_loading import tasks_app
from .brokers import broker_of_command, built_of, built_with_store, not_memory, on_broker, subscriptions_of
from .output import AppOption, BrokerUrl, CommandError, reporting, say

Name: TypeAlias = Annotated[str, typer.Argument(metavar="NAME", help="What the groups subscribe to.")]
Group: TypeAlias = Annotated[
    str | None, typer.Option("--group", metavar="GROUP", help="Only this group (default: all, or those of --app).")
]


@reporting
def pause(name: Name, broker: BrokerUrl = None, app: AppOption = None, group: Group = None) -> None:
    """Stop handling the messages of a name until it is resumed, in all processes, even those that start later.

    Running handlers finish, and publishing continues. A broker that is no database needs the setting `store`.
    Processes of releases before 0.6 may go on.
    """
    set_paused(name, broker, app, group, paused=True)


@reporting
def resume(name: Name, broker: BrokerUrl = None, app: AppOption = None, group: Group = None) -> None:
    """Let the paused groups of a name continue, in all processes."""
    set_paused(name, broker, app, group, paused=False)


class _Groups(NamedTuple):
    """The groups that a command means at one broker, and the database that keeps their pauses."""

    broker: Broker
    keeper: Broker
    pauses: dict[GroupPause, Subscription]

    def describe(self, groups: Sequence[str]) -> str:
        return f"{next(iter(self.pauses)).name} for {', '.join(sorted(groups))} on {self.broker.describe()}"


def set_paused(name: str, url: str | None, app: str | None, group: str | None, *, paused: bool) -> None:
    """Carry out one of the two commands."""
    if app is not None or (url is None and tasks_app() is not None):
        found = _of_app(built_of(url, app, whole=True), name, group, url is not None)
    else:
        found = [_of_broker(url, name, group)]
    if paused:
        _pause(found)
    else:
        _resume(found)


def _pause(found: Sequence[_Groups]) -> None:
    for one in found:
        on_broker(one.keeper, partial(pausing.pause_groups, groups=one.pauses))
    asyncio.run(pausing.until_noticed())
    for one in found:
        say(f"Paused: {one.describe([each.group for each in one.pauses])}.")
    say(f"Running handlers finish. To continue, run {proposed('resume', next(iter(found[0].pauses)).name)}")


def _resume(found: Sequence[_Groups]) -> None:
    for one in found:
        resumed = on_broker(one.keeper, partial(pausing.resume_groups, groups=one.pauses))
        if resumed:
            say(f"Resumed: {one.describe(list(resumed))}.")
        else:
            say(f"Not paused: {one.describe([each.group for each in one.pauses])}.")
            say("A process that was paused by HTTP or by app.pause is resumed in the same way.")


def _of_app(built: Built, name: str, group: str | None, has_url: bool) -> list[_Groups]:
    """Return the app's groups at each broker from which it reads `name`."""
    at = _subscriptions_by_broker(built, name)
    if not at:
        raise CommandError(_not_subscribed(built, name))
    if has_url:
        at = {broker: at[broker] for broker in _meant_by_url(built, list(at))}
        if not at:
            raise CommandError(f"the app reads {name!r} from another broker: leave out --broker")
    groups = sorted({one.group for found in at.values() for one in found})
    if group is not None and group not in groups:
        raise CommandError(f"the app reads {name!r} as {', '.join(groups)}: for group {group!r}, leave out --app")
    chosen = {broker: [one for one in found if group in (None, one.group)] for broker, found in at.items()}
    return [
        _groups(broker, built.brokers[broker], _keeper(name, broker, built.brokers, built.store), found)
        for broker, found in chosen.items()
        if found
    ]


def _subscriptions_by_broker(built: Built, name: str) -> dict[str, list[Subscription]]:
    by_broker = {}
    for broker in built.brokers:
        known = [*subscriptions_of(built, broker), *subscriptions_for(built, broker, name)]
        if found := [one for one in known if one.name == name]:
            by_broker[broker] = found
    return by_broker


def _meant_by_url(built: Built, brokers: Sequence[str]) -> list[str]:
    """Return the brokers that ``--broker`` means. It has replaced the default one, but may be the URL of another."""
    address = built.brokers["default"].address()
    alike = [broker for broker in brokers if same_broker(built.brokers[broker].address(), address)]
    others = [broker for broker in alike if broker != "default"]
    return others or alike


def _not_subscribed(built: Built, name: str) -> str:
    for d in (one.declaration for one in built.templates):
        if name in (d.name, d.handler_name):
            return f"{d.where} is a template: give the name of one subscription, with values for the placeholders"
    for one in built.subscribers:
        handler = one.declaration.handler_name
        if name in (handler, handler.rpartition(".")[2]):
            return f"{name!r} is a handler: give the name that it subscribes to, {shlex.quote(one.subscription.name)}"
    names = sorted({one.name for broker in built.brokers for one in subscriptions_of(built, broker)})
    return f"the app does not subscribe to {name!r}{near(name, names)}"


def _of_broker(url: str | None, name: str, group: str | None) -> _Groups:
    """Return the groups that the broker lists at `name`. Without `url`, the store may have that name instead."""
    brokers = {"default": broker_of_command(url)}
    store = None
    if (built := built_with_store(url, None)) is not None:
        brokers = built.brokers
        store = built.store
    names: set[str] = set()
    for broker in dict.fromkeys(["default", store if store and url is None else "default"]):
        keeper = _keeper(name, broker, brokers, store)
        listed = _listed_groups(brokers[broker], name, group)
        listed |= _paused_groups(broker, brokers[broker], keeper)
        groups = sorted({each for at, each in listed if at == name and each})
        if group is not None and groups and group not in groups:
            raise CommandError(f"no group {group!r} reads {name!r}; its groups are {', '.join(groups)}")
        if groups:
            chosen = [Subscription(name, each) for each in groups if group in (None, each)]
            return _groups(broker, brokers[broker], keeper, chosen)
        names |= {at for at, each in listed if each}
    if is_broadcast(name):
        raise CommandError("a broadcast has no groups: to name its handlers, give --app MODULE:APP")
    unknown = f"no group is known to read {name!r}{near(name, sorted(names))}"
    if not unknown.endswith("?"):
        unknown += "."
    raise CommandError(f"{unknown} For a table, its changes, or an app that has not run yet, give --app MODULE:APP")


def _listed_groups(broker: Broker, name: str, group: str | None) -> set[tuple[str, str]]:
    """Return each name and group that a broker lists."""
    asked = [] if group is None else [Subscription(name, group)]
    listed = on_broker(not_memory(broker, "nothing can be paused on"), partial(_listed, asked=asked))
    if listed is None:
        raise CommandError(f"{broker.describe()} does not list its groups: give --app MODULE:APP or --group")
    return {(at, each) for at, each in listed if not is_broadcast(at)}  # no handler knows a listener's group


def _paused_groups(broker_name: str, broker: Broker, keeper: Broker) -> set[tuple[str, str]]:
    """Return each name and group with a pause at a broker. Such a group may be gone, or unknown without the app."""
    paused = set()
    for stored in on_broker(keeper, pausing.stored_pauses):
        if stored.is_like(pausing.pause_of(Subscription(stored.name, stored.group), broker_name, broker)):
            paused.add((stored.name, stored.group))
    return paused


async def _listed(connection: Connection, asked: Sequence[Subscription]) -> set[tuple[str, str]] | None:
    try:
        return {(one.name, one.group) for one in await Administration.of(connection).queues(asked)}
    except Unsupported:
        return None


def _keeper(name: str, broker: str, brokers: dict[str, Broker], store: str | None) -> Broker:
    keeper = pausing.keeper_of(broker, brokers, store)
    if keeper is None:
        raise CommandError(
            f"{brokers[broker].describe()} cannot keep a pause of {name!r}, and no database is the app's store: add "
            "the setting `store`. Without one, use the port of `streamfw run --http` on each machine: POST "
            "/subscribers/HANDLER/pause or /resume, with the token `http_token`"
        )
    return brokers[keeper]


def _groups(broker_name: str, broker: Broker, keeper: Broker, subscriptions: Sequence[Subscription]) -> _Groups:
    return _Groups(broker, keeper, {pausing.pause_of(one, broker_name, broker): one for one in subscriptions})
