"""Checks of subscriptions before they are opened: unsupported options, and the number of connections."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.features.shared.options import Shared
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .addresses import address_of_dsn
from .log.options import Log, shared_mistakes
from .log.tables import INTAKE
from .own.opening import SESSIONS, claims_of
from .queue import CONNECTIONS, Queue, form_of
from .settings import Settings
from .wal.change import LogSource

LONGEST_NAME: Final = 2680  # an entry of a btree index has at most 2,704 bytes (a third of a page) with its header
# Shared sessions for short statements, and for slow work.
QUICK = 3
SLOW = 2
SHARED: Final = QUICK + SLOW + 3  # with those for publishing, listening and renewing
FEW: Final = 3  # in the place of those, for an app without handlers
# The limit that leaves the fewest connections: their number, the limit, its kind, and its role or database. Those of a
# role and a database do not hold for superusers. `reserved_connections` is new in PostgreSQL 16. `backend_type` is null
# for the sessions of other roles.
_ROOM = """
with used as (select usesysid, datid from pg_stat_activity
  where coalesce(backend_type = 'client backend', datid is not null and usesysid is not null
    and pid not in (select pid from pg_stat_replication))),
me as (select oid, rolname, rolconnlimit from pg_roles where rolname = session_user and not rolsuper)
select m.most - m.kept - (select count(*) from used) as free, m.most, '', ''
from (select sum(setting::int) filter (where name = 'max_connections') as most,
  sum(setting::int) filter (where name <> 'max_connections') as kept from pg_settings
  where name in ('max_connections', 'superuser_reserved_connections', 'reserved_connections')) m
union all select rolconnlimit - (select count(*) from used where usesysid = me.oid), rolconnlimit, 'role',
  quote_ident(rolname) from me where rolconnlimit >= 0
union all select datconnlimit - (select count(*) from used where datid = d.oid), datconnlimit, 'database',
  quote_ident(datname) from pg_database d, me where datname = current_database() and datconnlimit >= 0
