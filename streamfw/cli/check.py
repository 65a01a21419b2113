"""``streamfw check``: builds an app and shows its subscribers, their guarantees, and whether they could move to another
broker."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Protocol, runtime_checkable

import typer

from streamfw.app import App
from streamfw.app.templates import subscriptions_for
from streamfw.broker import Broker
from streamfw.config.brokers import make_broker, options_for
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.limits import limits_of
from streamfw.engine.assembly.built import Built, BuiltSubscriber, subscriptions_at
from streamfw.errors import StreamError, redact
from streamfw.observe.promises import unknown_guarantees
from streamfw.vocabulary.cases import OTHERWISE, is_outcome

from .app_loading import app_or_tasks, load_app
from .guarantees import by_handlers, guarantees_of, notable_guarantees
from .moving import show_moves
from .output import (
    BrokerUrl,
    cell,
    console,
    errors_of,
    handler_of,
    meant,
    reporting,
    say,
    show_errors,
    table,
)
from .run import AppName
from .subscriber_list import show_subscribers


@reporting
def check(
    app: AppName = None,
    broker: BrokerUrl = None,
    all_: Annotated[bool, typer.Option("--all", help="Show every guarantee, also the usual ones.")] = False,
) -> None:
    """Build an app without running it, and show its subscribers and their guarantees, or all mistakes (exit code 1).

    With --broker, build it on that broker. Shows what would differ, and which subscribers could not move.
    """
    app = app_or_tasks(app)
    loaded = load_app(app)
    here = _build(loaded)
    built = here
    if broker is not None:
        loaded.use(broker)
        built = _build(loaded)
        if isinstance(here, Built):
            show_moves(here, built, redact(broker), _broker_at(loaded, broker), loaded.settings.store)
    if not isinstance(built, Built):
        show_errors(built, "the app cannot be built:")
        raise typer.Exit(1)
    skipped = [text for one in built.components if isinstance(one, _Loader) for text in one.load_project()]
    show_subscribers(app, built)
    for one in built.declared():
        _show_cases(one)
    if all_:
        _show_all_guarantees(built)
    elif broker is None or not isinstance(here, Built):  # otherwise the changes have been shown
        _show_notable_guarantees(built)
    for text in _unknown(built):
        say(text, "yellow")
    _show_limits(built)
    _show_unread(built)
    # An app without subscribers may only publish, from a program that has its own configuration.
    for _, text in loaded.likely_mistakes(whole_process=bool(built.declared())):
        if built.declared() or text not in built.warnings:
            say(f"\nwarning: {text}", "yellow")
    for text in skipped:
        say(f"\nwarning: {text}", "yellow")
    _show_locations(built)


@runtime_checkable
class _Loader(Protocol):
    """A component that imports further modules when the app starts. It returns warnings, or raises `ConfigError`."""

    def load_project(self) -> list[str]: ...


@runtime_checkable
class _InFile(Protocol):
    """A broker whose data is in a local file."""

    def location_warnings(self) -> list[str]: ...


def _show_locations(built: Built) -> None:
    """Show the warnings about a local file that its broker would log when it connects."""
    found = [text for one in built.brokers.values() if isinstance(one, _InFile) for text in one.location_warnings()]
    for text in dict.fromkeys(found):
        say(f"\nwarning: {text}", "yellow")


def _build(app: App) -> Built | list[Exception]:
    try:
        return app.build()
    except ExceptionGroup as group:
        return errors_of(group)


def _broker_at(app: App, url: str) -> Broker | None:
    """Return the broker at `url`, even if the app cannot be built on it. None: it cannot be created."""
    try:
        return make_broker("brokers.default", url, options_for(url, app.settings.brokers.get("default", {})))
    except (StreamError, ExceptionGroup):
        return None


# -- subscribers


def _show_cases(one: BuiltSubscriber) -> None:
    if (switch := one.declaration.switch) is None:
        return
    say(f"Cases of {switch.name}, by {switch.chosen_by}", "bold")
    shown = table("case", "handler", "publishes")
    for case, (d, _) in zip(switch.cases, one.handlers, strict=True):
        target = "" if d.publishes is None else one.place_of(d.publishes)[1]
        shown.add_row(cell(case.name), d.handler_name, cell(target))
    if is_outcome(outcome := switch.otherwise):
        shown.add_row(OTHERWISE, cell(outcome.__name__ if isinstance(outcome, type) else repr(outcome)), "")
    console().print(shown)


def _broker(name: str, broker: Broker) -> str:
    return broker.describe() if name == "default" else f"{name}: {broker.describe()}"


# -- guarantees


def _show_all_guarantees(built: Built) -> None:
    groups: dict[tuple[str, tuple[tuple[str, str], ...]], list[BuiltSubscriber]] = {}
    for one in built.declared():
        rows = guarantees_of(one, built.brokers[one.broker], built.store)
        groups.setdefault((one.broker, tuple(rows.items())), []).append(one)
    for (name, lines), subscribers in groups.items():
        _show_rows(built, name, [handler_of(one) for one in subscribers], lines)


def _show_notable_guarantees(built: Built) -> None:
    """Show each guarantee that is special once, with the handlers that have it."""
    for name, broker in built.brokers.items():
        rows = [
            (handler_of(one), notable_guarantees(one, broker, built.store).items())
            for one in built.declared()
            if one.broker == name and not one.internal
        ]
        for handlers, lines in by_handlers(rows).items():
            _show_rows(built, name, handlers, lines)
    if built.declared() and not _unknown(built):
        say("The other guarantees hold as usual: --all shows them.")


def _unknown(built: Built) -> list[str]:
    """Return the sentences about brokers whose guarantees are unknown. Stores and targets of publishes count too."""
    found: list[str] = []
    for name, broker in built.brokers.items():
        found += unknown_guarantees(broker, [one.subscription for one in built.declared() if one.broker == name])
    return list(dict.fromkeys(found))


def _show_rows(built: Built, name: str, handlers: Iterable[str], lines: Iterable[tuple[str, str]]) -> None:
    names = ", ".join(dict.fromkeys(handlers))  # a relay reads two queues
    say(f"Guarantees on {_broker(name, built.brokers[name])} for {names}", "bold")
    shown = table("", "")
    shown.show_header = False
    for what, words in lines:
        shown.add_row(what, cell(words))
    console().print(shown)


def _show_limits(built: Built) -> None:
    for name, broker in built.brokers.items():
        count = broker.connections(subscriptions_at(name, built.declared()))
        if count is not None:
            say(f"\nEach process opens up to {count} connections to {_broker(name, broker)}.")
    for one in built.declared():
        for limit in limits_of(one.declaration.limit):
            say(f"{handler_of(one)}: {limit}.")
        if one.subscription.dead_letter is None and not is_broadcast(one.subscription.name):
            say(f"{handler_of(one)}: dead_letter=None, so what fails for good is discarded.", "yellow")


def _show_unread(built: Built) -> None:
    """Tell which names the app publishes to and does not read. Another service may, or the name is misspelt."""
    read = {(one.broker, one.subscription.name) for one in built.declared()}
    read |= {(one.broker, one.subscription.dead_letter or "") for one in built.declared()}
    published = set(map(built.place_of, built.publishers))
    for broker, name in sorted(published - read):
        if is_broadcast(name):  # a build does not know the calls of `App.listen`
            continue
        if subscriptions_for(built, broker, name):
            continue
        if (routes := built.publish_paths[broker].routes) and (routed := routes.table_of(name)):
            say(f"What it publishes to {name} goes into table {routed.table}.")
            continue
        there = [known for at, known in read if at == broker]
        say(f"No subscriber of this app reads {name}, to which it publishes.{meant(name, there)}", "yellow")
