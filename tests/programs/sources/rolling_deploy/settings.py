"""Django's settings. `RELEASE` is the folder with the code of the application `shop`."""

import json
import os
import sys

sys.path.insert(0, os.environ["RELEASE"])

INSTALLED_APPS = ["shop", "streamfw.integrations.django"]
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
OPTIONS = {"attempts": 1}
if os.environ["RELEASE"] == "new":
    OPTIONS["tasks"] = {"shop.reports.render": {"run_in": "process", "unique": True}}
TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend", "OPTIONS": OPTIONS}}
