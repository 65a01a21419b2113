"""The private name of pydantic that the codecs use. It does not import pydantic."""

from typing import Final

from streamfw.errors.private_parts import PrivateParts

PYDANTIC_VALIDATORS: Final = PrivateParts(
    "pydantic",
    "2.14.4",
    "a model cannot read a field that it publishes under another name",
    {"pydantic_core:SchemaValidator": "_use_prebuilt"},  # since pydantic 2.13
)
