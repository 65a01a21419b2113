"""Bodies with pydantic: models, types such as `AwareDatetime`, and constraints such as ``Field(gt=0)``.

msgspec is faster, so it handles everything that it can. `find` looks through an annotation for parts that only pydantic
understands. pydantic is imported only if there are any.
"""

from __future__ import annotations

import dataclasses
import sys
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, get_args, get_origin

import msgspec

from streamfw.util.lazy_text import text_of

from .frozen_time import decode_date, is_date_class
from .type_hints import unmarked

if typing.TYPE_CHECKING:
    from pydantic import TypeAdapter
    from pydantic.fields import FieldInfo
    from pydantic_core import CoreConfig, CoreSchema

__all__ = [
    "Found",
    "adapter",
    "classes_for_msgspec",
    "complaint",
    "config_of",
    "dump_json",
    "dump_python",
    "fields_of",
    "find",
    "has_fields",
    "is_mark",
    "json_decoder",
    "lenient_validator",
    "models_in",
    "plain",
    "refuse_secrets",
    "takes_any_input",
    "validate_part",
]

_PACKAGES: Final = ("pydantic", "annotated_types")
_MASK: Final = "**********"  # pydantic writes this for a secret


class Found(NamedTuple):
    """The parts of an annotation, at any depth, by the library that understands them.

    - `types`: classes that pydantic validates. `marks`: metadata outside of such classes that pydantic enforces.
    - `ours`: Structs and `msgspec.Meta`, which only msgspec understands.
    """

    types: set[Any]
    marks: list[Any]
    ours: list[Any]


def find(annotation: Any) -> Found | None:
    """Look through an annotation. None: msgspec understands all of it."""
    if not any(package in sys.modules for package in _PACKAGES):
        return None  # an annotation with pydantic has imported it
    found = Found(set(), [], [])
    for part in _parts(annotation):
        if isinstance(part, msgspec.Meta) or _is_struct(part):
            found.ours.append(part)
        elif isinstance(part, type) and _has_schema(part):
            found.types.add(part)
        elif is_mark(part):
            found.marks.append(part)
    return found if found.types or found.marks else None


def classes_for_msgspec(annotation: object) -> list[type]:
    """Return the classes in an annotation, at any depth, that pydantic does not validate."""
    if (found := find(annotation)) is not None and not found.ours:
        return []
    return [part for part in _parts(annotation) if isinstance(part, type) and not _has_schema(part)]


def models_in(annotation: object) -> list[Any]:
    """Return the models and dataclasses in an annotation that have `fields_of`, also those in their own fields."""
    models: list[Any] = []
    ahead = [annotation]
    while ahead:
        for part in _parts(ahead.pop()):
            if isinstance(part, type) and part not in models and (fields := fields_of(part)):
                models.append(part)
                ahead += [field.annotation for field in fields.values()]
    return models


def fields_of(kind: type) -> Mapping[str, FieldInfo]:
    """Return the fields of a class of pydantic, or those of a standard dataclass that have a serialization alias."""
    if (own := getattr(kind, "__pydantic_fields__", None)) is not None:
        return typing.cast("Mapping[str, FieldInfo]", own)
    if not dataclasses.is_dataclass(kind) or "pydantic" not in sys.modules or not _fields(kind):
        return {}
    from pydantic.fields import FieldInfo

    hints = typing.get_type_hints(kind, include_extras=True)
    return {
        field.name: FieldInfo.from_annotated_attribute(hints[field.name], field)
        for field in dataclasses.fields(kind)
        if any(isinstance(mark, FieldInfo) and mark.serialization_alias for mark in unmarked(hints[field.name])[1])
    }


def config_of(model: type) -> Mapping[str, object]:
    """Return the configuration of a model or dataclass of pydantic."""
    return getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})


def takes_any_input(model: Any) -> bool:
    """Return whether a model may fill its fields from other names: it is a root model, or has an early validator."""
    validators = model.__pydantic_decorators__.model_validators.values()
    has_early_validator = any(validator.info.mode != "after" for validator in validators)
    return has_early_validator or getattr(model, "__pydantic_root_model__", False)


def is_mark(part: Any) -> bool:
    """Return whether pydantic enforces this metadata of an `Annotated`: ``Field(gt=0)``, ``annotated_types.Gt(0)``."""
    return not isinstance(part, type) and (_has_schema(part) or _from_pydantic(type(part)))


