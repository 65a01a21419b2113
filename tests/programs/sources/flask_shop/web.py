"""A Flask application that publishes the orders that it takes."""

from flask import Flask, request
from orders import Order

from streamfw import App
from streamfw.integrations.sync import SyncApp

app = Flask(__name__)
events = SyncApp(App(name="shop"), subscribe=False)


@app.post("/orders")
def take() -> tuple[str, int]:
    order = Order.model_validate_json(request.data)
    events.publish("orders", order)
    return repr(order), 202
