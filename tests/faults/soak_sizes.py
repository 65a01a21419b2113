"""How many rounds each suite of the soak has. By default, `make soak` should take about five hours on two cores.

`make soak ARGS=--plan` adds up the time. It prefers the recorded seconds to the estimates here. Most
estimates were measured beside two other suites, so a suite that runs alone may be quicker.
"""

from typing import NamedTuple


class Size(NamedTuple):
    """`rounds` by default, and `large` with `--large`. `seconds` is an estimate for one round."""

    rounds: int
    large: int
    seconds: int


PORTIONS = 25
"""The tests marked `soak` are divided into this many portions. A round runs one portion."""

SIZES = {
    "combinations": Size(18, 50, 270),
    "postgres-lease-kills": Size(5, 10, 5),
    "postgres-lease-poison": Size(2, 3, 15),
    "postgres-rowlock-kills": Size(6, 10, 5),
    "postgres-rowlock-poison": Size(2, 3, 10),
    "operations": Size(4, 4, 65),
    "postgres-outages": Size(4, 6, 100),
    "postgres-lease-cuts": Size(6, 10, 20),
    "postgres-rowlock-cuts": Size(6, 10, 20),
    "postgres-order": Size(10, 20, 70),
    "shared-reader": Size(8, 20, 50),
    "postgres-chores": Size(8, 20, 65),
    "postgres-wal": Size(12, 24, 60),
    "postgres-wal-operators": Size(10, 16, 15),
    "postgres-wal-pair": Size(12, 20, 210),
    "postgres-wal-tables": Size(12, 40, 75),
    "own-tables": Size(5, 5, 60),
    "own-table-shapes": Size(8, 16, 90),
    "exactly-once-kafka": Size(8, 20, 75),
    "debezium": Size(1, 1, 35),
    "exactly-once-rabbit": Size(8, 20, 80),
    "kafka-rebalances": Size(6, 10, 85),
    "kafka-order": Size(4, 4, 35),
    "kafka-coordinator": Size(4, 5, 40),
    "kafka-transactions": Size(4, 5, 170),
    "kafka-cuts": Size(4, 5, 50),
    "kafka-node-loss": Size(4, 5, 35),
    "rabbit-cuts": Size(6, 10, 55),
    "jobs": Size(7, 7, 60),
    "sqlite": Size(4, 4, 75),
    "mysql": Size(4, 4, 30),
    "redis": Size(4, 4, 45),
    "redis-cluster": Size(4, 4, 75),
    "nats": Size(3, 6, 75),
    # These follow the suites, one at a time.
    "marked-tests": Size(5, PORTIONS, 900),
    "fuzz": Size(1, 1, 3600),
    "lowest": Size(1, 1, 1500),
}
