"""A command imports nothing that only another verb needs: imports are most of its time."""

import ast
import subprocess
import sys
from importlib import import_module

import pytest

from tests.kits.cli.shape_file_kit import TOML, YAML
from tests.kits.waiting import DEADLINE_S

OF_READING_SHAPES = ["cluster_reconciler.actors.shapes.shape_file", "tomllib"]
LATE = (
    "asyncio", "cluster_reconciler.actors.driver.driver",
    "cluster_reconciler.actors.runtime.driver_actor", "cluster_reconciler.actors.trace.replay",
    "cluster_reconciler.actors.runtime.cluster", "cluster_reconciler.executors.operations.executor",
    "loguru", "multiprocessing", "pykka", *OF_READING_SHAPES, "rich.console", "rich.table",
    "importlib.metadata", "shtab", "yaml",
)  # fmt: skip


@pytest.mark.process
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--help"], []),
        (["up", "--help"], []),
        (["ps"], []),
        (["validate", "shape.toml"], OF_READING_SHAPES),
        (["validate", "shape.yaml"], [*OF_READING_SHAPES, "yaml"]),
    ],
)
def test_a_cli_subcommand_imports_only_the_modules_that_it_needs(
    tmp_path, monkeypatch, words, expected
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "shape.toml").write_text(TOML)
    (tmp_path / "shape.yaml").write_text(YAML)
    program = f"""
import sys
from cluster_reconciler.actors.cli.main import main
code = main({words!r})
sys.exit(code or " ".join(name for name in {LATE!r} if name in sys.modules))
"""
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path, capture_output=True, text=True, check=False, timeout=DEADLINE_S,
    )  # fmt: skip
    assert done.stderr.split() == expected


@pytest.mark.process
@pytest.mark.parametrize("words", [["up", "--once", "local.toml"], ["validate", "far.toml"]])
def test_validating_a_file_or_starting_local_nodes_imports_no_remote_provider_libraries(
    tmp_path, monkeypatch, words
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    local = '[groups.w]\ncommand = "echo up; exec sleep 60"\nready.output = "up"\n'
    (tmp_path / "local.toml").write_text(local)
    far = '[providers]\nssh.hosts = ["a.invalid"]\ndocker.image = "a"'
    (tmp_path / "far.toml").write_text(local + far)
    program = f"""
import sys
from cluster_reconciler.actors.cli.main import main
assert main({words!r}) == 0
print(*sys.modules)
"""
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path, capture_output=True, text=True, check=True, timeout=DEADLINE_S,
    )  # fmt: skip
    modules = {name.rpartition(".providers.")[2] for name in done.stdout.splitlines()[-1].split()}
    heavy = (
        {"asyncssh", "remote", "docker"} if "up" in words else {"asyncssh", "asyncio", "docker.api"}
    )
    assert modules & heavy == set()


@pytest.mark.parametrize(
    "folder",
    ["actors", "actors/front", "actors/runtime", "actors/swarm", "actors/trace", "executors"]
    + [
        f"executors/providers/{kind}"
        for kind in ("docker", "kubernetes", "process", "remote", "slurm", "vast")
    ],
)
def test_lazy_package_exports_match_their_type_checking_imports(folder, repository):
    # given what the package imports for the type checker alone
    tree = ast.parse((repository / folder / "__init__.py").read_text(encoding="utf-8"))
    told = {
        alias.name: node.module
        for branch in tree.body
        if isinstance(branch, ast.If)
        for node in branch.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.asname == alias.name
    }
    package = import_module(
        ".".join(("cluster_reconciler", *folder.split("/"))).removesuffix(".actors.front")
    )

    # then it gives these, all that it promises, and nothing else
    assert {name: getattr(package, name) for name in package.__all__} == {
        name: getattr(import_module(module), name) for name, module in told.items() if module
    }
    assert set(package.__all__) - set(dir(package)) == set()
    assert sorted(package.__all__) == package.__all__
    with pytest.raises(AttributeError, match="has no attribute 'absent'"):
        _ = package.absent


def test_remote_provider_classes_can_still_be_imported_from_their_old_module():
    from cluster_reconciler import MachinesProvider, SshProvider
    from cluster_reconciler.executors.providers import remote

    assert (remote.MachinesProvider, remote.SshProvider) == (MachinesProvider, SshProvider)
