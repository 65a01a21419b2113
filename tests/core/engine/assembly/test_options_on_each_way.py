"""No option of a subscriber is lost between the place where it is written and the subscriber that runs."""

import pytest
from fastapi import Depends

from streamfw import (
    App,
    Backoff,
    Batch,
    DeadLetter,
    Drop,
    Header,
    Limit,
    Message,
    Router,
    SharedCommit,
    Switch,
    Template,
    cron,
    every,
    subscriber,
)
from streamfw.codec import JsonCodec
from streamfw.config.settings import SubscriberSettings
from streamfw.vocabulary.declaration import SubscriberOptions


async def refund(letter: Message) -> None: ...


async def audit(message, call_next):
    return await call_next(message)


async def check_tenant() -> None: ...


DEFAULTS = {  # as in docs/handlers/options.md
    "broker": "default",
    "group": None,
    "workers": 1,
    "ordered_by": None,
    "retries_hold_key": True,
    "attempts": None,
    "backoff": Backoff(first=1, factor=2, max=300, jitter=True),
    "on_error": {},
    "dead_letter": "<name>.dead",
    "on_dead_letter": None,
    "timeout": None,
    "max_age": None,
    "expired": Drop,
    "run_in": None,
    "prefetch": None,
    "max_bytes": 64 * 1024 * 1024,
    "held": 10_000,
    "limit": None,
    "codec": None,
    "publishes": None,
    "replies_to": None,
    "transactional": False,
    "task_per_message": False,
    "durations": None,
}
GIVEN = {
    "broker": "mq",
    "group": "billing",
    "workers": 3,
    "ordered_by": "key",
    "retries_hold_key": False,
    "attempts": 7,
    "backoff": Backoff(first=5),
    "on_error": {KeyError: Drop},
    "dead_letter": "failed",
    "on_dead_letter": refund,
    "timeout": 11,
    "max_age": 13,
    "expired": DeadLetter,
    "prefetch": 17,
    "max_bytes": 19_000,
    "held": 23,
    "limit": Limit(29, each_process=True),
    "codec": JsonCodec(),
    "middleware": [audit],
    "dependencies": [Depends(check_tenant)],
    "publishes": "receipts",
    "replies_to": [],
    "transactional": True,
    "task_per_message": True,
    "durations": True,
}
# These need other kinds of handlers, so only their declaration is checked.
OF_OTHER_HANDLERS = {"batch": Batch(2), "commit": SharedCommit(), "run_in": "process", "jobs_per_process": 2}
CONFIGURED = {"workers": 2, "prefetch": 4, "timeout": 6, "attempts": 8, "group": "eu", "transactional": False}

OF_PLAN = "workers timeout max_age expired prefetch max_bytes held retries_hold_key transactional"
OF_SUBSCRIPTION = "workers timeout attempts ordered_by max_bytes retries_hold_key transactional"


def test_the_tables_have_every_option():
    assert {*GIVEN, *OF_OTHER_HANDLERS} == set(SubscriberOptions.__annotations__)
    assert {*CONFIGURED, "enabled"} == set(SubscriberSettings.__struct_fields__)


def new_handler():
    async def ship() -> int:
        return 1

    return ship


def routed(of_router, own):
    router = Router(**of_router)
    router.subscriber("orders", **own)(new_handler())
    return router


def switch(options, source="orders"):
    orders = Switch(source, by=Header("type"), otherwise=Drop, name="ship", **options)
    orders.case("placed")(new_handler())
    orders.case("paid")(new_handler())
    return orders


def included(options, inner):
    router = Router(**options)
    router.include(Router(), inner)
    return router


def scheduled(options):
    """A schedule inherits all options but the group, which is a part of its name."""
    router = Router("billing.", **options)
    router.every(hours=1, group=options.get("group"))(new_handler())
    return router


