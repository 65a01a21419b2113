"""Plants bugs in the SQL that stands in Python's strings.

Most statements are built at import, before a mutant is switched on. So a mutant is a comment in its statement, and
`planted.switched` turns that comment into SQL on the way to the driver.
"""

import ast
import random
import re
from collections import defaultdict

STATEMENTS = {
    "claims": [f"streamfw_postgres/{part}/*.py" for part in ("consume", "rowlock", "advisory")],
    "inbox and outbox": [f"streamfw_postgres/{part}/*.py" for part in ("inbox", "outbox")],
    "publishing and jobs": [f"streamfw_postgres/{part}/*.py" for part in ("publish", "unique", "jobs", "admin")],
    "sqlite": ["streamfw/brokerkit/sql/*.py"],
}
SENDERS = ["streamfw_postgres/**/*.py", "streamfw_sqlite/*.py"]
DRIVER_METHODS = {"execute", "executemany", "fetch", "fetchrow", "fetchval", "prepare", "query", "_get_statement"}

COLUMN = r"[a-z_][\w.]*"
VALUE = r"(?:[\w.$?]+(?:\(\))?(?:::\w+)?|any\(\$\d+(?:::\w+\[\])?\))"
END_OF_TERM = r"(?=\s*(?:\)|and |order by |limit |for |returning ))"
CONDITION = re.compile(rf"\b(?:where|and) ({COLUMN} (?:is (?:not )?null|(?:=|<>|<=?|>=?) {VALUE})){END_OF_TERM}")
ORDER = re.compile(rf"\border by ({COLUMN}(?:, {COLUMN})*)(?=\s+(?:limit|for) )")


def mutants_of(text):
    """Yield the kind, the mutated words, and the texts to insert at each position."""
    for match in CONDITION.finditer(text):
        yield "lost condition in SQL", match[0], {match.start(1): "(true or ", match.end(1): ")"}
    for match in ORDER.finditer(text):
        yield "reversed order in SQL", match[0], {match.end(1): " desc"}


def strings_in(tree):
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node


def switch_statements(tree):
    """Pass the first argument of each call of a driver through `planted.switched`."""
    for node in list(ast.walk(tree)):
        match node:
            case ast.Call(func=ast.Attribute(attr=method), args=[first, *_]) if method in DRIVER_METHODS:
                if not isinstance(first, ast.Starred):
                    switched = ast.parse("__import__('planted').switched", mode="eval").body
                    node.args[0] = ast.Call(switched, [first], [])


def plant_sql(root, trees, seed, numbers, areas=STATEMENTS, senders=SENDERS):
    """Change the syntax trees, which `trees` has by path, and describe the mutants. The areas take turns."""
    candidates = defaultdict(list)
    for area, patterns in areas.items():
        for path in sorted({path for pattern in patterns for path in root.glob(pattern)}):
            for node in strings_in(trees[path]):
                candidates[area] += [(path, node, *mutant) for mutant in mutants_of(node.value)]
        random.Random(seed).shuffle(candidates[area])

    marks = defaultdict(dict)
    mutants = []
    in_turns = [candidate for turn in zip(*candidates.values(), strict=False) for candidate in turn]
    for number, (path, node, kind, words, insertions) in zip(numbers, in_turns, strict=False):
        for position, text in insertions.items():
            marks[node][position] = f"/*planted {number}:{text}*/"
        mutants.append(f"{path.relative_to(root)}:{node.lineno}: {kind}: {words}")
    for node, by_position in marks.items():
        for position, mark in sorted(by_position.items(), reverse=True):
            node.value = node.value[:position] + mark + node.value[position:]

    for pattern in senders:
        for path in root.glob(pattern):
            switch_statements(trees[path])
    return mutants
