"""An extension of Griffe that completes the signatures on the site."""

from collections.abc import Iterator

import griffe


def definitions(parent: griffe.Object) -> Iterator[griffe.Object]:
    for member in list(parent.members.values()):
        if isinstance(member, griffe.Object):
            yield member
            yield from definitions(member)


def is_struct(kind: griffe.Class) -> bool:
    return any(str(base) == "msgspec.Struct" for ancestor in [kind, *kind.mro()] for base in ancestor.bases)


def constructor_of(struct: griffe.Class) -> griffe.Function:
    """Return the `__init__` that msgspec generates. Griffe does that only for dataclasses."""
    positional = {}
    by_keyword = {}
    for ancestor in [*reversed(struct.mro()), struct]:
        for name, field in ancestor.members.items():
            if not isinstance(field, griffe.Attribute) or not is_field(field):
                continue
            parameter = griffe.Parameter(name, annotation=field.annotation, default=field.value)
            if ancestor.keywords.get("kw_only") == "True":
                parameter.kind = griffe.ParameterKind.keyword_only
                by_keyword[name] = parameter
            else:
                parameter.kind = griffe.ParameterKind.positional_or_keyword
                positional[name] = parameter
    own = griffe.Parameter("self", kind=griffe.ParameterKind.positional_or_keyword)
    return griffe.Function("__init__", parameters=griffe.Parameters(own, *positional.values(), *by_keyword.values()))


def is_field(attribute: griffe.Attribute) -> bool:
    return "instance-attribute" in attribute.labels and attribute.annotation is not None and not attribute.is_private


def with_choices(annotation: str | griffe.Expr | None, modules: griffe.ModulesCollection) -> str | griffe.Expr | None:
    """Return an annotation with each `Literal` in place of its alias."""
    if isinstance(annotation, griffe.ExprBinOp):
        annotation.left = with_choices(annotation.left, modules) or annotation.left
    elif isinstance(annotation, griffe.ExprName):
        try:
            target = modules[annotation.canonical_path]
            if target.is_attribute and str(target.value).startswith("Literal["):
                choices: griffe.Expr = target.value
                return choices
        except KeyError, griffe.AliasResolutionError:  # a name of another package
            pass
    return annotation


class Signatures(griffe.Extension):
    """Shows the fields of structs with their types and defaults, and the choices of parameters."""

    def on_package(self, *, pkg: griffe.Module, **kwargs: object) -> None:
        for found in definitions(pkg):
            if isinstance(found, griffe.Class) and is_struct(found):
                found.set_member("__init__", constructor_of(found))
            elif isinstance(found, griffe.Function):
                for parameter in found.parameters:
                    parameter.annotation = with_choices(parameter.annotation, pkg.modules_collection)
