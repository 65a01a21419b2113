"""Logs in with the tokens of a provider that was written for redis-py."""

import os
from pathlib import Path

from redis import CredentialProvider

from streamfw import App
from streamfw_redis import RedisBroker


class IssuedTokens(CredentialProvider):
    def get_credentials(self) -> tuple[str, str]:
        return "shop", Path("token").read_text()


provider = IssuedTokens()
app = App(name="shop", broker=RedisBroker(os.environ["REDIS_URL"], password=lambda: provider.get_credentials()[-1]))


@app.subscriber("orders")
async def ship(order: int) -> None:
    print("shipped", order)
