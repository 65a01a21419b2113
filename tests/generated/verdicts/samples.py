"""Fixed programs. Each shows one way to end a message wrongly."""

from .programs import Act, Order, Program


def orders(spelling: str, answer: object, count: int = 1, times: int = 1) -> list[Order]:
    """Return `count` orders. The one in the middle gets the answer in its first calls."""
    acts = (Act(spelling, answer),) * times
    return [Order(number, acts if number == count // 2 else ()) for number in range(count)]


SAMPLES = {
    "a retry holds up the other cases of its key": [
        Program(orders("raise", "KeyError", count=6), switch="header", ordered=True, workers=3),
        Program(orders("raise", "KeyError", count=3, times=2), switch="function", attempts=2, transaction="sqlalchemy"),
    ],
    "a provider keeps the rest of a batch": [
        Program(orders("raise partial", "KeyError", count=10), batch=10, attempts=1, provider=provider)
        for provider in ("depends", "dishka")
    ],
    "dishka follows outcomes": [
        Program(orders("return", "Retry"), provider="dishka"),
        Program(orders("raise", "Ack"), provider="dishka"),
    ],
    "middleware fails around an inbox": [Program([Order(0)], layers=["fails", "inbox"], app_layers=1)],
    "middleware repeats around an inbox": [
        Program(orders("raise", "KeyError"), transaction="sql", layers=["repeats", "inbox"], app_layers=1)
    ],
    "a returned PartialFailure behind an inbox": [
        Program(
            [Order(0), Order(1, copy_of=0, late=True), Order(2, (Act("return partial", "KeyError"),), late=True)],
            batch=2,
            layers=["inbox"],
        )
    ],
    "a rule drops one of a bulk insert": [
        Program(orders("raise", "KeyError", count=50, times=9), batch=50, rules={"KeyError": "Drop"}, transaction=kind)
        for kind in ("sqlalchemy", None)
    ],
    "a TaskGroup has an outcome": [
        Program(orders("raise in tasks", ("Drop",))),
        Program(orders("raise in tasks", ("KeyError",), count=3, times=9), batch=3, rules={"KeyError": "Drop"}),
    ],
    "a rule for Exception and a bad body": [
        Program([Order(0, unfit="DecodeError"), Order(1)], ordered=True, rules={"Exception": "Retry"})
    ],
    "Reject for Exception and a bad body, which 0.7.0 has deleted": [
        Program([Order(0, unfit="DecodeError"), Order(1)], dead_letters=False, rules={"Exception": "Reject"})
    ],
    "middleware unpacks the body": [
        Program(orders("raise", "KeyError", times=2), ordered=ordered, attempts=2, layers=["unpacks"])
        for ordered in (True, False)
    ],
    "undone publishes": [
        Program([Order(0)], transaction="sqlalchemy", savepoint=True),
        Program(orders("raise", "KeyError"), transaction="sqlalchemy", layers=["repeats"]),
    ],
    "a group with a refused publish": [Program(orders("raise in tasks", ("Rejected", "KeyError")))],
    "a rule for a group of outages": [Program(orders("raise", ("Blocked",)), rules={"ExceptionGroup": "Retry"})],
    "a provider and a wrong value": [
        Program(orders("return text", "KeyError"), batch=2, provider="depends", layers=["passes"])
    ],
    "middleware sees a wrong list as returned": [
        Program(orders("return long", "KeyError"), batch=2, transaction="sql", layers=["swallows"]),
        Program(orders("return long", "KeyError"), batch=2, provider="depends", layers=["swallows"]),
    ],
    "a provider or an ORM returns a raised success": [
        Program(orders("raise", "Ack"), provider="depends", layers=["repeats"]),
        Program(orders("raise partial", None), batch=2, transaction="sqlalchemy", layers=["repeats"]),
    ],
    "a removed message and a wrong list": [
        Program([*orders("return short", "KeyError"), Order(1)], batch=2, attempts=1, layers=["filters"])
    ],
    "a removed message and a dropped transaction": [
        Program([*orders("raise", "Drop"), Order(1)], batch=2, transaction="sql", layers=["filters"], jobs=True)
    ],
    "a swallowed or acknowledged error leaves no mark": [
        Program(
            [Order(0, unfit="DecodeError"), Order(1, copy_of=0)],
            transaction="sqlalchemy",
            shared_commit=True,
            layers=[layer, "inbox"],
        )
        for layer in ("swallows", "acknowledges")
    ],
    "middleware commits no failed call": [
        Program(orders(spelling, "KeyError", count=3), batch=batch, transaction="sql", layers=[layer], jobs=True)
        for layer in ("swallows", "forgets", "acknowledges")
        for spelling, batch in (("raise", None), ("return", None), ("raise", 3), ("raise partial", 3))
    ],
    "middleware without return keeps the value": [
        Program(orders("return", "value"), layers=["forgets"], jobs=True, publishes=True)
    ],
    "a rule that discards finds the message at fault": [
        Program(
            orders("raise", "KeyError", count=5, times=9),
            batch=5,
            ordered=ordered,
            dead_letters=False,
            rules={"KeyError": outcome},
            rules_as=rules_as,
        )
        for outcome, rules_as in (("Drop", "class"), ("Ack", "instance"), ("DeadLetter", "function"))
        for ordered in (False, True)
    ],
    "the last attempt finds the message at fault": [
        Program(
            [*orders("raise", "KeyError", times=9), Order(1), Order(2)], batch=3, attempts=attempts, dead_letters=False
        )
        for attempts in (1, 2, 3)
    ],
    "sys.exit fails only its message": [
        Program([*orders("raise", "SystemExit", times=9), Order(1)], attempts=2, blocking=blocking, **options)
        for blocking in (False, True)
        for options in (
            {"batch": 2, "dead_letters": False},
            {"transaction": "sqlalchemy", "layers": ["passes"], "jobs": True},
            {"provider": "depends", "rules": {"Exception": "Drop"}},
        )
    ],
    "a job has no result after an error": [
        Program(orders("return", "value"), rules={"ValueError": "Ack"}, layers=["fails", "inbox"], jobs=True)
    ],
    "Reject without dead letters": [Program(orders("raise", "Reject"), dead_letters=False)],
    "a savepoint in plain SQL": [Program([Order(0)], transaction="sql", savepoint=True)],
}
