import pytest


@pytest.fixture
def client(own_redis):
    with own_redis.client() as client:
        yield client
