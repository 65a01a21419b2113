"""Render the entries of the API pages from the source.

An entry is a line that begins with ``- **dotted.name**``, and its indented entries are members. To list a name, add
such a line. This script writes the rest of it: the required parameters and the first sentence of the docstring.
The site shows the whole docstring instead, see site_links.py. The tables of options come from option_tables.py.

`--check` writes nothing and ends with 1 where a page is not up to date.
"""

import ast
import inspect
import itertools
import pkgutil
import re
import sys
import textwrap
from functools import cache
from pathlib import Path

from option_tables import TABLE, plain_table

from streamfw.util.signatures import signature_of

DOCS = Path(__file__).resolve().parents[1] / "docs"
ENTRY = re.compile(r"^(?P<indent> *)- \*\*(?P<name>[\w.]+)\*\*.*")
VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


@cache
def documented_values(module: str) -> dict[str, str]:
    """Return the docstrings that follow a module's assignments. Python does not keep them."""
    found = {}
    for statement, following in itertools.pairwise(ast.parse(inspect.getsource(sys.modules[module])).body):
        match statement, following:
            case (
                ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                found[name] = text
    return found


def docstring_of_value(name: str, value: object) -> str | None:
    """Return the docstring of a constant or a type alias, from the module that assigns it."""
    for module in sorted(module for module in sys.modules if module.startswith("streamfw")):
        if vars(sys.modules[module]).get(name) is value and name in documented_values(module):
            return documented_values(module)[name]
    return None


def signature(value: object) -> str:
    """Return the required parameters of a function, with dots for its optional ones. A class has none."""
    if not inspect.isfunction(value):
        return ""
    parameters = [one for one in signature_of(value).parameters.values() if one.name != "self"]
    words = [one.name for one in parameters if one.default is one.empty and one.kind not in VARIADIC]
    if len(words) < len(parameters):
        words.append("...")
    return f"`({', '.join(words)})`"


def first_sentence(docstring: str) -> str:
    paragraph = " ".join(textwrap.dedent(docstring).strip().partition("\n\n")[0].split()).replace("``", "`")
    sentence = re.match(r"(?:`[^`]*`|.)*?(?:\.(?= |$)|$)", paragraph)
    assert sentence is not None
    return sentence[0].rstrip(".:") + "."


def entry(path: str) -> str:
    """Return what follows the name in the entry of ``module:name``."""
    value = pkgutil.resolve_name(path)
    is_defined = inspect.isclass(value) or inspect.isfunction(value) or isinstance(value, property)
    docstring = docstring_of_value(path.partition(":")[2], value) or (inspect.getdoc(value) if is_defined else None)
    if not docstring:
        return signature(value)
    kind = " *async*" if inspect.iscoroutinefunction(value) else ""
    return f"{signature(value)}{kind}: {first_sentence(docstring)}"


def rendered(page: str) -> str:
    lines, owner = [], ""
    for line in page.splitlines():
        if found := ENTRY.match(line):
            if not found["indent"]:
                owner = ":".join(found["name"].rsplit(".", 1))
            path = f"{owner}.{found['name']}" if found["indent"] else owner
            line = f"{found['indent']}- **{found['name']}**{entry(path)}"
        lines.append(f"{line}\n")
    return TABLE.sub(plain_table, "".join(lines))


def main() -> int:
    for path in sorted(DOCS.glob("reference/api*.md")):
        text = rendered(path.read_text())
        if "--check" not in sys.argv:
            path.write_text(text)
        elif text != path.read_text():
            print(f"{path} is not up to date: make docs", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
