"""A command imports nothing that only another verb needs: imports are most of its time."""

import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import NOT_CONVERGED
from cluster_reconciler.executors.kinds import BUILT_IN
from tests.kits.cli.shape_file_kit import TOML, YAML
from tests.kits.control.fixtures import user
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.scan

__all__ = ["user"]

OF_READING_SHAPES = {"actors.runs.shape_files.shape_file", "tomllib"}
OF_JUDGING = {*OF_READING_SHAPES, "executors.made_from"}
OF_DETACHING = {*OF_JUDGING, "decider", "executors.node.files"}
OF_RECONCILING = {
    *OF_DETACHING,
    "actors.driver.driver",
    "actors.runtime.cluster",
    "actors.runs.manager.supervisor",
    "asyncio",
    "executors.sources.code",
    "executors.node.keeper.keeper",
    "loguru",
    "multiprocessing",
    "pykka",
    "tarfile",
}
HEAVY = {
    *OF_RECONCILING,
    "actors.interfaces.prometheus.collector",
    "actors.trace.format",
    "actors.trace.replay",
    "actors.interfaces.dashboard",
    "aiohttp",
    "boto3",
    "decider.invariants",
    "docker",
    "httpx",
    "importlib.metadata",
    "rich.console",
    "rich.table",
    "shtab",
    "yaml",
    *(f"executors.kinds.{kind}" for kind in BUILT_IN if kind != "process"),
    *(f"executors.providers.{kind}" for kind in (*BUILT_IN, "remote") if kind != "process"),
}
"""The modules that a command may import only if its test names them."""
JOB = '[groups.w]\ncommand = "{}"\nrestart = "never"\n'


def imports_of(line, code=0):
    """Run the command, and return the names of the modules that it has imported."""
    program = """
import sys
from cluster_reconciler.actors.interfaces.cli.main import main
code = main(sys.argv[1:])
print(*sys.modules)
sys.exit(code)
"""
    command = [sys.executable, "-c", program, *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    assert done.returncode == code, done.stderr
    names = done.stdout.splitlines()[-1].split()
    return {name.removeprefix("cluster_reconciler.") for name in names}


def check_imports(line, heavy=frozenset(), code=0):
    """Check that the command imports no other heavy modules than these."""
    names = imports_of(line, code)
    assert (names & HEAVY) - heavy == set(), line
    if "--help" in line or "--version" in line:
        assert "messages" not in names, line


@pytest.mark.process
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("line", "heavy"),
    [
        ("--version", {"importlib.metadata"}),
        ("--help", set()),
        ("up --help", set()),
        ("ps", set()),
        ("validate shape.toml", OF_READING_SHAPES),
        ("validate shape.yaml", {*OF_READING_SHAPES, "yaml"}),
    ],
)
def test_a_command_without_a_run_imports_only_what_it_needs(user, line, heavy):
    Path("shape.toml").write_text(TOML)
    Path("shape.yaml").write_text(YAML)

    check_imports(line, heavy)


@pytest.mark.process
@pytest.mark.real_start
def test_a_local_job_and_the_commands_on_its_ended_run_import_only_what_they_need(user):
    Path("cluster.toml").write_text(JOB.format("true"))

    check_imports("up", OF_RECONCILING)
    check_imports("status", OF_JUDGING)
    check_imports("results", OF_JUDGING)
    check_imports("wait", OF_JUDGING)
    check_imports("logs")


@pytest.mark.process
@pytest.mark.real_start
def test_the_status_of_an_ended_job_does_not_search_the_shape_file_for_secrets(user):
    Path("cluster.toml").write_text(JOB.format("true"))
    imports_of("up")
    program = """
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.executors.redaction import secret_words
secret_words._mask_words = None  # Every search calls it.
exit(main(["status"]))
"""

    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, check=False, timeout=DEADLINE_S
    )

    assert (done.returncode, b"succeeded" in done.stdout) == (0, True)


@pytest.mark.process
@pytest.mark.real_start
def test_a_detached_start_and_the_commands_on_its_live_run_import_only_what_they_need(user):
    Path("cluster.toml").write_text(JOB.format("sleep 600"))

    check_imports("up -d", OF_DETACHING)
    check_imports("status")
    check_imports("logs")
    check_imports("wait --timeout 0.01s", code=NOT_CONVERGED)
    check_imports("down", {"decider"})


@pytest.mark.process
@pytest.mark.real_start
def test_validating_a_file_with_remote_providers_imports_none_of_their_libraries(user):
    far = '[providers]\nssh.hosts = ["a.invalid"]\ndocker.image = "a"'
    Path("cluster.toml").write_text(JOB.format("true") + far)

    names = imports_of("validate")

    assert names & {"asyncio", "docker"} == set()
