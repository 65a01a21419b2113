"""Programs for the places where streamfw generates a handler's call, shares a decoder, or rebuilds an error."""

from datetime import datetime
from decimal import Decimal
from uuid import UUID

import pytest

ID = UUID("0195f3a2-7c1e-4b6d-9a58-2f1c0d3e4b5a")

pytestmark = pytest.mark.usefixtures("sqlite")


@pytest.mark.cases("slice", name="lookalikes")
@pytest.mark.parametrize("name", ["lookalikes", "configured_models"])
def test_each_handler_gets_what_pydantic_decodes(project, name):
    project.add(name)
    assert project.run("python", "by_handlers.py") == project.run("python", "by_pydantic.py")


def test_a_field_arrives_under_the_name_with_which_it_is_published(project):
    project.add("one_way_aliases")
    sent, replied, validated = project.run("python", "shop.py").splitlines()
    assert replied == sent
    assert validated == "Order(dry_run=False, lines=[])"


@pytest.mark.parametrize("postponed", [False, True])
def test_each_handler_gets_its_own_headers(project, postponed):
    project.add("headers", postponed=postponed)
    assert project.run("python", "shop.py").splitlines() == [
        repr(("7", 1)),
        repr((8, True)),
        repr(("sorry", "ann", ID, Decimal("19.90"), datetime(2026, 3, 1, 9, 30), 1)),
    ]


def test_a_list_takes_each_value_of_a_header(project):
    project.add("headers")
    assert project.run("python", "several_values.py").splitlines() == [
        "['gift'] (1, 2) [IPv4Address('192.0.2.1'), IPv4Address('192.0.2.2')] IPv4Address('192.0.2.2') "
        "['admin', 'banned'] ['a']"
    ]


@pytest.mark.parametrize(("library", "postponed"), [("depends", True), ("dishka", False)])
def test_a_handler_with_injected_values_gets_what_was_published(project, library, postponed):
    project.add("orders")
    project.add("providers", postponed=postponed)
    sent = project.run("python", "send.py").splitlines()
    worker = project.start("python", f"with_{library}.py")
    assert worker.stop_after(lines=2) == sent


@pytest.mark.parametrize("postponed", [False, True])
def test_a_provider_keeps_its_markers_beside_a_name_of_the_type_checker(project, postponed):
    project.add("providers", postponed=postponed)
    assert project.run("python", "with_checked_names.py") == "1 by ann, ann\n"


def test_each_case_of_a_switch_gets_its_own_type(project):
    project.add("switch")
    assert project.run("python", "shop.py").splitlines() == [
        f"Placed(id={ID!r})",
        "booked Paid(amount=Decimal('19.90'))",
        "booked Paid(amount=Decimal('19.90'))",
        "refunded Paid(amount=Decimal('19.90'))",
        "unknown 2",
    ]


def test_an_error_of_a_child_process_arrives_as_it_was_raised(project):
    project.add("child_errors")
    raised = project.run("python", "billing.py").splitlines()
    worker = project.start("python", "shop.py")
    assert worker.stop_after(lines=4) == raised


def test_optional_bytes_reach_a_child_process_unchanged(project):
    project.add("optional_bytes")
    assert project.run("python", "shop.py").splitlines() == [repr(b'"tea="'), repr(b"\x89PNG")]


def test_a_reply_has_the_type_that_a_decorator_returns(project):
    project.add("envelope", postponed=True)
    assert project.run("python", "shop.py") == "{'data': 3}\n"
