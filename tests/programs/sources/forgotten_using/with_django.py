"""Views that write with Django and publish, alone and in a test. The program prints each view that is refused."""

import unittest

import django
from django.db import connection, transaction
from django.test import TestCase

from streamfw import App
from streamfw.errors import BrokerRefused
from streamfw.integrations.sync import SyncApp

django.setup()
events = SyncApp(App(name="shop"))


def sell():
    connection.cursor().execute("insert into sale default values")


@transaction.atomic
def forgets_using():
    sell()
    events.publish("sold", "rolled back")


@transaction.atomic
def publishes_first():
    events.publish("sold", "announced")
    sell()


@transaction.atomic
def publishes_on_commit():
    sell()
    transaction.on_commit(lambda: events.publish("sold", "committed"))


def call_views():
    sell()
    for view in (forgets_using, publishes_first, publishes_first, publishes_on_commit):
        try:
            view()
        except BrokerRefused:
            print(view.__name__)


class Views(TestCase):
    def test_all(self):
        call_views()


call_views()
unittest.main()
