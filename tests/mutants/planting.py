"""The kinds of mutants, and the code in which they are planted. Only the bodies of functions are changed."""

import ast
import copy
import random
import re
from collections import defaultdict

GUARANTEES = {
    "outcomes": ["streamfw/outcome/*.py"],
    "workers": [
        f"streamfw/engine/runtime/{module}.py"
        for module in (
            "handler_timeouts",
            "handler_transaction",
            "key_handover",
            "key_lanes",
            "lease_check",
            "message_expiry",
            "message_snapshots",
            "middleware_savepoints",
            "postponed_deliveries",
            "ready_queue",
            "retry_queue",
            "start_checks",
            "time_slices",
            "worker_context",
            "worker_drain",
            "worker_pauses",
            "worker_pool*",
        )
    ]
    + ["streamfw/engine/health/known_retries.py"],
    "transactions": [
        "streamfw/unit_of_work/__init__.py",
        "streamfw/orm/**/*.py",
        "streamfw/brokerkit/sql/source.py",
        "streamfw/brokerkit/sql/transactions.py",
        "streamfw_postgres/**/*transaction.py",
        "streamfw_sqlite/transaction.py",
    ],
    "inbox": ["streamfw/inbox/*.py", "streamfw_postgres/inbox/*.py"],
    "outbox": ["streamfw/outbox/*.py", "streamfw_postgres/outbox/*.py"],
    "switches": ["streamfw/**/switch*.py"],
    "listeners": ["streamfw/engine/listening/*.py"],
    "unique": ["streamfw/**/unique*.py", "streamfw_postgres/unique/*.py"],
    "sqlite": ["streamfw_sqlite/*.py", "streamfw/brokerkit/leases/*.py"],
    "postgres": [f"streamfw_postgres/{part}/*.py" for part in ("consume", "rowlock", "publish")],
}
OPPOSITES = {ast.Eq: ast.NotEq, ast.Is: ast.IsNot, ast.In: ast.NotIn, ast.Lt: ast.GtE, ast.Gt: ast.LtE}
OPPOSITES |= {right: left for left, right in OPPOSITES.items()}
NUMBERS = r"(delay|priority|expires|timeout|after|seconds|key|value|result|limit|age|window|pause)$"


def changed(node, **fields):
    node = copy.copy(node)
    vars(node).update(fields)
    return node


def expression(text):
    return ast.parse(text, mode="eval").body


def without_one(parts):
    return [parts[:place] + parts[place + 1 :] for place in range(len(parts))]


def mutants_of(node):
    """Yield the kind and the replacement of each mutant of one node."""
    match node:
        case ast.Compare(left=left, ops=[operator], comparators=[right]):
            yield "opposite", changed(node, ops=[OPPOSITES[type(operator)]()])
            if ast.unparse(right) == "None" and re.search(NUMBERS, ast.unparse(left)):
                negation = "not " if isinstance(operator, ast.Is) else ""
                yield "false value", expression(f"{negation}bool({ast.unparse(left)})")
        case ast.BoolOp(values=values):
            for rest in without_one(values):
                yield "lost condition", changed(node, values=rest)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            yield "opposite", operand
        case ast.BinOp(op=ast.Add() | ast.Sub(), left=left):
            yield "lost term", left
        case ast.Constant(value=bool(value)):
            yield "opposite", ast.Constant(not value)
        case ast.Call(keywords=keywords):
            for lost, rest in zip(keywords, without_one(keywords), strict=True):
                if lost.arg != "strict":
                    yield "lost option", changed(node, keywords=rest)
        case ast.For(body=body) | ast.While(body=body) | ast.AsyncFor(body=body):
            yield "one turn", changed(node, body=[*body, ast.Break()])
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.AugAssign() | ast.Raise() | ast.Continue() | ast.Delete():
            yield "lost statement", ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield "lost statement", ast.Pass()


def behaviour_in(node, in_function=False):
    """Yield the nodes that run in functions, apart from texts, assertions and the log."""
    if isinstance(node, ast.JoinedStr | ast.Assert | ast.arguments | ast.pattern):
        return
    if isinstance(node, ast.Expr) and re.match(r"log(ger)?\.", ast.unparse(node)):
        return
    if isinstance(node, ast.Raise) and "NotImplementedError" in ast.unparse(node):
        return  # the build reads the bytecode of middleware, and would refuse it even with the switch off
    if isinstance(node, ast.keyword) and node.arg == "strict":
        return
    if in_function:
        yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in node.body if is_function else ast.iter_child_nodes(node):
        yield from behaviour_in(child, in_function or is_function)


class Planter(ast.NodeTransformer):
    def __init__(self):
        self.wanted = defaultdict(list)

    def visit(self, node):
        wanted = self.wanted.get(node, ())
        node = self.generic_visit(node)
        for number, replacement in wanted:
            choice = expression(f"__import__('planted').IS_ON[{number}]")
            if isinstance(node, ast.stmt):
                node = ast.If(choice, [replacement], [node])
            else:
                node = ast.IfExp(choice, replacement, node)
        return node


class Trees(dict):
    """The syntax tree of each file that is being changed."""

    def __missing__(self, path):
        self[path] = ast.parse(path.read_text())
        return self[path]

    def write(self):
        for path, tree in self.items():
            path.write_text(ast.unparse(tree))


def plant(root, trees, seed, count, areas=GUARANTEES):
    """Change the syntax trees, which `trees` has by path, and describe the mutants. The areas take turns."""
    candidates = defaultdict(list)
    for area, patterns in areas.items():
        for path in sorted({path for pattern in patterns for path in root.glob(pattern)} - trees.keys()):
            for node in behaviour_in(trees[path]):
                candidates[area] += [(path, node, *mutant) for mutant in mutants_of(node)]
        random.Random(seed).shuffle(candidates[area])

    planter = Planter()
    mutants = []
    in_turns = [one for turn in zip(*candidates.values(), strict=False) for one in turn]
    for number, (path, node, kind, replacement) in enumerate(in_turns[:count]):
        planter.wanted[node].append((number, copy.deepcopy(replacement)))
        change = ast.unparse(node).splitlines()[0]
        if isinstance(node, ast.expr):
            change += f"  ->  {ast.unparse(replacement)}"
        mutants.append(f"{path.relative_to(root)}:{node.lineno}: {kind}: {change}")
    for tree in trees.values():
        planter.visit(tree)
    return mutants
