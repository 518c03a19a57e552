"""A new release of pykka breaks no import."""

import ast
import re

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
