"""What the relay does per message."""

from streamfw.message import NO_HEADERS
from streamfw_postgres.consume.deliveries import PostgresDelivery
from tests.helpers import eventually

from .kit import Target, app_of, store


async def test_equal_headers_are_decoded_once_per_batch(url, sql, monkeypatch):
    """And messages without any have `NO_HEADERS`, for which publishers have a shorter way."""
    target, decoded, decode = Target("costs"), [], PostgresDelivery.decode_headers
    async with app_of(url, target, "shop", relay=False).running() as app:
        await store(app, sql, range(100), key_of=None)
        await store(app, sql, [100], key_of=None, headers={"tenant": "a"})
        await store(app, sql, range(101, 200), name="paid", key_of=None)
    monkeypatch.setattr(
        PostgresDelivery, "decode_headers", staticmethod(lambda raw: decoded.append(raw) or decode(raw))
    )
    async with app_of(url, target, "shop").running():
        await eventually(lambda: len(target.got) == 200, 60)
    assert 3 <= len(decoded) < 20
    got = {int(one.body): one for one in target.got}
    assert [got[number].name for number in range(200)] == ["sold"] * 101 + ["paid"] * 99
    assert dict(got.pop(100).headers) == {"tenant": "a"}
    assert all(one.headers is NO_HEADERS for one in got.values())
