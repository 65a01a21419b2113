"""What users read has the field's terms, and none of the words that only the authors of the source understand."""

import re
from collections.abc import Iterator

import pytest
import typer

from streamfw.cli.commands import make_program

from .test_suggested_names import ROOT, sentences

pytestmark = pytest.mark.slow

PRIVATE_WORDS = {
    r"(?<!dead )(?<![\w-])letters?(?![\w-])": "dead letter, or message",
    r"\b(give|gives|given|giving|gave)( \w+){0,2} back\b": "released, or returned to the queue",
    r"\(none yet\)": "(no group)",
    r"… waits?\)": "a column of its own",
    r"\bstands? for it\b": "replaces it",
    r"\b(what|that) is out\b(?! of)": "the fetched messages",
    r"\b(lanes?|pumps?|bury|buries|buried)\b": "key, subscriber, or dead letter",
    r"\ba suspect\b": "a possible poison message",
    r"\banew\b": "again",
}
ALPHABET = re.compile(r"letters(, digits| \(not)")  # in the rules for names
STATES = {"keeps lane", "frees lane", "releasing lanes"}  # values of the runtime, which nothing prints
LUA = re.compile(r"call\(|^local ", re.MULTILINE)  # the scripts for Redis
# The texts in a template are outside of its code and tags, in some attributes, or arguments of `counted`.
TEMPLATE_CODE = re.compile(r"\{\{.*?\}\}|\{%.*?%\}|\{#.*?#\}", re.DOTALL)
LABEL = re.compile(r'(?:label|title|placeholder)="([^"]*)"')


def texts_of_template(source: str) -> Iterator[str]:
    for code in TEMPLATE_CODE.findall(source):
        yield from re.findall(r'counted\("([^"]*)"', code)
        yield from (text for text in re.findall(r'"([^"]*)"', code) if " " in text)
    markup = TEMPLATE_CODE.sub("…", source)
    yield from LABEL.findall(markup)
    yield from re.split(r"<[^>]*>", markup)


def help_texts(command) -> Iterator[str]:
    yield command.help or ""
    for parameter in command.params:
        yield getattr(parameter, "help", None) or ""
    if hasattr(command, "list_commands"):
        context = typer.Context(command)
        for name in command.list_commands(context):
            yield from help_texts(command.get_command(context, name))


def user_texts() -> Iterator[tuple[str, str]]:
    for place, text in sentences():
        if text not in STATES and not LUA.search(text):
            yield place, text
    for path in ROOT.glob("streamfw*/**/*.html"):
        for text in texts_of_template(path.read_text()):
            yield path.name, text
    for text in help_texts(typer.main.get_command(make_program())):
        yield "--help", text


def test_the_output_has_no_private_words():
    found = []
    for place, text in user_texts():
        text = ALPHABET.sub("", " ".join(text.split()))
        for pattern, better in PRIVATE_WORDS.items():
            if match := re.search(pattern, text, re.IGNORECASE):
                found.append(f"{place}: {match[0]!r} in {text[:100]!r}. Write: {better}")
    assert found == []
