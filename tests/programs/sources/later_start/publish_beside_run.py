import threading

from shop import app, events

has_published = threading.Event()


def publish_all() -> None:
    for order in range(200):
        events.publish("orders", order)
        has_published.set()


threading.Thread(target=publish_all).start()
has_published.wait()
app.run()
