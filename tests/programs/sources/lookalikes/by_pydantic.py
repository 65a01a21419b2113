"""Prints each body as pydantic decodes it."""

from pets import ANNOTATIONS_AND_BODIES
from pydantic import TypeAdapter

for annotation, body in ANNOTATIONS_AND_BODIES:
    print(repr(TypeAdapter(annotation).validate_json(body)))
