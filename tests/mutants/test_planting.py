"""Each planted mutant changes one thing, and only while it is switched on."""

import runpy
import sys

from . import planted
from .planting import plant

SOURCE = """
def send(names, delay):
    sent = []
    for name in names:
        if delay is not None:
            sent.append(dict(to=name))
    return sent
"""


def test_the_mutants_of_a_function(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "planted", planted)
    (tmp_path / "shop.py").write_text(SOURCE)
    mutants = plant(tmp_path, seed=1, count=9, areas={"shop": ["*.py"]})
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
