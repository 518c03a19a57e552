"""The bounds of the dependencies are true, and a new release of pykka breaks no import."""

import ast
import re
import tomllib

import pytest

pytestmark = pytest.mark.scan


def private_names(source):
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute):
            names.append(ast.unparse(node))
    return [name for name in names if re.match(r"pykka(\.\w+)*\._(?!_)", name)]


@pytest.mark.process
def test_no_private_name_of_pykka_is_imported(repository, committed_files):
    sources = ((repository / path).read_text() for path in committed_files if path.suffix == ".py")

    assert [name for text in sources if "pykka" in text for name in private_names(text)] == []


@pytest.mark.parametrize(
    "source",
    [
        "from pykka._envelope import Envelope",
        "from pykka.messages import _ActorStop",
        "import pykka._actor",
        "pykka.messages._ActorStop()",
    ],
)
def test_the_scanner_detects_each_way_of_using_a_private_pykka_name(source):
    assert private_names(source)


@pytest.mark.parametrize(("name", "least"), [("pyyaml", (6, 0, 2)), ("msgspec", (0, 20))])
def test_dependency_lower_bounds_exclude_versions_that_fail_on_newer_python(
    repository, name, least
):
    project = tomllib.loads((repository / "pyproject.toml").read_text())["project"]

    bound = re.search(rf"{name}>=([\d.]+)", " ".join(project["dependencies"]))[1]

    assert tuple(map(int, bound.split("."))) >= least