order by free limit 1"""


def connections_needed(subscriptions: Sequence[Subscription], settings: Settings) -> int:
    """Return the highest number of connections that these subscriptions need together."""
    here = [s for s in subscriptions if not s.elsewhere]
    logs = _for_logs(here)
    claims = [_locked_claims(s, settings) for s in here]
    transactions = sum(s.workers for s in subscriptions if s.transactional)
    own = [s for s in here if isinstance(s.source, QueueTable)]
    forms = [form_of(s, settings.form) for s in here if not isinstance(s.source, LogSource | Shared)]
    locks = forms.count("advisory") + sum(
        claims_of(s, settings.pool_size) for s in own if form_of(s, settings.form) == "rowlock" and not s.transactional
    )
    own_sessions = SESSIONS + 1 if own else 0
    return SHARED + logs + transactions + own_sessions + locks + min(sum(claims), max([settings.pool_size, *claims]))


def _for_logs(subscriptions: Sequence[Subscription]) -> int:
    """Subscriptions that read one slot share its connections: one for the locks, and one per shard for copies. One more
    connection looks after all slots."""
    shards_of_slots = {
        one.source.slot_of(one.group): one.source.shard_count
        for one in subscriptions
        if isinstance(one.source, LogSource)
    }
    if not shards_of_slots:
        return 0
    return 1 + sum(1 + shards for shards in shards_of_slots.values())


def _locked_claims(subscription: Subscription, settings: Settings) -> int:
    source = subscription.source
    in_handlers = subscription.transactional and subscription.batch is None
    if (
        isinstance(source, LogSource | Shared | QueueTable)
        or form_of(subscription, settings.form) != "rowlock"
        or in_handlers
    ):
        return 0
    return (isinstance(source, Queue) and source.connections) or CONNECTIONS


async def room_warnings(
    role: DedicatedConnection, subscriptions: Sequence[Subscription], settings: Settings, few: bool = False
) -> list[str]:
    """Warn if the server, the role or the database has too few free connections. `few`: the app has no handlers.
    Raises `BrokerError`."""
    needed = connections_needed(subscriptions, settings) - (SHARED - FEW if few else 0)
    ((free, most, kind, name),) = await fetch_facts(role, _ROOM)
    if needed - 1 <= free:  # this connection is already open
        return []
    owner = "the server"
    limit = f"max_connections={most}"
    mend = "max_connections"
    if kind:
        owner = f"{kind} {name}"
        limit = f"its connection limit of {most}"
        mend = f"it with `alter {kind} {name} connection limit {most - free + needed - 1}`"
    return [
        f"this app may open {needed} connections, and {owner} has {max(free, 0)} free of {limit}: "
        f"raise {mend}, or run fewer processes or transactional workers"
    ]


def pool_mistakes(subscriptions: Sequence[Subscription], size: int) -> list[str]:
    """Return a mistake if transactional handlers may need more connections than the pool has."""
    users = [s for s in subscriptions if s.transactional]
    needed = sum(s.workers for s in users)
    if needed <= size or (len(users) == 1 and not users[0].elsewhere):  # a single subscriber has its own message
        return []
    return [f"the transactional subscribers of this app need {needed} connections: set pool_size={needed} ({size})"]


def subscription_mistakes(subscription: Subscription, settings: Settings) -> list[str]:
    """Return what a subscription cannot have, as sentences."""
    found = _name_mistakes(subscription)
    source = subscription.source
    if isinstance(source, LogSource):
        return found + source.mistakes()
    if isinstance(source, Shared | Log):
        return found + shared_mistakes(source, subscription, f"{address_of_dsn(settings.dsn)}?schema={settings.schema}")
    if subscription.group == INTAKE:
        found.append(f"group={INTAKE!r} is reserved for log tables: choose another name")
    if isinstance(source, Queue):
        found += source.mistakes()
    elif isinstance(source, QueueTable):
        found += source.mistakes(subscription)
    elif source is not None:
        found.append(f"{type(source).__name__} is not a source of Postgres: use Queue(..), Wal(..) or a plain name")
    found += _form_mistakes(subscription, settings)
    if subscription.transactional and subscription.workers > settings.pool_size:
        found.append(
            f"transactional=True with workers={subscription.workers} needs as many connections, and "
            f"pool_size={settings.pool_size}: set pool_size to the sum of all transactional workers"
        )
    return found


def _name_mistakes(subscription: Subscription) -> list[str]:
    found = []
    for what, text in (("queue", subscription.name), ("group", subscription.group)):
        if not text or "\0" in text or text.encode("utf-8", "replace").decode() != text:
            found.append(f"a {what}'s name is text, not empty and without NUL, not {text!r}")
    length = len(f"{subscription.name}{subscription.group}".encode("utf-8", "replace"))
    if length > LONGEST_NAME:
        found.append(f"queue and group have {length} bytes together, and an index takes {LONGEST_NAME}: shorten them")
    elif len((subscription.dead_letter or "").encode("utf-8", "replace")) > LONGEST_NAME:
        found.append(f"the name of its dead letters is longer than the {LONGEST_NAME} bytes that an index takes")
    return found


def _form_mistakes(subscription: Subscription, settings: Settings) -> Iterator[str]:
    form = form_of(subscription, settings.form)
    if form == "rowlock" and subscription.ordered_by == "key" and not isinstance(subscription.source, QueueTable):
        yield (
            "ordered_by='key' needs form='lease': a process that skips a locked row would take the next one of its key"
        )
    if form == "advisory" and not subscription.elsewhere:
        yield from _advisory_mistakes(subscription, settings)


def _advisory_mistakes(subscription: Subscription, settings: Settings) -> Iterator[str]:
    if settings.pool_mode == "transaction" and settings.direct_url is None:
        yield "form='advisory' needs a session, which pool_mode='transaction' does not give: set direct_url"
    if subscription.ordered_by is not None and isinstance(subscription.source, Queue) and subscription.source.fair:
        yield "fair=True with ordered_by='key' needs form='lease'"


def slot_mistakes(subscriptions: Iterable[Subscription]) -> list[str]:
    """Return which subscriptions cannot share a slot, as sentences."""
    found: list[str] = []
    publications: dict[str, str] = {}
    shards: dict[str, int] = {}
    tables: set[tuple[str, tuple[str, str]]] = set()
    for subscription in subscriptions:
        source = subscription.source
        if not isinstance(source, LogSource) or subscription.elsewhere:
            continue
        slot = source.slot_of(subscription.group)
        publication = source.publication_of(subscription.group)
        if publications.setdefault(slot, publication) != publication:
            found.append(f"slot {slot!r} has publications {publications[slot]!r} and {publication!r}: choose one")
        if shards.setdefault(slot, source.shard_count) != source.shard_count:
            found.append(f"slot {slot!r} has shards={shards[slot]} and shards={source.shard_count}: choose one")
        if (slot, source.place) in tables:
            found.append(
                f"two subscribers take the changes of {source.name!r} from slot {slot!r}, and each would get only "
                "some of them: give them slots of their own"
            )
        tables.add((slot, source.place))
    return found
