from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401
from tests.brokers.postgres.wal.conftest import server, sql  # noqa: F401
from tests.features.transactions.postgres.conftest import shop  # noqa: F401
