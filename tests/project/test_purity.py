"""The pure packages reach nothing outside: neither by an import, nor by a builtin, nor by loading.

ruff and import-linter have lists of what is forbidden. These are lists of what is allowed.
"""

import ast
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.scan]

PURE_IMPORTS = {
    "bisect", "collections", "collections.abc", "datetime", "enum", "fnmatch", "graphlib",
    "hashlib", "heapq", "itertools", "math", "msgspec", "msgspec.structs", "operator", "re",
    "typing", "zlib",
}  # fmt: skip
IMPURE_CALLS = {
    "__import__", "breakpoint", "compile", "eval", "exec", "globals", "hash", "id", "input",
    "open", "print", "setattr", "vars",
}  # fmt: skip
IMPURE_MODULES = {
    "asyncio", "concurrent", "logging", "loguru", "multiprocessing", "pykka", "queue", "random",
    "rich", "selectors", "socket", "ssl", "subprocess", "tempfile", "threading", "uuid", "yaml",
}  # fmt: skip
both = pytest.mark.parametrize("folder", ["messages", "decider"])


def nodes(folder, repository):
    """Every node of the syntax trees of a folder, with its place."""
    for path in sorted((repository / folder).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            yield f"{path.relative_to(repository)}:{getattr(node, 'lineno', 0)}", node


@both
def test_decider_and_messages_import_only_allowlisted_modules(folder, repository):
    found = []
    for place, node in nodes(folder, repository):
        names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
        names += [node.module or "."] if isinstance(node, ast.ImportFrom) else []
        ours = ("cluster_reconciler.messages", f"cluster_reconciler.{folder}")
        bad = [name for name in names if name not in PURE_IMPORTS and not name.startswith(ours)]
        found += [f"{place} imports {name}" for name in bad]
    assert found == []


@both
def test_packages_that_must_be_pure_call_no_impure_builtins(folder, repository):
    assert [
        f"{place} calls {node.func.id}"
        for place, node in nodes(folder, repository)
        if isinstance(node, ast.Call) and getattr(node.func, "id", None) in IMPURE_CALLS
    ] == []


@pytest.mark.process
@both
def test_importing_the_decider_or_messages_package_loads_no_io_clock_or_threading_module(folder):
    # given an interpreter that has loaded only what the pure packages use
    program = f"""
import datetime, enum, hashlib, msgspec, msgspec.json, msgspec.structs, sys, typing
before = set(sys.modules)
import cluster_reconciler.{folder}
print(*sorted(set(sys.modules) - before))
"""
    loaded = subprocess.check_output([sys.executable, "-P", "-c", program], text=True).split()

    assert f"cluster_reconciler.{folder}" in loaded
    impure = ("cluster_reconciler.actors", "cluster_reconciler.executors")
    assert [n for n in loaded if n.split(".")[0] in IMPURE_MODULES or n.startswith(impure)] == []
