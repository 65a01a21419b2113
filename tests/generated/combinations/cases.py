"""The axes, and the cases that can be made of them."""

import random
from collections import namedtuple
from itertools import combinations, product

from allpairspy import AllPairs

# outage: longer than the lease. blip: shorter. timeout: the server's own. deploy: a rolling one.
_CLEAN = ["none", "join", "leave", "restart", "deploy", "pause", "kill", "outage", "blip", "timeout"]
# failover: to a server that lacks the last messages. lost: answers. silent: an outage in which connections hang.
# cutoff: one replica from its broker. full: one group's queue. refusal: of logins, for a moment.
HALF_BROKEN = ("failover", "lost", "silent", "cutoff", "full", "refusal")
_EVENTS = [*_CLEAN, *HALF_BROKEN]
_NO_DATABASES = ("kafka", "rabbit", "stream", "redis", "nats")
_IN_A_ROW = ("event", "second", "third")

AXES = {  # the first value is the default
    "source": [
        "lease",
        "rowlock",
        "advisory",
        "memory",
        "kafka",
        "rabbit",
        "stream",
        "wal",
        "redis",
        "sqlite",
        "mysql",
        "nats",
    ],
    "event": [*_EVENTS, "failing"],  # the key keeps failing through the later events
    "second": _EVENTS,
    "third": _EVENTS,
    "pace": ["quick", "slow"],  # slow handlers outlast the lease, the drain and the server's timeouts
    "peer": ["none", "failing", "blocking", "narrow"],  # an unequal replica, which runs beside the others
    "change": ["none", "name", "group", "url", "move"],  # of the configuration
    "target": ["none", "kafka", "rabbit", "redis", "postgres", "mysql", "sqlite", "nats"],  # of a move
    "publisher": ["plain", "many", "unique", "replace", "delayed", "handler", "foreign", "sqs"],
    "using": ["none", "asyncpg", "psycopg", "psycopg2", "sqlalchemy", "scoped", "django"],
    "outbox": ["none", "table", "wal", "always", "tracked"],
    "transaction": ["none", "own", "store"],
    "commit": ["each", "shared"],
    "orm": ["none", "session", "maker", "joined", "django"],
    "commits": ["quick", "slow", "rollback", "cut"],
    "inbox": ["none", "transactional", "done", "claim"],
    "marks": ["same", "other"],
    "inbox_on": ["app", "subscriber"],
    "queue": ["plain", "fair", "history", "shared", "own"],
    "handler": ["single", "batch", "def"],
    "workers": ["1", "8"],
    "order": ["none", "key"],
    "limit": ["none", "running", "rate", "key"],
    "layers": ["none", "middleware", "tracing"],  # with tracing, an operator also has the dashboard open
    "sessions": ["lasting", "expiring"],
    "neighbours": ["none", "group", "app", "login"],  # login: another app, and each has only the rights that it needs
    "store": ["none", "db"],  # the app's setting; with it, the code names no broker
    "pooler": ["none", "transaction", "direct"],  # PgBouncer in transaction mode, without and with a direct URL
    "jobs": ["none", "records", "cancel", "sets"],  # with sets, each publish is one
    "expiry": ["none", "expires", "max_age", "dead"],  # dead: expires=, and on_dead_letter=
    "depends": ["none", "generator"],
    "children": ["none", "replaced"],  # run_in="process" with jobs_per_process=
}