def _parts(annotation: Any) -> Iterator[Any]:
    """Return the classes in an annotation and the metadata of every `Annotated`, including the fields of its
    classes."""
    ahead = [annotation]
    seen = set[int]()
    while ahead:
        part = ahead.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))
        if get_origin(part) is typing.Annotated:
            yield from part.__metadata__
            ahead.append(part.__origin__)
        elif get_origin(part) is typing.Literal:
            continue
        elif hasattr(part, "__value__"):  # type Name = ...
            ahead.append(part.__value__)
        elif arguments := get_args(part):
            ahead += [get_origin(part), *arguments]
        elif isinstance(part, type):
            yield part
            ahead += _fields(part)


def _fields(kind: type) -> Sequence[Any]:
    """Return the annotations of a class that msgspec handles. pydantic handles its own classes."""
    if _has_schema(kind) or not (
        _is_struct(kind) or dataclasses.is_dataclass(kind) or typing.is_typeddict(kind) or hasattr(kind, "_fields")
    ):
        return ()
    try:
        return list(typing.get_type_hints(kind, include_extras=True).values())
    except Exception:  # the decoder reports wrong annotations
        return ()


def _is_struct(part: Any) -> bool:
    return isinstance(part, type) and issubclass(part, msgspec.Struct)


def _has_schema(part: Any) -> bool:
    return hasattr(part, "__get_pydantic_core_schema__") or hasattr(part, "__pydantic_validator__")


def _from_pydantic(kind: type) -> bool:
    return any(base.__module__.partition(".")[0] in _PACKAGES for base in kind.__mro__)


# ---------------------------------------------------------------------------------------------------------- decoding


def adapter(annotation: Any) -> TypeAdapter[Any]:
    """Return pydantic's validator and serializer for an annotation. Raises `TypeError` if there is none."""
    try:
        from pydantic import TypeAdapter
    except ImportError:
        raise TypeError("its constraints need pydantic: pip install pydantic") from None
    try:
        return TypeAdapter(annotation)
    except Exception as error:  # PydanticSchemaGenerationError, PydanticUndefinedAnnotation, ..
        raise TypeError(str(error).partition("\n")[0]) from error


