from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401
