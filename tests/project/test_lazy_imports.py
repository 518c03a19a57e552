"""A `lazy import` fails only at its first use, which may be in a rare case that no test reaches."""

import ast
import os
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest

from tests.kits.control.fixtures import user
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.scan]

__all__ = ["user"]


@pytest.fixture(scope="module")
def lazy_names(repository):
    """The names that each module of the product imports lazily."""
    found = {}
    for part in "actors", "decider", "executors", "messages":
        for file in (repository / part).rglob("*.py"):
            if "\nlazy " in (source := file.read_text()):
                parts = "cluster_reconciler", *file.relative_to(repository).with_suffix("").parts
                module = ".".join(parts).removesuffix(".__init__").removesuffix(".actors.front")
                found[module] = [
                    alias.asname or alias.name.partition(".")[0]
                    for statement in ast.parse(source).body
                    if getattr(statement, "is_lazy", False)
                    for alias in statement.names
                ]
    return found


@pytest.mark.process
@pytest.mark.real_start
def test_every_lazy_name_resolves(lazy_names):
    # Some modules change the process when they are imported, so use another one.
    program = """
import importlib
for module, names in eval(input()).items():
    for name in names:
        getattr(importlib.import_module(module), name)
"""
    assert "Cluster" in lazy_names["cluster_reconciler"]

    done = subprocess.run(
        [sys.executable, "-c", program],
        input=repr(lazy_names),
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )

    assert (done.returncode, done.stderr) == (0, "")


def test_no_package_exports_a_name_that_one_of_its_modules_has(repository):
    """The import of that module would replace the name."""
    clashes = []
    for file in (repository / ".src/cluster_reconciler").rglob(
        "__init__.py", recurse_symlinks=True
    ):
        if "__all__" in file.read_text():
            package = ".".join(file.parent.relative_to(repository / ".src").parts)
            names = [f"{package}.{name}" for name in import_module(package).__all__]
            clashes += filter(find_spec, names)

    assert clashes == []


@pytest.mark.process
@pytest.mark.real_start
def test_a_job_runs_if_the_user_has_made_all_imports_lazy(user):
    done = subprocess.run(
        [sys.executable, "-m", "cluster_reconciler", "run", "--", "true"],
        env=os.environ | {"PYTHON_LAZY_IMPORTS": "all"},
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )

    assert (done.returncode, "1 of 1 job succeeded" in done.stderr) == (0, True), done.stderr