class Case(namedtuple("Case", AXES, defaults=[values[0] for values in AXES.values()])):
    @classmethod
    def parse(cls, line):
        given = dict(word.partition("=")[::2] for word in line.split())
        for axis, value in given.items():
            if value not in AXES.get(axis, ()):
                raise ValueError(f"{axis}={value}: choose from {', '.join(AXES.get(axis, AXES))}")
        return cls(**given)

    def __str__(self):
        chosen = self._asdict().items()
        return " ".join(f"{axis}={value}" for axis, value in chosen if value != AXES[axis][0] or axis == "source")

    def matches(self, pattern):
        return all(getattr(self, axis) in values for axis, values in pattern.items())

    @property
    def events(self):
        return [getattr(self, axis) for axis in _IN_A_ROW if getattr(self, axis) != "none"]

    def has(self, *events):
        return any(event in events for event in self.events)

    @property
    def refunds(self):
        """The main subscriber has ``on_dead_letter=``. Kafka's transactions have no inbox for it."""
        gives_up = (self.event, self.expiry, self.workers) == ("failing", "none", "8")
        return (self.expiry == "dead" or gives_up) and not self.in_kafka

    @property
    def has_template(self):
        """The main subscriber has a `Template`, to which its lifespan subscribes. That needs a plain name."""
        is_plain = self.queue == "plain" and self.source not in ("rowlock", "advisory", "wal", "stream")
        return is_plain and self.layers == "middleware" and self.jobs == "none" and self.change != "move"

    @property
    def has_other_app(self):
        return self.neighbours in ("app", "login")

    @property
    def on_postgres(self):
        return self.source in ("lease", "rowlock", "advisory", "wal")

    @property
    def broker_fails_over(self):
        """A failover or a blip hits this broker. With any other, it hits Postgres alone."""
        return self.source in ("mysql", "redis", "nats")

    @property
    def locks_rows(self):
        if self.source == "mysql":
            return (self.order, self.workers) == ("none", "8") and self.limit != "key" and self.change != "move"
        return self.source == "rowlock"

    @property
    def relayed(self):
        return self.outbox in ("table", "wal", "always")

    @property
    def waits_in_the_store(self):
        """databases/store.md: the store's relay sends these messages, also in an app with `Tracked`."""
        unique = self.publisher in ("unique", "replace") and self.source in _NO_DATABASES
        return self.store == "db" and (unique or self.publisher == "delayed")

    @property
    def records_apart(self):
        """The records of jobs are not in the broker, but in the database ``db``."""
        without = self.source in _NO_DATABASES
        return self.jobs != "none" and (without or self.relayed or self.store == "db")

    @property
    def crashes(self):
        blocks = (self.peer, self.pace) == ("blocking", "slow")
        return blocks or self.has("kill", "outage", "blip", "timeout", *HALF_BROKEN)

    @property
    def tracks_each_publish(self):
        """The app that only publishes sends all its messages after its calls have returned."""
        plain = self.publisher in ("plain", "many") and (self.using, self.jobs) == ("none", "none")
        return self.outbox == "tracked" and plain

    @property
    def in_sql(self):
        """Handlers run in a transaction of a database."""
        own = self.on_postgres or self.source in ("sqlite", "mysql")
        return self.transaction == "store" or (self.transaction == "own" and own)

    @property
    def requires_inbox(self):
        """The commit of a handler's transaction does not acknowledge its message, so the build adds an inbox."""
        return self.in_sql and (self.transaction == "store" or self.source == "wal" or self.queue == "shared")

    @property
    def in_mysql(self):
        return self.source == "mysql" and self._in_the_source

    @property
    def in_sqlite(self):
        return self.source == "sqlite" and self._in_the_source

    @property
    def _in_the_source(self):
        """In a move, the first broker is also the store."""
        return self.transaction == "own" or (self.transaction == "store" and self.change == "move")

    @property
    def in_kafka(self):
        """Handlers run in a transaction of Kafka."""
        return self.transaction == "own" and self.source == "kafka"


def when(**given):
    """Return a pattern of cases. "a b" means one of these values, and "not a b" any other."""
    words = {axis: set(text.split()) for axis, text in given.items()}
    return {axis: set(AXES[axis]) - some if "not" in some else some for axis, some in words.items()}


def whenever(events, **given):
    """Return the patterns of cases that have one of these events, at any place of their history."""
    return [when(**{axis: events}, **given) for axis in _IN_A_ROW]


