"""Tables of the options that functions take as ``**options``, with their types and defaults from the source."""

import annotationlib
import builtins
import html
import importlib.util
import inspect
import re
import sys
from typing import Literal, get_origin

import msgspec

from streamfw import Outgoing, subscriber
from streamfw.vocabulary.declaration import Declaration, SubscriberOptions
from streamfw.vocabulary.publish_options import PublishOptions

TABLE = re.compile(r"^<!-- options: (?P<name>\w+) -->\n.*?^<!-- /options -->", re.M | re.S)
# For each table: the options, a struct that has their defaults, and the object whose docstring explains them.
SOURCES = {
    "SubscriberOptions": (SubscriberOptions, Declaration(handler=print, source=""), subscriber),
    "PublishOptions": (PublishOptions, Outgoing(name="", body=b"", message_id=""), PublishOptions),
}
# The structs have a placeholder or a converted value for these.
SHOWN_DEFAULTS = {"dead_letter": '"<name>.dead"', "message_id": "None", "headers": "None", "backoff": "Backoff()"}
EXPLAINED_NAMES = re.compile(r"(?:^|(?<=\. ))(`\w+`(?:, `\w+`)*): ")


def type_of(options: type, name: str) -> str:
    """Return an option's annotation as the source has it, with the choices of a `Literal` in place of its alias."""

    def spelled_out(word: re.Match[str]) -> str:
        value = getattr(sys.modules[options.__module__], word[0], None)
        if get_origin(value) is Literal:
            return repr(value).removeprefix("typing.").replace("'", '"')
        return word[0]

    return re.sub(r"\w+", spelled_out, annotationlib.get_annotations(options, format=annotationlib.Format.STRING)[name])


def default_of(struct: msgspec.Struct, name: str) -> str:
    if name in SHOWN_DEFAULTS:
        return SHOWN_DEFAULTS[name]
    value = getattr(struct, name, None)
    if inspect.isclass(value):
        return value.__name__
    return repr(value).replace("'", '"')


def meanings_in(docstring: str) -> dict[str, str]:
    """Return what the list in a docstring says of each name. An item may explain several names."""
    meanings: dict[str, str] = {}
    for item in re.findall(r"^- (.*(?:\n  .*)*)", docstring, re.M):
        _, *parts = EXPLAINED_NAMES.split(" ".join(item.split()))
        for names, text in zip(parts[::2], parts[1::2], strict=True):
            meanings |= dict.fromkeys(re.findall(r"\w+", names), text.strip())
    return meanings


def plain_table(found: re.Match[str]) -> str:
    """Return the table as the repository has it, between its markers."""
    options, struct, _ = SOURCES[found["name"]]
    lines = [f"<!-- options: {found['name']} -->", "", "| option | type | default |", "|---|---|---|"]
    for name in options.__annotations__:
        annotation = type_of(options, name).replace("|", r"\|")
        lines.append(f"| `{name}` | `{annotation}` | `{default_of(struct, name)}` |")
    return "\n".join([*lines, "", "<!-- /options -->"])


def site_table(found: re.Match[str]) -> str:
    """Return the table with meanings and linked types, after the anchor to which signatures link."""
    options, struct, explained = SOURCES[found["name"]]
    meanings = meanings_in(inspect.getdoc(explained) or "")
    if missing := options.__annotations__.keys() - meanings.keys():
        raise ValueError(f"the docstring of {explained} must list the options {sorted(missing)}")

    def linked(word: re.Match[str]) -> str:
        if hasattr(builtins, word[0]) or word[0] == "Literal":
            return word[0]
        return f'<autoref identifier="{path_of(word[0], options.__module__)}" optional>{word[0]}</autoref>'

    lines = [f"[](){{#{options.__module__}.{options.__name__}}}", ""]
    lines += ["| option | type | default | meaning |", "|---|---|---|---|"]
    for name in options.__annotations__:
        annotation = html.escape(type_of(options, name)).replace("|", "&#124;").replace("[", "&#91;")
        annotation = re.sub(r"\b[A-Z]\w+", linked, annotation)
        lines.append(f"| `{name}` | <code>{annotation}</code> | `{default_of(struct, name)}` | {meanings[name]} |")
    return "\n".join(lines)


def path_of(name: str, module: str) -> str:
    """Return the dotted path of a name that `module` imports or defines."""
    importing = rf"^from (\S+) import (?:\([^)]*|.*)\b{name}\b"
    if imported := re.search(importing, inspect.getsource(sys.modules[module]), re.M):
        module = importlib.util.resolve_name(imported[1], sys.modules[module].__package__)
    return f"{module}.{name}"
