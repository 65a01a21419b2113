"""Where `hints_of` looks up the names in an annotation that is text."""

import typing
from types import FunctionType

from streamfw.util.signatures import hints_of


class Order: ...


class Other: ...


def new_function(annotation, **names):
    """Return a function with this annotation, in a module that has only these names."""
    function = FunctionType((lambda order: None).__code__, names)
    function.__annotations__ = {"order": annotation, "return": "None"}
    return function


def test_a_name_is_looked_up_anew_each_time():
    function = new_function("Order", Order=Order)
    assert hints_of(function)["order"] is Order
    function.__globals__["Order"] = Other
    assert hints_of(function)["order"] is Other


def test_a_wrapper_has_the_names_of_the_function_that_it_wraps():
    wrapper = new_function("Order", Order=Other)
    wrapper.__wrapped__ = new_function("Order", Order=Order)
    assert hints_of(wrapper)["order"] is Order


def test_a_type_parameter_hides_a_class_of_the_module():
    function = new_function("T", T=Order)
    function.__type_params__ = (typing.TypeVar("T"),)
    assert hints_of(function)["order"] is function.__type_params__[0]


def test_a_function_without_type_checks_has_no_hints():
    assert hints_of(typing.no_type_check(new_function(Order))) == {}
