"""Nodes below unusual programs, builds of Python and limits."""

import os
import resource
import signal
import sys
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common import keeper_program
from cluster_reconciler.executors.providers.process import ProcessProvider, open_files, spawning
from tests.kits.process.fixtures import ANY_CONTAINMENT
from tests.kits.process.process_kit import SLEEP, STUBBORN, Ground


@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("echo # it's a comment # or two", "a #b"),
        ("echo x; # y", "x a #b"),
        ("echo x # one\n# two\n", "x a #b"),
        ("# first\necho '# x' y#z", "# x y#z a #b"),
        ('echo "$(echo " #")" $# # last', " # 0 a #b"),
    ],
)
@ANY_CONTAINMENT
def test_args_are_appended_correctly_to_a_command_with_a_trailing_shell_comment(
    ground, command, said
):
    ground.start(command, args=("a", "#b")).wait_said(said)


@pytest.mark.process
def test_a_nodes_pid_matches_its_entry_in_proc(ground):
    ground.start(f"read pid rest </proc/self/stat; echo $((pid - $$)); {SLEEP}").wait_said("0")


@pytest.fixture
def limit_files(monkeypatch):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(open_files.OPEN_FILES, "callers_limit", None)
    yield lambda soft: resource.setrlimit(resource.RLIMIT_NOFILE, (soft, before[1]))
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.process
def test_a_node_has_the_callers_limit_of_open_files(ground, limit_files):
    limit_files(500)
    for _ in range(2):
        open_files.OPEN_FILES.raise_limit()
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 500
    ground.start("ulimit -Sn").wait_said("500")


@pytest.mark.process
def test_a_node_beyond_the_open_file_limit_is_refused_with_advice_to_raise_ulimit(
    ground, limit_files
):
    limit_files(
        len(os.listdir("/proc/self/fd")) + open_files.RESERVED + 2 * open_files.FILES_PER_NODE
    )
    first, second = (ground.start(name=name) for name in "ab")

    with pytest.raises(ProviderError, match="is only enough for 2 nodes; raise `ulimit -n`"):
        ground.create("c")

    second.wait_joined()
    ground.destroy(first)
    ground.start(name="c").wait_joined()


@pytest.mark.process
def test_the_death_of_the_process_supervising_a_node_is_detected_without_pidfd_open(
    ground, monkeypatch
):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    node = ground.start()
    node.wait_joined()
    os.kill(node.pids()["keeper"], signal.SIGKILL)
    assert node.wait_lost() == "its keeper was ended by SIGKILL"


@pytest.mark.process
def test_node_startup_can_be_retried_after_a_thread_fails_to_start(ground, monkeypatch):
    node = ground.create()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
        with pytest.raises(ProviderError, match="cannot be started: no thread"):
            ground.bootstrap(node)

    ground.bootstrap(node, "echo heard").wait_said("heard")


@pytest.fixture
def sigchld_ignored():
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    signal.signal(signal.SIGCHLD, before)


@pytest.mark.process
def test_a_failing_unshare_program_is_detected_even_when_sigchld_is_ignored(
    sigchld_ignored, monkeypatch
):
    monkeypatch.setattr("shutil.which", lambda _name: "/bin/false")
    assert spawning.unshare_command.__wrapped__() is None


@pytest.mark.process
def test_a_nodes_exit_code_is_reported_when_sigchld_is_ignored(ground, sigchld_ignored):
    node = ground.start(STUBBORN + "exit 3")
    assert node.wait_lost().startswith("exited with code 3")
    assert (ground.destroy(node), node.processes()) == (True, [])


@pytest.mark.process
@pytest.mark.parametrize("part", ["keeper", "shim"])
def test_a_node_is_reported_lost_when_its_supervising_process_gets_sigterm(ground, part):
    node = ground.start()
    node.wait_joined()
    os.kill(node.pids()[part], signal.SIGTERM)
    assert node.wait_lost() == "its keeper was ended by SIGTERM"


@pytest.mark.process
def test_an_application_bundled_as_an_executable_starts_nodes_with_python3_from_the_path(
    tmp_path, monkeypatch
):
    (tmp_path / "python3").symlink_to(os.path.realpath(sys.executable))
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", "/bin/false")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    with closing(Ground(tmp_path / "state", None)) as ground:
        ground.start().wait_joined()

    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ProviderError, match="put python3"):
        ProcessProvider(tmp_path)


@pytest.mark.process
def test_a_running_process_provider_starts_nodes_after_the_package_files_disappear(
    ground, monkeypatch, tmp_path
):
    for name in "keeper_program", "source_of", "_bytecode_of":
        getattr(keeper_program, name).cache_clear()
    monkeypatch.setattr(keeper_program, "files", lambda _package: tmp_path)
    monkeypatch.setattr(keeper_program, "find_spec", lambda _name: None)

    ground.start().wait_joined()

    with pytest.raises(ProviderError, match="the keeper's source cannot be read"):
        ProcessProvider(tmp_path)


@pytest.mark.parametrize("platform", ["darwin", "freebsd14"])
def test_process_provider_refuses_to_start_on_platforms_other_than_linux(
    tmp_path, monkeypatch, platform
):
    monkeypatch.setattr(sys, "platform", platform)
    with pytest.raises(ProviderError, match="nodes on this machine need Linux"):
        ProcessProvider(tmp_path)
