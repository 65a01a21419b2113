"""Checks the arguments of `App.subscribe`, and tells which template a name belongs to."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from streamfw.broker import Subscription
from streamfw.contracts.subscription import NoPump
from streamfw.engine.assembly.built import Built, BuiltSubscriber, BuiltTemplate
from streamfw.engine.assembly.selection import short_name
from streamfw.engine.runtime.state.plan import Counters
from streamfw.errors import NotRunning
from streamfw.inbox import Inbox
from streamfw.message import ON_DEAD_LETTER
from streamfw.util.functions import name_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.template import filled, placeholders_in, shape_of, text_of_value, value_as, values_in

_RESERVED: Final = ("streamfw.", "outbox.", "schedule.", ON_DEAD_LETTER, "amq.", "__")  # the last two by servers


class Choice(NamedTuple):
    """The templates of one handler, with checked values. `where` names them in errors."""

    templates: list[BuiltTemplate]
    values: Mapping[str, str]
    where: str

    @property
    def key(self) -> Hashable:
        """Equal for two calls that ask for the same subscription."""
        return id(self.templates[0]), self.where

    def subscribers(self) -> list[BuiltSubscriber]:
        """Return new subscribers. Pass each to `retire` in the end."""
        return [one for template in self.templates for one in template.fill(self.values)]


def choose(built: Built, handler: object, given: Mapping[str, object]) -> Choice:
    """Raises `ValueError`, `TypeError`, or `NotRunning` for a template that the configuration leaves out."""
    of_handler = [one for one in built.templates if _means(handler, one.declaration)]
    if not of_handler:
        shown = name_of(handler) if callable(handler) else repr(handler)
        raise ValueError(f"{shown} has no Template in this app: mark it with @subscriber(Template(..)), for App(..)")
    templates = [one for one in of_handler if set(placeholders_in(one.template.name)) == set(given)]
    d = (templates or of_handler)[0].declaration
    if not templates:
        raise TypeError(
            f"{d.where} needs {', '.join(placeholders_in(d.name))}, and got {', '.join(given) or 'nothing'}"
        )
    if not templates[0].models:
        raise NotRunning(f"{d.where} does not run in this process, because of the setting `only` or `enabled`")

    values = {placeholder: text_of_value(placeholder, value) for placeholder, value in given.items()}
    where = f"{d.handler_name}({filled(d.name, values)!r})"
    for template in templates:
        if mistake := next(_mistakes(built, template, values), None):
            raise ValueError(f"{where}: {mistake}: choose another value")
        for case in (case for model in template.models for case in model.handlers):
            for placeholder, kind in case.compiled.template_values:
                value_as(placeholder, kind, values)
    return Choice(templates, values, where)


def _means(handler: object, d: Declaration) -> bool:
    return handler in (d.handler, d.handler_name, short_name(d)) or (d.switch is not None and handler is d.switch.owner)


def _mistakes(built: Built, template: BuiltTemplate, values: Mapping[str, str]) -> Iterator[str]:
    """Yield why these values would read messages that are meant for something else, or cannot be read."""
    broker = template.declaration.broker
    name = filled(template.template.name, values)
    if name.startswith(_RESERVED) and not template.template.name.startswith(_RESERVED):
        yield "the name is reserved"
    if (routes := built.publish_paths[broker].routes) and routes.table_of(name):
        yield "the name belongs to a table"
    if any(model.place_of(target) == (broker, name) for model in template.models for target in model.targets()):
        yield "the handler publishes to that name"

    fixed = [one.subscription for one in built.declared() if one.broker == broker]
    fixed += [one.subscription for one in built.left_out if one.broker == broker]
    if any(name in (one.name, one.dead_letter, one.listed_at) for one in fixed):
        yield "the name belongs to another subscriber, or to dead letters"
    for other in built.templates:
        if other.declaration.broker == broker and _goes_before(other, template) and values_in(name, other.template):
            yield f"the name belongs to {other.declaration.where}"
    for one in template.describe(values):
        if one.unusable and template.models:
            yield one.unusable


def _goes_before(other: BuiltTemplate, own: BuiltTemplate) -> bool:
    """Of two templates that can give a name, the longer one has it. Equal templates are two groups of that name."""
    other_shape = shape_of(other.template)
    own_shape = shape_of(own.template)
    return other_shape != own_shape and len(other_shape) >= len(own_shape)


def subscriptions_for(built: Built, broker: str, name: str) -> list[Subscription]:
    """Return the subscriptions that the templates at a broker would have for a name, or for its dead letters."""
    found: list[Subscription] = []
    for template in built.templates:
        values = values_in(name, template.template) or values_in(name.removesuffix(".dead"), template.template)
        if values and template.declaration.broker == broker and not any(_mistakes(built, template, values)):
            found += [one.subscription for one in template.describe(values)]
    return found


def finder_at(built: Built, broker: str) -> Callable[[str], list[Subscription]] | None:
    """Return `Place.of_templates`."""
    if any(one.declaration.broker == broker for one in built.templates):
        return partial(subscriptions_for, built, broker)
    return None


def retire(built: Built, one: BuiltSubscriber) -> None:
    """Remove a subscription that has left. Its model keeps its counts."""
    assert one.model is not None
    built.subscribers[:] = [other for other in built.subscribers if other is not one]
    one.model.earlier = Counters.sum((one.model.earlier, one.earlier, one.pump.counters))
    one.model.pump.worker_pool.timeouts += one.pump.worker_pool.timeouts
    one.subscription.pump = NoPump()  # A connection may remember the subscription.
    for layer in one.using.middleware:
        if isinstance(layer, Inbox):
            layer._forget_subscriber(one.using)
