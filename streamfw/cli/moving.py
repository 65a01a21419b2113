"""Shows which subscribers of an app could run on another broker, and what would change for them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from streamfw.broker import Broker
from streamfw.contracts.store.transactions import Transactions
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.assembly.transaction_plan import plan_transaction
from streamfw.errors import BuildError
from streamfw.observe.differences import differences
from streamfw.observe.guarantees import OVERALL, UNKNOWN
from streamfw.util.addresses import same_broker

from .calls import REFUSED, Uses, providers
from .guarantees import by_handlers, guarantees_of
from .meanings import Meaning, Side, changed_meanings
from .output import console, handler_of, say, source_of, table

Changes = tuple[tuple[str, str, str], ...]
_PROVIDED = {"broker": "by the broker", "store": "by the store", REFUSED: "refused at the call"}
_DECLARED = "declared by the broker"


def show_moves(here: Built, there: Built | list[Exception], url: str, broker: Broker | None, store: str | None) -> None:
    """Show which subscribers could run on `broker`, and all that would differ. `url` contains no password.

    `there`: the app built on that broker, or the errors. `broker` is None if it could not be created. `store`: the
    app's setting.
    """
    errors = [] if isinstance(there, Built) else there
    configured = store
    store = there.store if isinstance(there, Built) else store
    subscribers = [one for one in here.declared() if not one.internal]
    uses = Uses(getattr(one.declaration.handler, "__module__", "") for each in subscribers for one in each.handlers)
    now = providers(here.brokers["default"], here.store not in (None, "default")) if "default" in here.brokers else {}
    then = now if broker is None else providers(broker, store not in (None, "default"))
    if broker is None or "default" not in here.brokers:  # there are no two brokers to compare
        _show_verdicts(subscribers, errors, then, uses, url)
        return

    moving = [one for one in subscribers if one.broker == "default"]
    _show_meanings(changed_meanings(*_sides(here, broker, configured), moving, uses), url)
    _show_verdicts(subscribers, errors, then, uses, url)
    _show_calls(now, then, providers(broker, True), uses, url)
    _show_changes(here, there.declared() if isinstance(there, Built) else (), broker, url, store)
    if not same_broker(broker.address(), here.brokers["default"].address()):
        say("\nWaiting messages, retries and dead letters do not move with the URL.")
        if here.store not in (None, "default"):
            say("Delayed messages in the store do, if outbox_aliases has the former URL.")


def _sides(here: Built, broker: Broker, store: str | None) -> tuple[Side, Side]:
    """Return the app now, and on `broker`. The store moves too if its name is ``default``."""
    database = here.brokers.get(store or "")
    return Side(here.brokers["default"], database), Side(broker, broker if store == "default" else database)


def _show_meanings(meanings: Sequence[Meaning], url: str) -> None:
    if not meanings:
        return
    say(f"What would mean something else on {url}, without an error from the build", "bold")
    shown = table("", "change", "seen in the source")
    for one in meanings:
        shown.add_row(one.subject, one.change, ", ".join(one.places[:5]) or "not found")
    console().print(shown)


def _show_verdicts(
    subscribers: Sequence[BuiltSubscriber], errors: Sequence[Exception], then: Mapping[str, str], uses: Uses, url: str
) -> None:
    """Show whether each subscriber could move. `then`: the provider of each feature after the move."""
    failed_before_build = any(not isinstance(error, BuildError) for error in errors)
    shown = table("handler", "source", "could move", "why", title=f"Moving to {url}")
    for one in subscribers:
        names = [getattr(handler.declaration.handler, "__name__", "") for handler in one.handlers]
        used = {feature: place for name in names for feature, place in uses.of(name).items()}
        refused = {feature: place for feature, place in used.items() if then.get(feature) == REFUSED}
        shown.add_row(handler_of(one), source_of(one), *_could_move(one, errors, failed_before_build, refused))
    console().print(shown)


def _could_move(
    one: BuiltSubscriber, errors: Sequence[Exception], unknown: bool, refused: Mapping[str, str]
) -> tuple[str, str]:
    where = one.declaration.where
    against = [_reason(error, where) for error in errors if _stands_at(error, where)]
    calls = [f"{place} uses {feature}, which that broker refuses at the call" for feature, place in refused.items()]
    if one.broker != "default" and not against:
        is_stored = "schedule" in one.from_store or "table" in one.from_store
        kept = "is kept in the store" if is_stored else f"is on broker {one.broker!r}, not the default"
        return "stays", "; ".join([kept, *calls])
    if against:
        if not isinstance(one.declaration.source, str):
            against.append("a source object is one broker's own; a plain name moves")
        return "no", "; ".join([*against, *calls])
    if unknown:
        return "unknown", "the brokers or the store cannot be made"
    return ("probably not", "; ".join(calls)) if calls else ("yes", "")


def _stands_at(error: Exception, where: str) -> bool:
    return isinstance(error, BuildError) and (error.where == where or error.where.startswith(f"{where}, "))


def _reason(error: Exception, where: str) -> str:
    return str(error).removeprefix(where).lstrip(":, ")


# -- what would change


def _show_calls(
    now: Mapping[str, str], then: Mapping[str, str], with_store: Mapping[str, str], uses: Uses, url: str
) -> None:
    """Show the features of calls that would have another provider, or none."""
    used = [feature for feature, who in now.items() if who != REFUSED or uses.places[feature]]
    changed = [feature for feature in used if then[feature] != now[feature] or then[feature] == REFUSED]
    if not changed:
        return
    say("Calls that the build cannot check: 'yes' holds only if the service makes none that is refused", "bold")
    shown = table("", "now", f"on {url}", "seen in the source")
    for feature in changed:
        words = _PROVIDED[then[feature]]
        if then[feature] == REFUSED != with_store[feature]:
            words += "; the setting `store` supplies it"
        shown.add_row(feature, _PROVIDED[now[feature]], words, ", ".join(uses.places[feature][:5]) or "not found")
    console().print(shown)


def _show_changes(here: Built, moved: Sequence[BuiltSubscriber], there: Broker, url: str, store: str | None) -> None:
    of_handlers: list[tuple[str, Changes]] = []
    built = {one.declaration.where: one for one in moved}
    for one in here.declared():
        after = built.get(one.declaration.where)
        if one.broker != "default" or one.internal:
            continue
        if after is not None and after.broker != "default":
            say(f"{handler_of(one)} would be kept in the store {after.broker!r}, and publish on {url}.")
            continue
        if after is not None and after.subscription.source in after.tables.in_doubt:
            say(f"{handler_of(one)} would read its table in the store {store!r}, unless {url} has that table.")
            continue
        if after is not None:
            then = _words(after, there, store)
        elif isinstance(one.declaration.source, str):
            then = _without_build(one, {**here.brokers, "default": there}, store)
        else:
            continue
        now = _words(one, here.brokers["default"], here.store)
        of_handlers.append((handler_of(one), _changes(now, then)))
    if unchanged := [handler for handler, changes in of_handlers if not changes]:
        say(f"\nNothing would change for {', '.join(unchanged)}.")
    for handlers, changes in by_handlers(of_handlers).items():
        say(f"What would change for {', '.join(handlers)}", "bold")
        shown = table("", f"on {here.brokers['default'].describe()}", f"on {url}")
        for change in changes:
            shown.add_row(*change)
        console().print(shown)


def _words(one: BuiltSubscriber, broker: Broker, store: str | None) -> dict[str, str]:
    """Return all that is known of a subscriber on a broker, without what it does not use."""
    words = guarantees_of(one, broker, store) | differences(broker, one.subscription)
    order = one.declaration.ordered_by
    if order is not None and order not in one.capabilities.ordered_by:
        words["order"] = f"lost: messages of one {order} could overtake each other"
    if one.transaction.database is None:
        del words["transactions"]
    return words


def _without_build(one: BuiltSubscriber, brokers: Mapping[str, Broker], store: str | None) -> dict[str, str]:
    """Like `_words`, for an app that cannot be built there."""
    there = brokers[one.broker]
    can = there.capabilities_of(one.subscription)
    now = one.transaction
    plan = plan_transaction(one.declaration, now.setting, can, brokers, store, one.using.middleware, lambda _: now.orm)
    words = _words(msgspec.structs.replace(one, capabilities=can, transaction=plan), there, store)
    is_possible = can.transactions if plan.settles else there.offers(Transactions)
    if plan.database == one.broker and not is_possible:
        words["transactions"] = (
            "lost: a crash between the handler's commit and the end of its message would do the work twice"
        )
    return words


def _changes(now: Mapping[str, str], then: Mapping[str, str]) -> Changes:
    """Return the subjects that differ, with their words here and there. Unknown guarantees may always differ, and one
    row stands for all of them."""
    subjects = [what for what, words in then.items() if now.get(what) != words and not _is_in_doubt(what, now, then)]
    if OVERALL in now or OVERALL in then:
        subjects = list(dict.fromkeys([OVERALL, *subjects]))
        now = {OVERALL: _DECLARED, **now}
        then = {OVERALL: _DECLARED, **then}
    if not then["order"].startswith("lost"):  # it keeps the order that it asks for
        subjects = [what for what in subjects if what != "order"]
    return tuple((what, now.get(what, "-"), then[what]) for what in subjects)


def _is_in_doubt(subject: str, now: Mapping[str, str], then: Mapping[str, str]) -> bool:
    """Return whether a promise is unknown on one side, and has no exception on the other."""
    sides = (now.get(subject, ""), then[subject])
    return UNKNOWN in sides and not any(words.startswith("exception:") for words in sides)
