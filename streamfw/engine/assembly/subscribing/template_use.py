"""The build's rules for a `Template`.

A template is built once, under its own text as the name. That subscriber is its *model*, and is never opened. Each
subscription shares the model's compiled handler and publishers, and gets its own layers and limiter.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import copy

from msgspec.structs import replace

from streamfw.broker import Subscription
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.assembly.findings import Findings
from streamfw.engine.assembly.resources.job_use import is_finished
from streamfw.engine.assembly.resources.services import Services
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.template import Template, filled, placeholders_in, template_mistakes, values_in


def with_templates(declared: Sequence[Declaration], findings: Findings) -> Iterator[Declaration]:
    """Yield the declarations, with `template` set where the source is one. Report and leave out wrong templates."""
    for d in declared:
        if any(isinstance(getattr(d.source, field, None), Template) for field in ("name", "table", "log")):
            text = f"{type(d.source).__name__} cannot have a Template: subscribe to the Template itself"
            findings.wrong_subscriber(d, text)
        elif not isinstance(d.source, Template):
            yield d
        elif mistakes := list(template_mistakes(d.source)):
            findings.wrong_subscriber(d, *mistakes)
        else:
            yield replace(d, source=d.source.name, template=d.source)


def with_values(d: Declaration, values: Mapping[str, str]) -> Declaration:
    """Return the declaration of one subscription of a template."""
    return replace(d, source=filled(d.name, values))


def models_for(built: Built, name: str) -> Iterator[BuiltSubscriber]:
    """Yield a copy of each model that could read a name, with the subscription that it would have."""
    for template in built.templates:
        if template.models and (values := values_in(name, template.template)):
            own, *_ = template.describe(values)
            yield replace(template.models[0], subscription=own.subscription)


def sample_of(model: Subscription) -> Subscription:
    """Return a model's subscription without braces in its names, so that its broker can check it."""
    sample = copy(model)
    for field in ("name", "group", "dead_letter", "_listed_at"):
        if (name := getattr(model, field)) is not None:
            setattr(sample, field, filled(name, {}))
    return sample


def model_mistakes(model: BuiltSubscriber, template: Template, services: Services) -> Iterator[str]:
    """Yield what does not go with a template."""
    d = model.declaration
    for name in (model.place_of(target)[1] for target in model.targets()):
        if placeholders_in(name):
            yield f"the placeholders of {name!r} would stay unfilled: call app.publish(f{name!r}, ..) in the handler"
    if d.letters_of is not None:
        return

    for option, text in (("group", d.group), ("dead_letter", d.dead_letter)):
        if placeholders_in(text or ""):
            yield f"{option}: it takes no placeholders: leave it out, and each subscription has its own"
    if (keeper := services.jobs.keeper) is not None:
        is_named = any(name == d.name or values_in(name, template) for name in keeper.sender.names)
        if is_named or is_finished(model.compiled.body):
            yield "the messages of a Template cannot be jobs: give the jobs one name, and publish them with key="
