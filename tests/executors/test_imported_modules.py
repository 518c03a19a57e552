"""The modules that a script imports are found without running it."""

import pytest

from cluster_reconciler.executors.sources.imported_modules import with_imported_modules

CASES = {
    "indirect and circular": {
        "t.py": "import os, a",
        "a.py": "from b import f",
        "b.py": "import a",
    },
    "nested statements": {
        "t.py": "def f():\n try: import a\n except E: from b import (\n  x, # y\n  z)",
        "a.py": "",
        "b.py": "",
    },
    "beside the script": {"bin/t.py": "import a as b", "bin/a.py": ""},
    "packages": {
        "t.py": "import p.q.a; from r import b",
        "p/__init__.py": "",
        "p/q/a.py": "",
        "r/b.py": "",
    },
    "python -m with relative imports": {
        "p/q/t.py": "from . import a; from ..b import *; import c",
        "p/__init__.py": "from .d import f",
        "p/q/a.py": "",
        "p/b.py": "",
        "c.py": "",
        "p/d.py": "",
    },
    "src": {"t.py": "import p", "src/p/__init__.py": "from . import a", "src/p/a.py": ""},
    "outside the workdir": {"../t.py": "import a", "../a.py": ""},
    "another encoding": {"t.py": "# coding: latin-1\nimport a # é", "a.py": ""},
}


@pytest.mark.parametrize("files", CASES.values(), ids=CASES)
def test_imported_modules_are_found_and_others_are_not(tmp_path, files):
    folder = tmp_path / "work"
    for name, text in ({"unused.py": ""} | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f'{text}\n"""\nimport unused\n"""', encoding="latin-1")

    assert {*with_imported_modules(str(folder), [*files][:1])} == {*files}


@pytest.mark.parametrize(
    "text", ["import a\n\nf()", "f()\n\nimport a", "from a import (\n\nf)", "import a\r\n\r\nf()"]
)
def test_empty_lines_hide_no_import(tmp_path, text):
    (tmp_path / "t.py").write_text(text)
    (tmp_path / "a.py").touch()
    (tmp_path / "unused.py").touch()

    assert with_imported_modules(str(tmp_path), ["t.py"]) == ["t.py", "a.py"]


def test_a_script_that_cannot_be_parsed_may_import_any_module_beside_it(tmp_path):
    (tmp_path / "t.py").write_text("import a\nprint 1")
    (tmp_path / "a.py").touch()

    assert with_imported_modules(str(tmp_path), ["t.py"]) == ["t.py", "a.py"]
