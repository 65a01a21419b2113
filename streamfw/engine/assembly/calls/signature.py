"""Compiles a handler's signature into one call, at build, so that no message pays for reading it.

The result is a generated function that takes a message, and calls the handler with its arguments. `parameter_reader`
decides where each argument comes from. `provider_arguments` does the same for the providers, which are the functions in
``Depends(..)``. `choose_body_decoding` chooses the decoder, and `call_generator` generates the function.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from streamfw.codec import Codec
from streamfw.codec.type_hints import split_markers, union_members
from streamfw.component import Component
from streamfw.engine.assembly.compiled import Compiled
from streamfw.engine.assembly.parameters.parameter_reader import ParameterReader
from streamfw.engine.assembly.parameters.provider_arguments import CompiledProviders, read_providers
from streamfw.engine.assembly.parameters.providers import dependency_in
from streamfw.outcome import Outcome
from streamfw.util.functions import RunLocation, function_of
from streamfw.util.signatures import hints_of, undefined_name_in

from .body_decoding import SourceDecoderLookup, choose_body_decoding
from .call_generator import generate_call

__all__ = ["compile_call", "return_types"]


def compile_call(
    handler: Callable[..., Any],
    codec: Codec,
    where: str,
    *,
    batch: bool = False,
    place: RunLocation = "loop",
    decoder: SourceDecoderLookup = lambda annotation: None,
    components: Sequence[Component] = (),
    attempts: int | None = None,
    periodic: bool = False,
    answers: bool = False,
    transactional: bool = False,
    dependencies: Sequence[object] = (),
    placeholders: Sequence[str] = (),
) -> Compiled:
    """Compile `handler` into a call. Raises an `ExceptionGroup` with one `BuildError` per mistake in the signature.

    - `place`: where the handler runs. Outside the event loop, `Compiled.call_instead` must be called afterwards.
    - `decoder`: returns the source's own decoder for an annotation, or None to use the codec.
    - `components`: those of the app. They may fill parameters.
    - `attempts`: the subscriber's limit of attempts. A `LastAttempt` parameter is True when a message has reached it.
    - `periodic`: the handler is periodic work, so a parameter with ``Depends`` is never taken for the body.
    - `answers`: messages may ask for a reply, so a handler that returns nothing replies with null.

    `dependencies` are the providers whose values no parameter takes. `placeholders` are the names in the subscriber's
    template, which parameters may take. `where` names the handler in errors.
    """
    new_reader = partial(
        ParameterReader,
        handler,
        where,
        batch=batch,
        place=place,
        transactional=transactional,
        attempts=attempts,
        components=components,
        placeholders=placeholders,
    )
    reader = new_reader()  # reads all parameters except those with `Depends`
    providers = CompiledProviders()
    if reader.depends_parameters or dependencies:
        # If the only candidate for the body has `Depends`, an old program may mean it as the body; see
        # `_depends_as_body`.
        may_be_body = not periodic and reader.body is None and len(reader.depends_parameters) == 1 and not dependencies
        providers = read_providers(reader, dependencies)
        # Try that reading with a fresh reader. Use it if the body can be decoded into the parameter's type.
        if may_be_body and (plain_reader := _depends_as_body(new_reader(), reader)) is not None:
            choose_body_decoding(plain_reader, codec, decoder)
            if not plain_reader.errors:
                reader = plain_reader
                providers = CompiledProviders()
    for mistake in providers.context_mistakes:
        reader.add_error(mistake)
    reader.check_single_body()
    body = choose_body_decoding(reader, codec, decoder)
    if reader.errors:
        raise ExceptionGroup(f"{where} cannot be called", reader.errors)
    returns_value = any(part is not type(None) for part in return_types(handler))
    replies_null = answers and not batch and not returns_value
    return Compiled(
        call=generate_call(reader, body, by_keyword=providers.call is not None, sends_replies=replies_null),
        names=reader.names,
        body=body.body_type,
        decode=body.decode if batch else None,
        states=reader.states,
        publishers=reader.publishers,
        uses_unit=reader.uses_unit,
        units=reader.units,
        pools=reader.pools,
        blocking=reader.blocking,
        fields=reader.fields,
        arguments=reader.arguments,
        raw_body=reader.body[0] if body.in_child and reader.body is not None else None,
        returns_value=returns_value,
        components=reader.injected.components(),
        provided=providers.call,
        template_values=reader.template_values,
        warnings=reader.warnings,
    )


def _depends_as_body(reader: ParameterReader, provider_reader: ParameterReader) -> ParameterReader | None:
    """Decide whether the handler's only parameter with ``Depends`` takes the body instead of its provider's value.

    If so, give it the body in `reader` and return `reader`. Otherwise return None.

    Releases that did not know ``Depends`` passed the body to such a parameter, and their programs must keep working. So
    the parameter still takes the body if its provider cannot be called, does not read the message, or is just the
    parameter's own class. `provider_reader` is a second reader of the same handler, which has also read the provider's
    parameters.
    """
    parameter, hint = reader.depends_parameters[0]
    # `Depends()` or `Depends(its own class)`.
    is_own_class = dependency_in(hint, parameter.default).dependency in (None, split_markers(hint)[0])
    reads_message = provider_reader.body is not None or provider_reader.takes_message
    provider_fits = reads_message and not provider_reader.errors and not is_own_class
    if hint is inspect.Parameter.empty or provider_fits:
        return None
    reader.give_body_to(parameter.name, hint)
    reason = provider_reader.errors[0] if provider_reader.errors else "no other parameter of the handler takes the body"
    reader.warn(f"parameter {parameter.name!r} takes the body, and its provider is not called: {reason}")
    return reader


def return_types(handler: Callable[..., Any]) -> tuple[Any, ...]:
    """Return the types in a handler's return annotation, except outcomes. A missing annotation counts as `Any`."""
    try:
        returns = hints_of(function_of(handler)).get("return", Any)
    except Exception:  # The reader of the parameters reports annotations that cannot be evaluated.
        return (Any,)
    if undefined_name_in(returns, function_of(handler)):
        return (Any,)
    return tuple(part for part in union_members(returns) if not (isinstance(part, type) and issubclass(part, Outcome)))
