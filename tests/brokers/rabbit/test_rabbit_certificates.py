"""A TLS listener that refuses the client's certificate."""

import pytest

from streamfw.errors import BrokerError
from streamfw_rabbit import RabbitBroker
from tests.helpers import eventually
from tests.services.postgres import free_port


async def test_a_missing_client_certificate_is_named(rabbit):
    port = free_port()
    address = f'{{"127.0.0.1", {port}}}'
    rabbit.evaluate(
        "Given = maps:from_list(rabbit_networking:ensure_ssl()),"
        "Options = maps:to_list(Given#{verify => verify_peer, fail_if_no_peer_cert => true}),"
        f"ok = rabbit_networking:start_ssl_listener({address}, Options, 1)"
    )

    async def refused():  # a reset may overtake the server's alert
        with pytest.raises(BrokerError) as raised:
            async with RabbitBroker(f"amqps://127.0.0.1:{port}", ca=rabbit.ca).connect():
                pass
        assert "AttributeError" not in str(raised.value)
        return not raised.value.transient and "check cert= and key=" in str(raised.value)

    try:
        await eventually(refused, 60)
    finally:
        rabbit.evaluate(f"rabbit_networking:stop_tcp_listener({address})")