REFUSED = [  # by build(), with these words
    (when(source="rowlock", order="key"), "ordered_by='key'"),
    (when(source="rabbit stream", transaction="own"), "the broker has no transactions"),
    (when(handler="def", transaction="not none", orm="none"), "needs an `async def` handler"),
    (when(commit="shared", transaction="none"), "no transaction to share"),
    (when(commit="shared", handler="batch"), "a batch already has one transaction"),
    (when(commit="shared", limit="not none"), "keep its locks"),
    (when(commit="shared", source="kafka", transaction="own"), "needs a transaction in Postgres"),
    (when(source="kafka", limit="running rate", store="none"), "cannot keep it over all processes"),
    (when(source="redis nats", transaction="own"), "the broker has no transactions"),
    (when(source="redis nats", limit="not none", store="none"), "cannot keep it over all processes"),
    (when(source="rowlock advisory", limit="key", store="none"), "cannot keep it over all processes"),
    (when(source="advisory", order="key", limit="running rate", store="none"), "cannot keep it over all processes"),
    (when(source="advisory", order="key", queue="fair"), "needs form='lease'"),
    (when(source="advisory", pooler="transaction"), "needs a session"),
    (when(queue="own", limit="not none", store="none"), "cannot keep it over all processes"),
    (when(queue="own", source="rowlock", transaction="own", commit="shared"), "cannot take over a row lock"),
    (when(queue="own", source="rowlock", transaction="own", orm="not none"), "cannot take over a row lock"),
    (when(source="rabbit", order="none", limit="not none", store="none"), "cannot keep it over all processes"),
    (when(queue="shared", source="kafka", transaction="own"), "the broker has no transactions"),
    (when(queue="shared", limit="not none", store="none"), "cannot keep it over all processes"),
    (when(handler="batch", limit="key"), "batch"),
    (when(inbox="transactional", transaction="none"), "does not run in a transaction of it"),
    *(  # an outage cuts only Postgres, so the marks are there
        (pattern, "does not run in a transaction of it")
        for pattern in whenever("outage", inbox="transactional", source="mysql", transaction="own")
    ),
    (when(inbox="transactional", marks="other"), "does not run in a transaction of it"),
    (when(inbox="transactional", source="kafka", transaction="own"), "does not run in a transaction of it"),
    (when(jobs="not none", transaction="own", source="kafka", queue="plain"), "would end a message before its record"),
    *(
        (when(transaction="own", outbox="table wal always", **more), "would end a message before its record")
        for more in (
            {"jobs": "not none", "source": "lease rowlock advisory", "queue": "not shared"},
            {"jobs": "not none", "source": "mysql"},
            {"jobs": "records sets", "source": "sqlite"},
        )
    ),
    (when(expiry="max_age", queue="own"), "created"),
    (when(children="replaced", depends="generator"), "Depends"),
]

