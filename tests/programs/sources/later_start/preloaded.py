import os
import sys

from fastapi.testclient import TestClient
from shop import api, events, shipped

events.publish("others", 1)
if os.fork() == 0:
    with TestClient(api) as client:
        client.post("/orders/2")
        while not shipped:
            pass
    sys.exit()
os.wait()
