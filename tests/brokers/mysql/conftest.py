import pytest


@pytest.fixture
def url(mysql):
    return f"{mysql.url}?poll=0.05&command_timeout=60&connect_timeout=60"
