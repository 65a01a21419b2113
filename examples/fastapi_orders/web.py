"""The web application.

pip install '../..[postgres,embedded,cli]' fastapi uvicorn
export STREAMFW_BROKERS__DEFAULT__URL=postgres+embedded://./data
uvicorn web:web
curl -X POST localhost:8000/orders -H 'content-type: application/json' -d '{"id": 1, "customer": "ada", "item": "tea"}'
"""

from fastapi import FastAPI
from orders import Order, app

from streamfw.integrations.asgi import health, lifespan
from streamfw.integrations.fastapi import Stream

web = FastAPI(lifespan=lifespan(app))
web.mount("/health", health(app))


@web.post("/orders", status_code=202)
async def take(order: Order, stream: Stream) -> dict[str, str]:
    """Return as soon as the order is stored."""
    return {"message": await stream.publish("orders", order, key=order.customer)}


@web.get("/price/{item}")
async def quote(item: str, stream: Stream) -> int:
    """Ask a handler, which may run in another process, and wait for its reply."""
    return await stream.request("price", item, int, timeout=5)
