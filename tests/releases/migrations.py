"""Prints the SQL of each Postgres migration of the streamfw that it imports, as JSON."""

import importlib
import json
from pathlib import Path

import streamfw_postgres

root = Path(streamfw_postgres.__file__).parent
texts = {}
for path in sorted(root.rglob("*.py")):
    if "= Part(" not in path.read_text():
        continue
    module = importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    for part in vars(module).values():
        if type(part).__name__ == "Part":
            texts |= {f"{part.name} {one.version}": one.sql for one in part.migrations}
print(json.dumps(texts))