IMPOSSIBLE = [  # there is no such program
    (when(store="db", transaction="own"), "with a store, transactional=True is a transaction of the store"),
    (when(store="db", outbox="none"), "a store brings an outbox"),
    (when(store="db", outbox="tracked", using="not none"), "using= goes through the store's outbox"),
    (when(source="not lease rowlock advisory", queue="fair history own"), "these are options of a Postgres queue"),
    (when(queue="own", neighbours="group"), "a service's table has no groups"),
    (when(queue="own", publisher="unique replace"), "a service's table has no unique messages"),
    (when(pooler="transaction", source="wal"), "the log needs a direct URL"),
    (when(pooler="transaction", outbox="wal"), "the log needs a direct URL"),
    (when(source="not kafka", sessions="expiring"), "only Kafka's test server ends sessions"),
    (when(source="not lease kafka", queue="shared"), "a shared reader needs a log table or a topic"),
    (when(inbox="none", marks="other"), "there are no marks"),
    (when(inbox="none", inbox_on="subscriber"), "there is no inbox"),
    (when(source="wal", publisher="not foreign"), "changes come from SQL"),
    (when(source="wal", outbox="not none"), "an outbox cannot send to a table"),
    (when(source="memory", publisher="foreign"), "memory has no other clients"),
    *(
        (when(source="sqlite", **in_file, **held), "a held handler would stop all publishes")
        for in_file in ({"transaction": "own"}, {"transaction": "store", "change": "move"})
        for held in ({"event": "not none failing"}, {"second": "not none"}, {"pace": "slow"}, {"peer": "blocking"})
    ),
    *((pattern, "memory ends with its process") for pattern in whenever("kill", source="memory")),
    (when(source="memory", peer="blocking"), "memory has one process"),
    (
        when(source="kafka rabbit stream redis nats", publisher="unique replace", store="none"),
        "the broker has no unique messages",
    ),
    (when(source="kafka stream nats", publisher="delayed", store="none"), "a log has no delays"),
    (when(publisher="sqs", source="not lease"), "an SQS queue is a log table"),
    (when(publisher="sqs", queue="not shared"), "an SQS queue is a log table"),
    (when(publisher="foreign sqs", using="not none"), "a foreign client has no using="),
    (
        when(source="not lease rowlock advisory", using="not none", outbox="none tracked"),
        "using= needs Postgres or an outbox",
    ),
    (when(publisher="unique replace", outbox="always", store="none"), "an outbox rejects unique messages"),
    (
        when(publisher="unique replace", outbox="table wal", using="not none", store="none"),
        "an outbox rejects unique messages",
    ),
    (when(source="wal", jobs="not none"), "a change has no publisher that could ask for it"),
    (when(publisher="foreign sqs", jobs="cancel"), "a foreign client learns no id"),
    (when(publisher="foreign sqs", expiry="expires dead"), "a foreign client has no expires="),
    (when(publisher="not many delayed", jobs="sets"), "publish_all takes many payloads, and perhaps a delay"),
    (
        when(jobs="sets", source="kafka rabbit stream redis nats", outbox="none tracked", store="none"),
        "a set needs a transaction in common with its records",
    ),
    (when(source="sqlite", transaction="own", jobs="cancel"), "a held handler would stop all writes"),
    (when(source="sqlite", transaction="store", change="move", jobs="cancel"), "the same, in the store of a move"),
    (when(children="replaced", handler="not def"), "a child process runs a `def` handler"),
    (when(children="replaced", transaction="not none"), "a transaction stays in the app's process"),
    (when(orm="not none", transaction="none"), "the ORM is that of the transaction"),
    (
        when(orm="not none", transaction="own", source="not lease rowlock advisory wal sqlite mysql"),
        "there is no database",
    ),
    (when(orm="django", handler="not def"), "Django's transactions block"),
    (when(commits="not quick", transaction="none", using="none", source="not wal"), "there is no commit"),
    *(
        (pattern, "there is no store")
        for event, source in (
            ("outage", "not lease rowlock advisory wal"),
            ("blip", "memory kafka rabbit stream"),
            ("failover", "memory sqlite kafka rabbit"),  # Kafka and RabbitMQ confirm only what is replicated
            ("lost silent", "memory sqlite"),
            ("refusal", "memory sqlite kafka"),  # all cases share Kafka's logins
        )
        for pattern in whenever(event, source=source, transaction="not store", inbox="none", outbox="none")
    ),
    *(
        (pattern, "no timeout of a server applies")
        for more in (
            {"source": "not rabbit rowlock", "transaction": "none"},
            {"source": "memory kafka redis nats sqlite mysql", "transaction": "own"},
        )
        for pattern in whenever("timeout", **more)
    ),
    *(
        (pattern, reason)
        for events, given, reason in (
            ("failover", {"source": "wal"}, "the standby lacks the slot, which is a gap: changes/failover.md"),
            ("failover", {"outbox": "wal"}, "the standby lacks the slot, which is a gap: changes/failover.md"),
            ("failover", {"source": "stream"}, "the standby would lack only acknowledgements, and no messages"),
            ("failover", {"source": "kafka", "queue": "shared"}, "the same, with the positions of a shared reader"),
            ("lost", {"peer": "blocking", "pace": "slow"}, "a block that outlasts the lease counts as a crash"),
            ("cutoff", {"source": "memory sqlite"}, "no network leads to the broker"),
            ("full", {"source": "not rabbit"}, "only RabbitMQ has a queue for each group that can refuse"),
            ("full", {"neighbours": "not group"}, "there is no second group"),
            ("full", {"outbox": "none"}, "only a stored message is sent until every group has it"),
            ("full", {"outbox": "table wal", "using": "none"}, "the publish would raise, and not wait in the outbox"),
            ("full", {"outbox": "table wal", "publisher": "handler", "transaction": "none"}, "the same, in a handler"),
            ("full", {"publisher": "foreign"}, "a foreign client has no outbox"),
            ("full", {"publisher": "delayed", "store": "none"}, "the server itself moves a delayed message"),
            (" ".join(HALF_BROKEN), {"source": "sqlite", "change": "move"}, "the file is also the store"),
        )
        for pattern in whenever(events, **given)
    ),
    (when(event="none", second="not none"), "a history has no gaps"),
    (when(second="none", third="not none"), "a history has no gaps"),
    (when(peer="narrow", workers="1"), "no replica has fewer workers than one"),
    (when(peer="blocking", children="replaced"), "a child process does not block the event loop"),
    (when(change="group", neighbours="group"), "the second group is there already"),
    (when(change="group", queue="own"), "a service's table has no groups"),
    (when(change="url", source="memory"), "another URL is another memory"),
    (when(change="not move", target="not none"), "only a move has a target"),
    (when(change="move", target="none"), "a move needs a target"),
    *(
        (
            when(change="move", **other),
            "to-another-broker.md begins with a database that is also the store, and two groups",
        )
        for other in (
            {"source": "not lease sqlite mysql"},
            {"store": "none"},
            {"outbox": "not table"},
            {"queue": "not plain"},
            {"pooler": "not none"},
            {"marks": "other"},
            {"neighbours": "not group"},
            {"publisher": "foreign"},
        )
    ),
    (when(change="move", source="not lease", using="not none"), "the suite's drivers are those of Postgres"),
    *(
        (pattern, "this server has no Postgres")
        for pattern in whenever("outage timeout", change="move", source="not lease")
    ),
    *((when(source=one, target=one), "the target is another broker") for one in ("sqlite", "mysql")),
    (when(source="lease", target="postgres"), "the target is another broker"),
    (when(neighbours="login", source="not lease rabbit redis nats"), "the manual advises no rights for this source"),
    (when(neighbours="login", queue="not plain"), "the manual advises no rights for this source"),
    (when(neighbours="login", pooler="not none"), "the test's pooler knows one login"),
]
_EXCLUDED = [pattern for pattern, _ in REFUSED + IMPOSSIBLE]