WAYS = {
    "subscriber": lambda options: subscriber("orders", **options)(new_handler()),
    "subscriber of a router": lambda options: routed({}, options),
    "router": lambda options: routed(options, {}),
    "outer router": lambda options: included(options, routed({}, {})),
    "switch": switch,
    "router of a switch": lambda options: included(options, switch({})),
    "template": lambda options: subscriber(Template("orders.{tenant}"), **options)(new_handler()),
    "switch of a template": lambda options: switch(options, Template("orders.{tenant}")),
    "every": lambda options: every(hours=1, **options)(new_handler()),
    "cron": lambda options: cron("0 3 * * *", **options)(new_handler()),
    "router of a schedule": scheduled,
}
each_way = pytest.mark.parametrize("declare", WAYS.values(), ids=WAYS)


def built(declared):
    """Return the subscriber, and its letter handler if it has one."""
    brokers = {"default": "sqlite:///never-opened.db", "mq": "sqlite:///never-opened-either.db"}
    app = App(declared, name="shop", brokers=brokers).build()
    return app.templates[0].fill({"tenant": "acme"}) if app.templates else app.subscribers


def assert_same(holder, options, names):
    assert {name: getattr(holder, name) for name in names} == {name: options[name] for name in names}


def assert_runs_with(one, options):
    plan = one.make_plan(lambda: None)
    replaced = {"codec"} if one.declaration.schedule else set()  # a firing is always JSON
    for handler in one.handlers:
        assert_same(handler.declaration, options, options.keys() - replaced - {"transactional"})
    assert one.transaction.database == (options["broker"] if options["transactional"] else None)
    assert_same(plan, options, OF_PLAN.split())
    assert_same(plan.policy._options, options, ["attempts", "backoff"])
    assert_same(one.subscription, options, OF_SUBSCRIPTION.split())
    assert (one.broker, one.subscription.group) == (options["broker"], options["group"] or "shop")


@each_way
@pytest.mark.parametrize("options", [{}, GIVEN], ids=["defaults", "given"])
def test_each_option_arrives(declare, options):
    assert_runs_with(built(declare(options))[0], DEFAULTS | options)


@each_way
def test_the_configuration_overrides_only_its_options(declare, monkeypatch):
    for option, value in CONFIGURED.items():
        monkeypatch.setenv(f"STREAMFW_SUBSCRIBERS__SHIP__{option.upper()}", str(value))
    assert_runs_with(built(declare(GIVEN))[0], GIVEN | CONFIGURED)


def test_a_router_passes_on_the_options_of_other_handlers():
    (declaration,) = included(OF_OTHER_HANDLERS, routed({}, {})).declarations()
    assert_same(declaration, OF_OTHER_HANDLERS, OF_OTHER_HANDLERS)


@pytest.mark.parametrize("way", ["subscriber of a router", "router", "switch"])
@pytest.mark.parametrize("own", [DEFAULTS, DEFAULTS | {"dead_letter": None, "durations": False}])
def test_a_default_or_false_value_overrides_that_of_a_router(way, own):
    assert_runs_with(built(included(GIVEN, WAYS[way](own)))[0], GIVEN | own)


@each_way
def test_a_letter_handler_inherits_what_the_manual_says(declare):
    failing, for_letters = built(declare(GIVEN))
    inherited = ["broker", "group", "attempts", "backoff", "timeout", "dependencies", "dead_letter"]
    assert_same(for_letters.declaration, GIVEN, [*inherited, "task_per_message", "durations"])
    assert_same(for_letters.declaration, DEFAULTS, ["workers", "ordered_by", "max_age", "publishes", "on_error"])
    assert for_letters.declaration.codec is failing.declaration.codec
    assert audit in for_letters.using.middleware
    assert for_letters.using.store == "mq"


@pytest.mark.parametrize("attempts", [None, 1])
def test_a_letter_handler_has_at_least_five_attempts(attempts):
    _, for_letters = built(routed({}, {"attempts": attempts, "on_dead_letter": refund}))
    assert for_letters.subscription.attempts == 5


def test_the_configuration_of_a_letter_handler(monkeypatch):
    names = ["attempts", "timeout", "workers", "prefetch"]
    for option in names:
        monkeypatch.setenv(f"STREAMFW_SUBSCRIBERS__REFUND__{option.upper()}", str(CONFIGURED[option]))
    failing, for_letters = built(routed({}, GIVEN))
    assert_same(for_letters.subscription, CONFIGURED, names)
    assert_same(failing.subscription, GIVEN, names)
