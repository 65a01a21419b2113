"""`SyncApp` under gevent, where psycopg lets other greenlets run while a publish waits."""

import subprocess
import sys

import pytest

from tests import services

PROGRAM = """
import gevent.monkey; gevent.monkey.patch_all()
import os, sys, psycopg
from streamfw import App, current_transaction
from streamfw.integrations.sync import SyncApp

events = SyncApp(App(broker=sys.argv[1]))

def view(number):
    with psycopg.connect(sys.argv[1].replace("127.0.0.1", "localhost"), autocommit=True) as connection:
        events.publish("orders", number, using=current_transaction(connection))
        with connection.transaction(force_rollback=number % 2 == 1):
            events.publish("orders", number, using=current_transaction(connection))

events.publish("orders", 0)
child = os.fork()
gevent.joinall([gevent.spawn(view, number) for number in range(8)], raise_error=True)
if child:
    assert os.waitpid(child, 0)[1] == 0
    events.publish("orders", 0)
    with psycopg.connect(sys.argv[1]) as connection:
        print(connection.execute("select count(*) from streamfw.message").fetchone()[0])
"""


@pytest.mark.slow
def test_greenlets_on_both_sides_of_a_fork(database: services.Postgres, migrated: None) -> None:
    command = [sys.executable, "-Wignore:This process", "-c", PROGRAM, database.dsn]
    done = subprocess.run(command, capture_output=True, text=True, timeout=80)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", "26\n")
