"""The manual names what the package exports, and what it says of a name's module is true."""

import ast
import inspect
import re
from functools import reduce
from importlib import import_module
from typing import get_args

import pytest

import cluster_reconciler
from cluster_reconciler import decider, messages
from cluster_reconciler.actors.driver.driver import Driver
from tests.kits.documents import HERE, read

pytestmark = pytest.mark.scan

CORE = "docs/reference/core.md"
PYTHON = "docs/reference/python.md"
USER_PAGES = [
    page
    for folder in ("guides", "reference", "extending")
    for page in (HERE / "docs" / folder).rglob("*.md")
]
MODULE = re.compile(r"\bcluster_reconciler(?:\.[a-z_0-9]+)+")
NO_MODULES = {"cluster_reconciler.providers"}
"""The group of entry points under which plug-ins register."""
INTERNAL_MESSAGES = {"AddRows", "Answered", "Asked", "KeepResults", "StatusQuery", "UpdateRetry"}
"""The driver accepts these, but only the package sends them."""


def prose(page):
    return re.sub(r"^```.*?^```$", "", read(page), flags=re.MULTILINE | re.DOTALL)


def names_in(text):
    """Return the name with which each piece of inline code begins."""
    return {re.match(r"\w*", code)[0] for code in re.findall(r"`([^`\n]+)`", text)}


def rarely_needed_names():
    """Return the module and the names of each row of that table in the Python reference."""
    table = read(PYTHON).partition("### Names that a program rarely needs")[2]
    rows = re.findall(r"^\| `([\w.]+)` \| (.+?) \|", table, re.MULTILINE)
    return [(f"cluster_reconciler.{module}", names_in(names)) for module, names in rows]


def core_rows():
    """Yield the cells of each row of the core's tables, with the module that its text gives."""
    module = None
    for line in prose(CORE).partition("\n## Departures")[0].splitlines():
        if line.startswith("|"):
            yield module, line.split("|")[1:-1]
        elif paths := MODULE.findall(line):
            module = import_module(paths[-1])


def types_that_the_driver_tests_for():
    """Return the classes in each `match` on a message or request, and in `type(message) is`."""
    source = inspect.getsource(Driver)
    found = set(re.findall(r"type\(message\) is (\w+)", source))
    for match in ast.walk(ast.parse(source)):
        if isinstance(match, ast.Match) and ast.unparse(match.subject) in {"message", "request"}:
            patterns = [ast.unparse(case.pattern) for case in match.cases]
            found.update(re.findall(r"(?:^|\| )(\w+)\(", "\n".join(patterns), re.MULTILINE))
    return found


@pytest.mark.parametrize(
    "union",
    [
        messages.DriverMessage,
        messages.NodeObservation,
        messages.OperationOutcome,
        messages.NodeManagerCommand,
        decider.NodeAction,
    ],
    ids=["messages", "observations", "outcomes", "commands", "actions"],
)
def test_every_member_of_a_union_of_the_core_is_in_a_table_of_its_page(union):
    listed = names_in(" ".join(cell for _, cells in core_rows() for cell in cells))

    assert {member.__name__ for member in get_args(union)} - listed == set()


def test_every_message_that_the_driver_accepts_is_documented_or_listed_as_internal():
    documented = {member.__name__ for member in get_args(messages.DriverMessage)}

    assert types_that_the_driver_tests_for() == documented | INTERNAL_MESSAGES


def test_names_and_fields_in_the_tables_of_the_core_are_in_the_module_that_the_page_gives():
    wrong, owner = [], None
    for module, (first, second, *rest) in core_rows():
        for name in names_in(first):
            owner = getattr(module, name)
        if rest and not re.search(r"[a-z]", re.sub(r"`.+?`", "", second)):  # A column of fields.
            wrong += [(owner, field) for field in names_in(second) if not hasattr(owner, field)]
        for name, given in re.findall(r"`([\w.]+)\(([\w, ]+)\)`", " ".join([first, second, *rest])):
            real = list(inspect.signature(reduce(getattr, name.split("."), module)).parameters)
            if real[: given.count(",") + 1] != given.split(", "):
                wrong.append((name, given, real))

    assert owner is not None
    assert wrong == []


def test_rarely_needed_names_are_in_the_module_that_their_row_gives():
    rows = rarely_needed_names()

    assert len(rows) > 10
    for module, names in rows:
        assert [name for name in names if not hasattr(import_module(module), name)] == []


def test_every_name_of_the_top_package_is_in_the_python_reference():
    assert set(cluster_reconciler.__all__) - names_in(prose(PYTHON)) == set()


def test_every_export_of_a_module_that_the_manual_gives_is_on_a_page():
    modules = {path for page in USER_PAGES for path in MODULE.findall(read(page))} - NO_MODULES
    modules |= {module for module, _ in rarely_needed_names()}
    documented = set().union(*(names_in(prose(page)) for page in USER_PAGES))

    exports = {
        (module, name)
        for module in modules
        for name in getattr(import_module(module), "__all__", ())
    }

    assert {(module, name) for module, name in exports if name not in documented} == set()
