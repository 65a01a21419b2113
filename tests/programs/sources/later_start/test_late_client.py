import pytest
from fastapi.testclient import TestClient
from shop import api, app

from streamfw.testing import SyncTestApp


@pytest.fixture(scope="module")
def client():
    with TestClient(api) as client:
        yield client


def test_a_client_that_begins_inside_a_test_app(request):
    with SyncTestApp(app):
        assert request.getfixturevalue("client").post("/orders/9").is_success


def test_the_client_alone(client):
    assert client.post("/orders/10").is_success
