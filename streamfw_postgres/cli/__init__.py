"""The commands ``streamfw postgres`` and ``streamfw capture``."""

from streamfw.cli.brokers import BrokerKind
from streamfw_postgres.broker import PostgresBroker
from streamfw_postgres.connection import PostgresConnection

# Finds the Postgres brokers that ``--broker`` and ``--app`` name. Its method `on` connects to one, and runs a function.
POSTGRES = BrokerKind(PostgresBroker, PostgresConnection, "postgres://..")
