"""The search for a second copy of the app never fails its start."""

import gc
import sys
from types import SimpleNamespace

from streamfw.app import double_import


def test_a_module_may_be_imported_during_the_search(monkeypatch):
    """A garbage collection can let another thread run."""
    app = object()
    modules = dict.fromkeys(map(str, range(20_000)), sys)
    modules["__main__"] = SimpleNamespace(app=app)
    monkeypatch.setattr(double_import, "sys", SimpleNamespace(modules=modules))

    def import_one(phase, info):
        modules[str(len(modules))] = sys

    gc.callbacks.append(import_one)
    try:
        assert double_import.find_second_copy(app) is None
    finally:
        gc.callbacks.remove(import_one)
