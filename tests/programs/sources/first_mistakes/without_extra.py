import sys

from streamfw import App
from streamfw.integrations.sync import SyncApp

sys.modules["aiokafka"] = None  # as if it were not installed
SyncApp(App(broker="kafka://127.0.0.1:1")).publish("orders", 1)