def _naming_undefined(theirs: TypeAdapter[Any], validate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Let the error name a type that a model lacks. The build cannot refuse it, because it may be defined later."""
    if theirs.pydantic_complete:
        return validate
    from pydantic import PydanticUndefinedAnnotation, PydanticUserError

    def validate_if_defined(value: object) -> object:
        try:
            return validate(value)
        except PydanticUserError:
            try:
                theirs.rebuild()
            except PydanticUndefinedAnnotation as error:
                raise TypeError(f"name {error.name!r} is not defined: import it outside `if TYPE_CHECKING:`") from None
            raise

    return validate_if_defined


def lenient_validator(annotation: Any) -> Callable[[Any], Any]:
    """Return pydantic's validator of builtins. Raises `TypeError` if there is none.

    Bodies and rows have fewer types than Python, so a strict model could not have a UUID.
    """
    theirs = adapter(annotation)
    return _naming_undefined(theirs, partial(theirs.validate_python, strict=False))


def json_decoder(annotation: Any) -> Callable[[bytes], Any]:
    """Return pydantic's decoder of JSON. Raises `TypeError` if there is none.

    Its cache of short strings takes only the keys of objects, unless a model sets ``cache_strings``. Values such as ids
    would keep replacing each other there, which costs more than creating them.
    """
    theirs = adapter(annotation)
    from pydantic_core import SchemaValidator

    is_plain = type(theirs.validator) is SchemaValidator  # no plugin watches it, and the model is complete
    if not is_plain or any("cache_strings" in config_of(model) for model in models_in(annotation)):
        return _naming_undefined(theirs, theirs.validate_json)
    is_of_model = theirs.validator is getattr(annotation, "__pydantic_validator__", None)
    config = _core_config(annotation, theirs.core_schema) if is_of_model else {}
    if config is None:
        return theirs.validate_json
    return SchemaValidator(theirs.core_schema, {**config, "cache_strings": "keys"}).validate_json


def _core_config(model: type, schema: CoreSchema) -> CoreConfig | None:
    """Return the configuration of a model's validator, or None if a second validator could behave differently.

    pydantic reuses the first validator inside the second. If the model is recursive or has changed its schema, the
    functions around it would then run twice. A model with such a function is built again instead, from inner models
    that may have changed since.
    """
    part: Any = schema
    if part["type"] == "definitions":
        part = part["schema"]
    config: CoreConfig | None = part.get("config") if part.get("cls") is model else None
    return config


def validate_part(found: Found) -> Callable[[type, Any], Any]:
    """Return a hook for msgspec's decoders. pydantic validates its own parts of the annotation.

    Raises `TypeError` for constraints that neither library would enforce.
    """
    if found.marks:
        raise TypeError(
            f"{found.marks[0]!r} is pydantic's, and {_name(found.ours[0])} is msgspec's, which would not enforce it: "
            "write msgspec.Meta(..), or make it a dataclass or a pydantic model"
        )
    validators = {kind: lenient_validator(kind) for kind in found.types}

    def validate(kind: type, value: Any) -> Any:
        if kind not in validators:
            if is_date_class(kind):
                return decode_date(kind, value)
            raise TypeError(f"nothing becomes {_name(kind)}")
        return validators[kind](value)

    return validate


def complaint(error: Exception) -> str:
    """Describe a decoding error. From pydantic only the location and the message are used, because the value may be
    secret."""
    if not type(error).__module__.startswith("pydantic") or not hasattr(error, "errors"):
        return str(error)
    told = typing.cast("Any", error).errors(include_url=False, include_input=False, include_context=False)
    return "; ".join(f"{one['msg']} - at `{'.'.join(map(str, ('$', *one['loc'])))}`" for one in told)


# ---------------------------------------------------------------------------------------------------------- encoding


def dump_json(kind: type) -> Callable[[Any], bytes]:
    """Return a function that encodes values of this class as JSON, by alias. It raises `ValueError` with the field's
    name for values without JSON: bytes that are not UTF-8, and secrets, which pydantic would write as asterisks."""
    theirs = adapter(kind)
    mask = f'"{_MASK}"'.encode()

    def dump(value: Any) -> bytes:
        try:
            body = theirs.dump_json(value, by_alias=True)
        except ValueError as error:
            # Lazy texts are looked for only after a failure, so that other values pay nothing for them.
            builtins = theirs.dump_python(value, by_alias=True, warnings=False)
            if (broken := _where_broken(builtins)) is not None or "__proxy__" not in str(error):
                raise ValueError(broken or str(error)) from error
            body = theirs.serializer.to_json(value, by_alias=True, fallback=text_of, warnings=False)
        if mask in body:
            refuse_secrets(theirs.dump_python(value, by_alias=True, warnings=False))
        return body

    return dump


def dump_python(kind: type) -> Callable[[Any], Any]:
    """Return a function that converts values of this class to builtins for MessagePack, by alias. Bytes stay bytes."""
    theirs = adapter(kind)
    return lambda value: theirs.dump_python(value, by_alias=True)


def has_fields(kind: type) -> bool:
    """Return whether it is a class of pydantic with fields: a model or a dataclass."""
    return hasattr(kind, "__pydantic_validator__")


def plain(value: Any) -> Any:
    """Return a single value of a pydantic type as in JSON, such as text for an `AnyUrl`. Raises `ValueError` for a
    secret, and `TypeError` for other types."""
    if not _has_schema(type(value)):
        raise TypeError(f"a {type(value).__name__} has no encoding")
    refuse_secrets(value)
    from pydantic_core import to_jsonable_python

    return to_jsonable_python(value)


def refuse_secrets(value: Any) -> None:
    """Raise `ValueError` for the first secret in `value`."""
    for place, part in _leaves(value):
        if hasattr(part, "get_secret_value"):
            raise ValueError(
                f"{place or 'it'} is a {type(part).__name__}, which would be published as asterisks: "
                "give its field a @field_serializer that returns get_secret_value(), or leave it out"
            )


def _where_broken(value: Any) -> str | None:
    for place, part in _leaves(value):
        if isinstance(part, bytes):
            try:
                part.decode()
            except UnicodeDecodeError as error:
                return f"{place or 'it'} holds bytes that are not UTF-8, which JSON cannot carry ({error.reason})"
    return None


def _leaves(value: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every simple value in pydantic's output, with its path: ``lines[2].photo``."""
    if isinstance(value, Mapping):
        for name, part in value.items():
            yield from _leaves(part, f"{place}.{name}" if place else str(name))
    elif isinstance(value, list | tuple | set | frozenset):
        for number, part in enumerate(value):
            yield from _leaves(part, f"{place}[{number}]")
    else:
        yield place, value


def _name(kind: Any) -> str:
    return getattr(kind, "__qualname__", None) or repr(kind)
