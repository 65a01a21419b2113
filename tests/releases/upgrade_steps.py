"""The deliberate breaks of each supported release: refused pages and changed signatures. The changelog has each."""

from typing import NamedTuple


class Step(NamedTuple):
    """A part of a refusal's text, and the edit of the page that the refusal advises."""

    refusal: str
    old: str
    new: str


NO_URL = 'If the messages may be lost with the process, write App(broker="memory://")'
NO_NAME = 'If this app has run before, write App(.., name="default")'

UPGRADE_STEPS = {
    "372bb896": {
        "docs/handlers/broadcast.md": [Step(NO_URL, "App(announce)", 'App(announce, broker="memory://")')],
        "docs/handlers/dependencies.md": [Step(NO_NAME, "App(sell)", 'App(sell, name="default")')],
        "docs/handlers/publishing.md": [
            Step(NO_URL, "App(price", 'App(price, broker="memory://"'),
            Step(NO_NAME, "App(price", 'App(price, name="default"'),
        ],
        "docs/how-to/publish-from-blocking-code.md": [Step(NO_URL, "App()", 'App(broker="memory://")')],
        "docs/jobs/sets.md": [
            Step(NO_URL, "App(page, merge", 'App(page, merge, broker="memory://"'),
            Step(NO_NAME, "App(page, merge", 'App(page, merge, name="default"'),
        ],
        "docs/jobs/unique-messages.md": [Step(NO_URL, "App()", 'App(broker="memory://")')],
    },
}

_OLD_BROKER_METHODS = "caller_transaction emitted_source ordered_source place"


def _gone(owner, names):
    return [f"{owner}{name} is gone" for name in names.split()]


# As `surface.breaks` words them.
CHANGED_SIGNATURES = {
    "372bb896": [
        # Every store honours tags now.
        "streamfw.contracts.store.marks:Marks.tagged is gone",
        # Hooks for committing a failed call, which no longer commits. No page names them, and an override does no harm.
        "streamfw.contracts.store.sql:Loan.flush_call is gone",
        "streamfw.contracts.store.sql:Loan.keep_call is gone",
        # Every page needs the token now, from any machine. The step is to delete the argument.
        "streamfw.dashboard:Dashboard: remote is gone",
        # Members that only served programs and brokers of releases before 0.10.0. No page of 0.10.0 shows them.
        *_gone("streamfw:App.", "built inboxes inject pumps"),
        *_gone("streamfw.broker:Capabilities.", "schedules store unique"),
        *_gone("streamfw.broker:Capabilities: ", "schedules store unique"),
        *_gone("streamfw.broker:Connection.", "cancel dead_letters define_schedule emit fire fired has_unfinished"),
        *_gone("streamfw.broker:Connection.", "marks peek queues reschedule tracked transaction withdraw"),
        *_gone("streamfw.broker:", "Delivery.origin_place PumpControl.leaves_to_others PumpControl.vouch"),
        *_gone("streamfw.broker:Broker.", _OLD_BROKER_METHODS),
        *_gone("streamfw_kafka:KafkaBroker.", _OLD_BROKER_METHODS),
        *_gone("streamfw_nats:NatsBroker.", _OLD_BROKER_METHODS),
        *_gone("streamfw_rabbit:RabbitBroker.", _OLD_BROKER_METHODS),
        *_gone("streamfw_redis:RedisBroker.", _OLD_BROKER_METHODS),
        "streamfw_mysql:MySqlBroker.place is gone",
        "streamfw_postgres:PostgresBroker.place is gone",
        "streamfw_rabbit:RabbitQueue.place is gone",
        "streamfw_sqlite:SqliteBroker.place is gone",
    ],
}
