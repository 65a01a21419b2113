from streamfw import App
from streamfw.integrations.sync import SyncApp

SyncApp(App(broker="kafka://127.0.0.1:1")).publish("orders", 1)
