"""Each planted mutant changes one thing, and only while it is switched on."""

import runpy
import sys

from . import planted
from .planting import Trees, plant
from .planting_sql import plant_sql

SOURCE = """
def send(names, delay):
    sent = []
    for name in names:
        if delay is not None:
            sent.append(dict(to=name))
    return sent
"""

SOURCE_WITH_SQL = """
import sqlite3
from contextlib import closing

OLDEST = "select id from (select 1 id union select 2 union select 3) where id > ? order by id limit 1"

def oldest(after):
    with closing(sqlite3.connect(":memory:")) as db:
        return db.execute(OLDEST, [after]).fetchone()[0]
"""


def test_the_mutants_of_a_function(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "planted", planted)
    (tmp_path / "shop.py").write_text(SOURCE)
    trees = Trees()
    mutants = plant(tmp_path, trees, seed=1, count=9, areas={"shop": ["*.py"]})
    trees.write()
    send = runpy.run_path(str(tmp_path / "shop.py"))["send"]
    results = {}
    for number, mutant in enumerate(mutants):
        with monkeypatch.context() as patch:
            patch.setitem(planted.IS_ON, number, True)
            results[mutant.split(": ")[1]] = send("ab", 0)
    assert send("ab", 0) == [{"to": "a"}, {"to": "b"}]
    assert results == {
        "one turn": [{"to": "a"}],
        "lost option": [{}, {}],
        "lost statement": [],
        "false value": [],
        "opposite": [],
    }


def test_the_mutants_of_a_statement(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "planted", planted)
    (tmp_path / "shop.py").write_text(SOURCE_WITH_SQL)
    trees = Trees()
    mutants = plant_sql(tmp_path, trees, seed=1, numbers=range(9), areas={"shop": ["*.py"]}, senders=["*.py"])
    trees.write()
    oldest = runpy.run_path(str(tmp_path / "shop.py"))["oldest"]
    results = {}
    for number, mutant in enumerate(mutants):
        with monkeypatch.context() as patch:
            patch.setitem(planted.IS_ON, number, True)
            results[mutant.split(": ")[1]] = oldest(1)
    assert oldest(1) == 2
    assert results == {"lost condition in SQL": 1, "reversed order in SQL": 3}
