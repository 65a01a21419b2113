"""The NATS servers of the tests."""

from pathlib import Path

import psutil
import pytest

from tests.services import nats

pytestmark = pytest.mark.nats

ORDERS = {"name": "orders", "subjects": ["orders"]}


def test_a_server_keeps_its_port_and_streams_over_a_kill_and_answers_nothing_while_frozen(own_nats: nats.Nats) -> None:
    url = own_nats.url
    own_nats.api("STREAM.CREATE.orders", ORDERS)
    own_nats.kill()
    own_nats.start()
    own_nats.freeze()
    with pytest.raises(TimeoutError):
        own_nats.api("STREAM.NAMES", timeout=0.05)
    own_nats.thaw()
    assert own_nats.url == url
    assert own_nats.api("STREAM.NAMES")["streams"] == ["orders"]


def test_a_server_ends_with_its_block(services_directory: Path) -> None:
    with nats.own(services_directory) as server:
        assert psutil.pid_exists(server.process.pid)
    assert not psutil.pid_exists(server.process.pid)
    assert not server.home.exists()


def test_a_cluster_listens_on_loopback_and_survives_its_leader(own_nats_cluster: nats.Cluster) -> None:
    for node in own_nats_cluster.nodes:
        assert {link.laddr.ip for link in psutil.Process(node.process.pid).net_connections()} == {"127.0.0.1"}
    own_nats_cluster.api("STREAM.CREATE.orders", {**ORDERS, "num_replicas": 3})
    first = own_nats_cluster.leader("orders")
    first.kill()
    assert own_nats_cluster.leader("orders") is not first
