"""Programs as plain data, and their seeded generator. The `repr` of a program can be pasted into `samples.py`."""

from random import Random
from typing import NamedTuple

from msgspec import Struct

OUTCOMES = ["Ack", "Retry", "RetryAfter", "Uncounted", "Drop", "DeadLetter", "Reject"]
OUTAGES = ["Blocked", "Unavailable", "OutcomeUnknown"]
REFUSALS = ["Rejected", "Unsupported"]
UNFIT = ["DecodeError", "ArgumentError"]
ERRORS = ["KeyError", "ValueError"]

OWN_ANSWERS = ["return list", "return tuple", "return classes", "return partial", "raise partial"]
PLAIN = ["return short", "return long", "return text"]
MISTAKES = [*PLAIN, "return outside", "raise outside", "return coroutine"]

Answer = str | tuple | None
"""None, "value", the name of an outcome or an error, or a tuple of answers for an `ExceptionGroup`."""


class Act(NamedTuple):
    """The answer of one call of the handler for one message, and its spelling."""

    spelling: str
    answer: Answer


class Order(Struct, frozen=True, repr_omit_defaults=True):
    """A message. Its acts are for the first calls of the handler, and later calls succeed."""

    number: int
    acts: tuple[Act, ...] = ()
    key: str = "a"
    unfit: str | None = None  # the error that its body or its missing header causes
    copy_of: int | None = None
    late: bool = False  # it is published when the others have ended

    @property
    def type(self) -> str:
        return ("placed", "paid", "otherwise")[self.number % 3]

    @property
    def identity(self) -> int:
        return self.number if self.copy_of is None else self.copy_of


class Program(Struct, repr_omit_defaults=True):
    orders: list[Order]
    batch: int | None = None
    ordered: bool = False
    attempts: int | None = None
    dead_letters: bool = True
    rules: dict[str, str] = {}
    rules_as: str = "instance"
    workers: int = 1
    blocking: bool = False
    transaction: str | None = None
    shared_commit: bool = False
    savepoint: bool = False
    provider: str | None = None
    layers: list[str] = []  # the middleware, outermost first
    app_layers: int = 0  # this many of them belong to the app, and the rest to the subscriber
    inbox_mode: str | None = None
    publishes: bool = False
    jobs: bool = False
    switch: str | None = None  # what chooses the case; a switch must end its messages like a single handler

    @property
    def is_watched(self) -> bool:
        """Whether middleware records the deliveries. Otherwise the handler does, and has no middleware at all."""
        return bool(self.layers) or self.shared_commit

    def body(self, order: Order) -> bytes:
        packing = b"#" if "unpacks" in self.layers and not self.batch else b""
        damage = b"{" if order.unfit == "DecodeError" else b""
        return packing + damage + b"%d" % (1000 + order.number)


def act_of(order: Order, call: int) -> Act:
    return order.acts[call] if call < len(order.acts) else Act("return", None)


def leading(acts: list[Act]) -> Act:
    """Return the act whose spelling a call uses. Unless that gives each message an answer, its answer is for all."""
    return next((act for act in acts if act.answer), acts[0])


def is_filtered(number: int) -> bool:
    return number % 3 == 1


def generate(seed: int) -> Program:
    random = Random(seed)
    program = Program(
        orders=[],
        batch=random.choice([None, None, 2, 3, 6]),
        ordered=random.random() < 0.5,
        attempts=random.choice([None, 1, 2, 3]),
        dead_letters=random.random() < 0.75,
        rules_as=random.choice(["instance", "class", "function"]),
        transaction=random.choice([None, None, "sql", "sqlalchemy"]),
        provider=random.choice([None, "depends", "dishka"]),
        jobs=random.random() < 0.3,
    )
    program.blocking = program.transaction != "sql" and random.random() < 0.3
    program.publishes = not program.batch and random.random() < 0.5
    if program.transaction:
        program.shared_commit = not program.batch and random.random() < 0.3
        program.savepoint = random.random() < 0.3
    _add_layers(program, random)
    _add_rules(program, random)
    _add_orders(program, random)
    if not program.transaction and "inbox" not in program.layers:
        program.workers = random.choice([1, 3])
    if not program.batch:
        program.switch = random.choice([None, None, "header", "function"])
    if random.random() < 0.1:
        program.rules["Exception"] = "Reject"
    return program


