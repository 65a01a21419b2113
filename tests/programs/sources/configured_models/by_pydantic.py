"""Prints each body as its model decodes it."""

from models import MODELS_AND_BODIES

for model, body in MODELS_AND_BODIES:
    print(repr(model.model_validate_json(body)))
