"""The private name of pydantic that the codecs use. It does not import pydantic."""

from typing import Final

from streamfw.errors.private_parts import PrivateParts

PYDANTIC_VALIDATORS: Final = PrivateParts(
    "pydantic",
    "2.14.4",
    "a field that is published under another name than its model reads makes its message a dead letter",
    {"pydantic_core:SchemaValidator": "_use_prebuilt"},  # since pydantic 2.13
)
