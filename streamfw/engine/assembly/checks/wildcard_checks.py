"""Reports a wildcard that the broker takes literally, so that the subscriber would silently miss its messages.

For example, ``@subscriber("orders.*")`` looks like a pattern, but most brokers read it as one name.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from streamfw.broker import Broker
from streamfw.contracts.source_facts import facts_of
from streamfw.contracts.subscription import is_routed
from streamfw.util.functions import location_of
from streamfw.util.wildcards import has_wildcard_word, looks_like_pattern
from streamfw.vocabulary.declaration import Declaration

# FastStream's ``{name}``. The braces of a regular expression hold digits or follow ``\N``, so they do not match.
_PLACEHOLDER: Final = re.compile(r"(?<!\\N)(?<!\\)\{[A-Za-z_]\w*\}")


class _LiteralRule(NamedTuple):
    """A pattern, subject or binding key with a wildcard that its server does not know.

    `remedy` is what to write instead. `unknown` are those of ``*``, ``#`` and ``>`` that the server takes literally.
    """

    rule: str
    remedy: str
    unknown: tuple[str, ...]

    @property
    def text(self) -> str:
        """The refusal or warning."""
        return f"a wildcard in {self.rule!r} only matches itself here: write {self.remedy}"

    @property
    def is_certain(self) -> bool:
        """Whether the wildcard cannot be meant literally. A ``+`` can."""
        return any(_PLACEHOLDER.search(word) or word in self.unknown for word in self.rule.split("."))


def wildcard_refusals(declaration: Declaration, broker: Broker) -> Iterator[str]:
    """Refuse each wildcard that `broker` would take literally, so that the subscriber would miss its messages.

    A `Routed` source gets its messages by its own rules, whatever its name is.
    """
    if _has_literal_name(declaration, broker) and has_wildcard_word(declaration.name):
        yield (
            f"{_describe_literal_name(declaration, broker)}. If messages were published to that very name, let them "
            "be handled before you rename it"
        )
    for literal in _literal_rules(declaration.source):
        if literal.is_certain:
            yield literal.text


def wildcard_warnings(declaration: Declaration, broker: Broker) -> Iterator[str]:
    """Warn of the other signs of a pattern, such as ``%`` or ``+``. A program may mean those literally."""
    texts = []
    is_refused = has_wildcard_word(declaration.name)
    has_other_sign = declaration.template is None and looks_like_pattern(declaration.name)
    if _has_literal_name(declaration, broker) and has_other_sign and not is_refused:
        texts.append(_describe_literal_name(declaration, broker))
    texts += [literal.text for literal in _literal_rules(declaration.source) if not literal.is_certain]
    for text in texts:
        yield f"{declaration.where} ({location_of(declaration.handler)}): {text}"


def _has_literal_name(declaration: Declaration, broker: Broker) -> bool:
    return broker.literal_names and declaration.schedule is None and not is_routed(declaration.source)


def _describe_literal_name(declaration: Declaration, broker: Broker) -> str:
    pattern = f", or subscribe to {broker.pattern_example}" if broker.pattern_example else ""
    return (
        f"the name is literal and no pattern, so it only gets messages that are published to exactly "
        f"{declaration.name!r}: put one @subscriber(..) above the handler for each queue{pattern}"
    )


def _literal_rules(source: object) -> Iterator[_LiteralRule]:
    """Yield each pattern, subject or binding key with a wildcard that its server does not know."""
    if not is_routed(source):
        return
    facts = facts_of(source)
    pattern = facts.pattern
    if isinstance(pattern, str) and _PLACEHOLDER.search(pattern):
        yield _LiteralRule(pattern, f"'{_PLACEHOLDER.sub('[^.]+', pattern)}'", unknown=())

    subject = facts.subject
    if isinstance(subject, str) and (intended := _with_server_wildcards(subject, multi_word=">")) != subject:
        yield _LiteralRule(subject, repr(intended), unknown=("#",))

    for binding in facts.bindings():
        intended = _with_server_wildcards(binding.key, multi_word="#")
        if binding.exchange.type == "topic" and intended != binding.key:
            yield _LiteralRule(binding.key, repr(intended), unknown=(">",))
        elif binding.exchange.type == "direct" and {"*", "#"}.intersection(intended.split(".")):
            yield _LiteralRule(binding.key, f'{intended!r} on an exchange of type "topic"', unknown=("*", "#", ">"))


def _with_server_wildcards(rule: str, multi_word: str) -> str:
    """Return a rule with its wildcards as the server spells them: ``*`` for one word, and `multi_word` for several."""
    wildcards = {"+": "*", "#": multi_word, ">": multi_word}  # the wildcards of MQTT, RabbitMQ and NATS
    return ".".join("*" if _PLACEHOLDER.search(word) else wildcards.get(word, word) for word in rule.split("."))
