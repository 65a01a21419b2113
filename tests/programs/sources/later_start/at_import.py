from shop import app, events

events.publish("mails", 1)
events.publish("orders", 1)

__all__ = ["app"]