def _narrowed(choices, excluded):
    """Remove the values that would complete an excluded pattern. Return None if one is complete."""
    for pattern in excluded:
        undecided = [axis for axis, values in pattern.items() if not choices[axis] <= values]
        if not undecided:
            return None
        axis = undecided[0]
        if len(undecided) == 1 and choices[axis] & pattern[axis]:
            return _narrowed({**choices, axis: choices[axis] - pattern[axis]}, excluded)
    return choices


def _choices(given):
    return {axis: {given[axis]} if axis in given else set(values) for axis, values in AXES.items()}


def completed(given, rng, excluded=_EXCLUDED, unused=()):
    """Return a random case that has the given values and matches no excluded pattern, or None.

    The `unused` axes keep their default if they can.
    """

    def search(choices):
        if (choices := _narrowed(choices, excluded)) is None:
            return None
        axis = next((axis for axis, values in choices.items() if len(values) > 1), None)
        if axis is None:
            return Case(*map(min, choices.values()))
        values = rng.sample(sorted(choices[axis]), len(choices[axis]))
        if axis in unused:
            values.sort(key=lambda value: value != AXES[axis][0])
        return next(filter(None, (search({**choices, axis: {value}}) for value in values)), None)

    return search(_choices(given))


# A feature can hide a fault: an inbox hides repeats, and an outbox a failed publish. If each case drew a value on each
# axis, most would have both. So the cases take turns with these chances that a feature is drawn.
_DENSITIES = (1.0, 0.2, 0.2, 0.4, 0.2, 0.2, 0.4, 0.2, 0.2, 0.4)
_ALWAYS_DRAWN = ("source", *_IN_A_ROW, "pace", "peer", "change", "target", "workers", "order")


def _with_a_history(given, rng, density, excluded):
    """Return `completed`, with none to three events. Most values of an event's axis would make it three."""
    end = _IN_A_ROW[rng.choice((0, 1, 1, 1, 2, 2, 3)) :]
    unused = [axis for axis in AXES if density < 1 and axis not in _ALWAYS_DRAWN and rng.random() >= density]
    short = completed(dict.fromkeys(end, "none") | given, rng, excluded, unused)
    return short or completed(given, rng, excluded, unused)


def random_cases(seed, count, given=None):
    """Return cases that build. Each begins with one random value, so that rare values come often enough.

    Each has a generator of its own, so that a new exclusion changes few of them.
    """
    found = []
    values = [(axis, value) for axis in AXES for value in AXES[axis]]
    if completed(given or {}, random.Random(seed)) is None:
        raise ValueError("no case that builds has these values")
    for number in range(count):
        rng = random.Random(f"{seed} {number}")
        case = None
        while case is None:
            case = _with_a_history(
                dict([rng.choice(values)]) | (given or {}), rng, _DENSITIES[number % len(_DENSITIES)], _EXCLUDED
            )
        found.append(case)
    return found


