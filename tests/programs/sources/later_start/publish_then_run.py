from shop import app, events

events.publish("orders", 1)
app.run()
