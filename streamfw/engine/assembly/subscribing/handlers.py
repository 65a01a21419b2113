"""Compiles the handlers of an app, and checks that the app can supply what their parameters ask for."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import JsonCodec, encoding_mistake
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.calls.body_decoding import DecoderOfSource
from streamfw.engine.assembly.calls.signature import compile_call, returned
from streamfw.engine.assembly.calls.switching import TypeReader, type_reader
from streamfw.engine.assembly.calls.wrappers import publishing
from streamfw.engine.assembly.checks.declaration_checks import codec_mistake
from streamfw.engine.assembly.compiled import Compiled
from streamfw.engine.assembly.findings import Findings
from streamfw.engine.assembly.placement import actual_place, placement_mistakes, run_elsewhere
from streamfw.engine.assembly.resources.publisher_use import PublisherUse
from streamfw.engine.assembly.resources.services import Services
from streamfw.engine.publishing.replies import answering, replying
from streamfw.errors import BuildError, NeedsTestApp
from streamfw.util.functions import location_of, place_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.lifespan import may_yield
from streamfw.vocabulary.middleware import Call
from streamfw.vocabulary.template import placeholders_in


class HandlerCompiler:
    """Makes the innermost call of each subscriber: the handler with its arguments, and the use of its result.

    The argument `database` is that of the handler's transaction, if it has one.
    """

    def __init__(self, services: Services, publishers: PublisherUse, findings: Findings) -> None:
        self._services = services
        self._publishers = publishers
        self._findings = findings

    def compile(self, d: Declaration, database: str | None, decoder: DecoderOfSource) -> Compiled | None:
        """Compile a handler and report its mistakes. Return None if its signature cannot be used."""
        compiled = self._compile_signature(d, database is not None, decoder)
        if compiled is None:
            return None
        for text in compiled.warnings:
            self._findings.warn(f"{d.where} ({location_of(d.handler)}): {text}")
        if compiled.uses_unit and is_broadcast(d.name):
            text = "it takes the delivery's transaction, but a broadcast has none: open a session in the handler"
            self._findings.wrong_subscriber(d, text)
        elif compiled.uses_unit and database is None:
            self._findings.wrong_subscriber(d, "it takes the delivery's transaction, which needs transactional=True")
        self._findings.wrong_subscriber(d, *self._services.pools.lend(d, database, compiled))
        self._findings.wrong_subscriber(d, *_state_mistakes(compiled, self._services.app.state_type))
        for parameter, (target, _) in compiled.publishers.items():
            publisher = self._publishers.for_handler(d, target, f"parameter {parameter!r}")
            blocks = parameter in compiled.blocking
            compiled.bind(parameter, self._publishers.blocking(publisher) if blocks else publisher)
        return compiled

    def check_signature(self, d: Declaration, database: str | None) -> None:
        """Only report the mistakes in a handler's parameters. This is for a subscriber that cannot be built anyway."""
        for one in d.per_handler():
            self.compile(one, database, lambda annotation: lambda body: body)

    def type_reader_of(self, d: Declaration, decoder: DecoderOfSource) -> TypeReader | None:
        """Return the function that reads a message's type. None: `d` is no switch, or a mistake was reported."""
        if d.switch is None:
            return None
        # A source of rows chooses its columns and operations for one type, so the other cases would miss theirs.
        if (isinstance(d.source, QueueTable) and d.source.payload is None) or decoder(dict) is not None:
            text = "rows have one type, and a switch needs bodies: use one @subscriber, or a QueueTable with payload="
            self._findings.wrong_subscriber(d, text)
            return None
        try:
            return type_reader(d.switch.by, d.codec or self._services.app.codec)
        except Exception as error:  # A custom codec may raise anything.
            text = f"by: the {d.switch.chosen_by} cannot be decoded alone, so give a Header or a function: {error}"
            self._findings.wrong_subscriber(d, text)
            return None

    def call_of(self, d: Declaration, compiled: Compiled, database: str | None) -> Call:
        """Return the call that runs the handler in the event loop, a thread or a process.

        The call also publishes the handler's result, or sends it as a reply.
        """
        services = self._services
        uses_orm = database is not None and services.transactions.orm_of(d, database) is not None
        run_elsewhere(services.offload, d, d.codec or services.app.codec, compiled, uses_orm)
        call = compiled.call
        if d.publishes is not None:
            self._check_published_result(d, compiled)
            call = publishing(call, self._publishers.for_handler(d, d.publishes, f"publishes={d.publishes!r}"))
        if d.letters_of is not None:  # The letter of a request still has the address for a reply.
            compiled.names["_answer"] = lambda message, running: running
        elif d.batch is None:
            patterns = services.brokers[d.broker].reply_patterns if d.replies_to is None else tuple(d.replies_to)
            answer = answering(services.paths[d.broker].reply, patterns, d.where)
            compiled.names["_answer"] = answer  # The generated call uses it if the handler returns nothing.
            if compiled.returns_value:
                call = replying(call, answer)
        return call

    def _compile_signature(self, d: Declaration, is_transactional: bool, decoder: DecoderOfSource) -> Compiled | None:
        app = self._services.app
        broker = self._services.brokers.get(d.broker)
        codec = d.codec or app.codec
        if codec_mistake(codec) is not None:  # The check of the options reports that mistake.
            codec = JsonCodec()
        self._findings.wrong_subscriber(d, *placement_mistakes(d, is_transactional, codec, app.settings))
        compile_for = partial(
            compile_call,
            d.handler,
            codec,
            d.where,
            batch=d.batch is not None,
            decoder=decoder,
            components=app.components,
            attempts=d.attempts,
            periodic=d.schedule is not None,
            transactional=is_transactional,
            dependencies=d.dependencies,
            placeholders=placeholders_in(d.template.name) if d.template else (),
            answers=d.replies_to is not None or (broker is not None and broker.capabilities.replies),
        )
        declared_place = place_of(d.handler, d.run_in)
        try:
            # A test may run a handler in a thread instead of a process. The handler is compiled for its declared place
            # first, so that the test still reports what a process would refuse.
            compiled = compile_for(place=declared_place)
            if actual_place(d) != declared_place:
                compiled = compile_for(place=actual_place(d))
        except ExceptionGroup as errors:
            for error in errors.exceptions:
                assert isinstance(error, BuildError)
                error.location = location_of(d.handler)
                self._findings.errors.append(error)
            return None
        return compiled

    def _check_published_result(self, d: Declaration, compiled: Compiled) -> None:
        if (mistake := encoding_mistake(self._services.app.codec, returned(d.handler))) is not None:
            self._findings.wrong_subscriber(
                d, f"publishes={d.publishes!r}: what the handler returns cannot be published: {mistake}"
            )
        if not compiled.returns_value:
            self._findings.warn(
                f"{d.where} ({location_of(d.handler)}) has publishes={d.publishes!r}, but by its annotation it "
                "returns nothing to publish: return the payload and annotate its type, or remove publishes="
            )


def _state_mistakes(compiled: Compiled, state_type: Any) -> Iterator[str]:
    """Yield the parameters that take a value which the app's lifespan, by its annotation, does not yield."""
    if state_type is Any:
        return
    for parameter, kind in compiled.states.items():
        type_name = getattr(kind, "__name__", repr(kind))
        if parameter in compiled.pools and (state_type is None or not may_yield(state_type, kind)):
            yield NeedsTestApp(f"parameter {parameter!r}: memory has no pool: use TestApp(app, state={{Pool: a fake}})")
        elif state_type is None:
            yield f"parameter {parameter!r} takes {type_name} from the lifespan, and the app has none"
        elif not may_yield(state_type, kind):
            yield f"parameter {parameter!r} takes {type_name}, and the lifespan yields {state_type!r}"