def half_broken_cases(seed, count, given=None):
    """Return random cases that have exactly one event of `HALF_BROKEN`. These events take turns."""
    given, found = given or {}, []
    values = [(axis, value) for axis in AXES for value in AXES[axis] if value not in HALF_BROKEN]
    any_of_them = " ".join(HALF_BROKEN)
    excluded = _EXCLUDED + [when(**dict.fromkeys(two, any_of_them)) for two in combinations(_IN_A_ROW, 2)]

    def places_of(event):
        free = [axis for axis in ("event", *_IN_A_ROW) if given.get(axis, event) == event]  # mostly the first
        return [axis for axis in free if completed(given | {axis: event}, random.Random(seed), excluded)]

    events = [(event, places) for event in HALF_BROKEN if (places := places_of(event))]
    if not events:
        raise ValueError("no case with a half broken part has these values")
    for number in range(count):
        rng, case = random.Random(f"half broken {seed} {number}"), None
        (event, places), density = events[number % len(events)], _DENSITIES[number // len(events) % len(_DENSITIES)]
        while case is None:
            chosen = dict([rng.choice(values)]) | given | {rng.choice(places): event}
            case = _with_a_history(chosen, rng, density, excluded)
        found.append(case)
    return found


# `pairwise` pairs these values. A deploy is a join and a leave, and each case begins as one without an event.
_PLAIN = {"second": "none", "third": "none", "pace": "quick", "peer": "none", "change": "none", "target": "none"}
_PAIRED = {axis: values for axis, values in AXES.items() if axis not in _PLAIN}
_PAIRED["event"] = [event for event in AXES["event"] if event not in ("none", "join", "leave")]
# These values make a case long, so `pairwise` pairs each with few others. The random cases pair them with all.
_SPARSE = [
    ((other, known), (axis, value))
    for other, axis in (("source", "pace"), ("event", "pace"), ("source", "peer"), ("source", "change"))
    for known, value in product(_PAIRED[other], AXES[axis][1:])
]


def pairs_of(case):
    """Return those pairs of a case that `pairwise` must cover."""
    values = case._asdict()
    paired = [(axis, values[axis]) for axis in _PAIRED if values[axis] in _PAIRED[axis]]
    return {*combinations(paired, 2), *(pair for pair in _SPARSE if dict(pair).items() <= values.items())}


def pairwise():
    """Return cases that cover every pair of `pairs_of` among the cases that build."""
    rng = random.Random(1)

    def open_to(row):
        return _narrowed(_choices(_PLAIN | dict(zip(_PAIRED, row, strict=False))), _EXCLUDED) is not None

    rows = AllPairs(list(_PAIRED.values()), filter_func=open_to)
    found = [Case(**dict(zip(_PAIRED, row, strict=True))) for row in rows]
    # With a filter, the library stops at its first row without a new pair. The remaining pairs get cases here.
    covered = set().union(*map(pairs_of, found))
    every = (((a, x), (b, y)) for a, b in combinations(_PAIRED, 2) for x, y in product(_PAIRED[a], _PAIRED[b]))
    missing = [pair for pair in every if pair not in covered and completed(_PLAIN | dict(pair), rng)]
    while missing:
        given = dict(_PLAIN)
        for pair in missing:
            if all(given.get(axis, value) == value for axis, value in pair) and completed(given | dict(pair), rng):
                given |= dict(pair)
        found.append(completed(given, rng))
        covered = pairs_of(found[-1])
        missing = [pair for pair in missing if pair not in covered]
    for pair in _SPARSE:
        if not any(dict(pair).items() <= case._asdict().items() for case in found):
            _add_sparse(pair, found, rng)
    return found


def _add_sparse(pair, found, rng):
    """Give the pair to a plain case if one can take it, and otherwise to a new case."""
    (other, known), (axis, value) = pair
    for place, case in enumerate(found):
        changed = case._replace(**{axis: value})
        fits = getattr(case, other) == known and _PLAIN.items() <= case._asdict().items()
        if fits and not any(map(changed.matches, _EXCLUDED)):
            found[place] = changed
            return
    given = {name: default for name, default in _PLAIN.items() if name != "target"}
    if case := completed(given | dict(pair), rng):
        found.append(case)


def values_of(case):
    return set(case._asdict().items())


def each_value(cases):
    """Return few of these cases that together have all their values."""
    missing, found = set().union(*map(values_of, cases)), []
    while missing:
        found.append(max(cases, key=lambda case: len(values_of(case) & missing)))
        missing -= values_of(found[-1])
    return found