def _add_layers(program: Program, random: Random) -> None:
    kinds = ["passes", "fails", "repeats", "swallows", "forgets", "acknowledges", "filters", "tracked"]
    program.layers = random.sample(kinds, random.choice([0, 0, 1, 1, 2]))
    if random.random() < 0.4:
        program.layers.append("inbox")
        program.inbox_mode = random.choice([None, "done", "claim", "transactional" if program.transaction else None])
    random.shuffle(program.layers)
    if random.random() < 0.15:
        program.layers.insert(0, "unpacks")
    program.app_layers = random.randint(0, len(program.layers))


def _add_rules(program: Program, random: Random) -> None:
    errors = random.sample([*ERRORS, "LookupError", "ExceptionGroup", "Blocked", "Rejected"], random.randint(0, 3))
    if random.random() < 0.25:
        errors.append("Exception")
    for error in errors:
        program.rules[error] = random.choice(["Ack", "Retry", "Uncounted", "Drop", "Drop", "DeadLetter"])
    if random.random() < 0.3:
        outcomes = ["Drop", "Ack", "Retry"] if program.attempts and not program.batch else ["Drop", "Ack"]
        program.rules[random.choice(UNFIT)] = random.choice(outcomes)


def _add_orders(program: Program, random: Random) -> None:
    count = random.randint(2, 6)
    for number in range(count):
        unfit = None
        # Without a call of the handler, the model cannot tell which message has restarted a shared transaction.
        if random.random() < 0.1 and not (program.shared_commit and "repeats" in program.layers):
            unfit = "DecodeError" if program.batch else random.choice(UNFIT)
        program.orders.append(Order(number, _acts(program, random), random.choice("aab"), unfit))

    # A copy shows whether its original has left a mark. Jobs and Tracked skip copies by rules of their own.
    if "inbox" in program.layers and "tracked" not in program.layers and not program.jobs:
        late = bool(program.batch) or random.random() < 0.5
        for original in program.orders[:count]:
            acts = _acts(program, random)
            program.orders.append(Order(len(program.orders), acts, original.key, copy_of=original.number, late=late))


def _acts(program: Program, random: Random) -> tuple[Act, ...]:
    acts = []
    for _ in range(random.choice([0, 0, 1, 1, 2])):
        acts += [_act(program, random)] * random.choice([1, 1, 2, 3])
    if not program.batch and random.random() < 0.5:
        acts.append(Act("return", "value"))
    return tuple(acts)


def _act(program: Program, random: Random) -> Act:
    answer = random.choice(random.choice([OUTCOMES, OUTCOMES, ERRORS, ERRORS, OUTAGES + REFUSALS]))
    spellings = ["return", "raise"]
    if random.random() < 0.25:
        other = random.choice(["Ack", "Drop", "KeyError"])
        answer = random.choice([(answer,), (answer, answer), (answer, other), ((answer,), other)])
        spellings.append("raise" if program.blocking else "raise in tasks")
    elif answer in OUTCOMES:
        spellings += ["return class", "raise class"]

    # The manual leaves open whether a mistake is raised, which these layers would notice.
    if random.random() < 0.08 and not {"fails", "repeats", "acknowledges"} & set(program.layers):
        return Act(random.choice(MISTAKES) if program.batch else "return coroutine", "KeyError")
    if program.batch and random.random() < 0.6:
        return Act(random.choice(OWN_ANSWERS), random.choice([answer] * 9 + [None]))
    return Act(random.choice(spellings), answer)
