from tests.brokers.sqlite.conftest import file  # noqa: F401
