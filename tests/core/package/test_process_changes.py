"""streamfw changes nothing in a user's process beyond what `docs/project/stability.md` lists.

The test reads the source, so it also sees code that rarely runs. It finds writes to anything imported from another
package, and calls that are known to change the process. It misses a write through a local variable.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
# Commands, `app.run()` and child processes have the process to themselves.
OWNS_THE_PROCESS = re.compile(
    r"/cli[/.]|/management/|/app/(signals|deadline)\.py|/offload/child\.py|/sqs/server\.py"
    r"|/conformance/_(processes|promises_publishing)\.py"
)

# The changes of each file, and the words with which the page describes them.
KNOWN = {
    "streamfw/observe/handler_logs.py": ("logging.Logger.makeRecord", "`logging.Logger.makeRecord`"),
    "streamfw/orm/joining/hooks.py": ("sqlalchemy.Engine", "`Engine.connect` and `raw_connection`"),
    "streamfw/private/sqlalchemy.py": ("sqlalchemy.orm.Session", "methods of `Session`"),
    "streamfw_kafka/protocol/log_filter.py": ("addFilter setLevel", "loggers of aiokafka"),
    "streamfw_kafka/protocol/sasl.py": ("addFilter", "SASL"),
    "streamfw_rabbit/amqp/quiet_connection.py": ("addFilter", "aiormq"),
    "streamfw_mysql/link.py": ("codecs.register", "`streamfw_utf8`"),
    "streamfw/message/__init__.py": ("os.register_at_fork", "message ids"),
    "streamfw/engine/assembly/calls/call_generator.py": ("linecache.cache", "`linecache`"),
    "streamfw/config/brokers.py": ("sys.path", "`sys.path`"),
    "streamfw/integrations/sync.py": ("atexit.register", "`atexit`"),
    "streamfw/observe/logs.py": ("addFilter addHandler setLevel", "configure logging"),
    "streamfw/integrations/django/tasks/worker_start.py": ("addFilter", "shortens huge errors"),
    "streamfw/app/suggested_commands.py": ("addFilter", "suggested commands"),
    "streamfw/util/forks.py": ("os.register_at_fork signal.set_wakeup_fd signal.signal", "forked children"),
    "streamfw/app/restart.py": ("os.chdir", "in its first working directory"),
    "streamfw/integrations/django/child_under_tests.py": (
        "django.db.backends.base.base.BaseDatabaseWrapper.connect",
        "connect only to test databases",
    ),
}

_CHANGES_ITS_OWNER = re.compile(r"append|extend|insert|remove|pop|clear|update|setdefault|add|discard")
_CHANGES_THE_PROCESS = re.compile(
    r"(sys|threading)\.(set|add)\w+|threading\.stack_size|signal\.(signal|set\w+|alarm)|gc\.(set\w+|disable|freeze)"
    r"|os\.(register_at_fork|chdir|umask|putenv|nice)|(atexit|codecs|copyreg|sqlite3|faulthandler)\.(register|pickle)\w*"
    r"|warnings\.(filterwarnings|simplefilter)|logging\.(set\w+|addLevelName|basicConfig|captureWarnings|disable)"
    r"|(asyncio|multiprocessing)\.set_\w+|uvloop\.install|socket\.setdefaulttimeout|locale\.setlocale|random\.seed"
    r"|resource\.setrlimit"
)
_CHANGES_A_LOGGER = ("addFilter", "addHandler", "setLevel")


def changes_in(source: str) -> set[str]:
    nodes = list(ast.walk(ast.parse(source)))
    foreign = {name: path for name, path in _imports(nodes) if not path.startswith("streamfw")}

    def path_of(node: ast.expr) -> str:
        """Return the dotted path of something that belongs to another package, and otherwise nothing."""
        match node:
            case ast.Name(name):
                return foreign.get(name, "")
            case ast.Attribute(owner, name) if path := path_of(owner):
                return f"{path}.{name}"
            case ast.Subscript(owner) | ast.Call(ast.Name("vars"), [owner]):
                return path_of(owner)
            case ast.Call(ast.Name("cast"), [_, owner]):
                return path_of(owner)
        return ""

    found = set()
    for node in nodes:
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                found.add(path_of(node))
            case ast.Call(ast.Name("setattr" | "delattr"), [owner, *_]):
                found.add(path_of(owner))
            case ast.Call(ast.Attribute(_, method)) if method in _CHANGES_A_LOGGER:
                found.add(method)
            case ast.Call(function) if _CHANGES_THE_PROCESS.fullmatch(path_of(function)):
                found.add(path_of(function))
            case ast.Call(ast.Attribute(owner, method)) if _CHANGES_ITS_OWNER.fullmatch(method):
                if "." in path_of(owner):  # not a module's function, such as `os.remove`
                    found.add(path_of(owner))
    return found - {"", "django.db.connections"}  # Django keeps those for each thread


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield each imported name with its dotted path."""
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                yield (alias.asname, alias.name) if alias.asname else (package, package)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)


@pytest.mark.slow
def test_the_source_has_only_the_changes_on_the_page() -> None:
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("streamfw*/**/*.py")]
    found = {file: changes_in((ROOT / file).read_text()) for file in files if not OWNS_THE_PROCESS.search(file)}
    known = {file: set(changes.split()) for file, (changes, _) in KNOWN.items()}
    assert {file: changes for file, changes in found.items() if changes} == known, "change only objects of our own"
    page = (ROOT / "docs/project/stability.md").read_text()
    assert [words for _, words in KNOWN.values() if words not in page] == []


@pytest.mark.parametrize(
    ("source", "change"),
    [
        ("import asyncio as a\ndef late(): a.Task.cancel = None", "asyncio.Task.cancel"),
        ("from json import JSONEncoder\nsetattr(JSONEncoder, 'default', str)", "json.JSONEncoder"),
        ("import os.path\nos.environ['TZ'] = 'UTC'", "os.environ"),
        ("import sys\nsys.path_hooks.append(print)", "sys.path_hooks"),
        ("from warnings import simplefilter\nsimplefilter('ignore')", "warnings.simplefilter"),
    ],
)
def test_a_change_is_found(source: str, change: str) -> None:
    assert changes_in(source) == {change}
