"""What must not grow, leak or be visible: files, threads, logs, lines, secrets, descriptors.

With thousands of attempts: `python -m tests.proofs.checks crashes`.
"""

import os
import signal
import stat
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.keeper import logs
from cluster_reconciler.executors.node.keeper.streams import LINE_BYTES_MAX
from cluster_reconciler.executors.provider import LeaseState, ProviderError
from cluster_reconciler.executors.providers.process import Containment, ProcessProvider
from cluster_reconciler.executors.providers.process.processes import pids_of_node
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.baseline import Baseline
from tests.kits.process.fixtures import ANY_CONTAINMENT
from tests.kits.process.process_kit import Ground
from tests.kits.waiting import NEVER, until


def added_since(baseline):
    return baseline.new_files() + baseline.new_threads() + baseline.new_children()


@pytest.mark.process
def test_process_provider_leaks_no_descriptors_threads_or_children_across_attempts(ground):
    settled = None
    for attempt in range(1, 9):
        node = ground.start("exit 3", attempt=attempt)
        node.wait_lost()
        assert ground.destroy(node)
        if attempt == 3:
            settled = Baseline()
    until(lambda: not added_since(settled), lambda: added_since(settled))
    assert not list(ground.state_dir.glob("run-*/*"))


@pytest.mark.process
def test_a_closed_provider_leaves_no_thread_no_file_and_no_node(tmp_path):
    baseline = Baseline()
    ground = Ground(tmp_path / "state", Containment.SUBREAPER)
    node = ground.start()
    node.wait_joined()

    ground.close()

    assert node.processes() == []
    until(lambda: not added_since(baseline), lambda: added_since(baseline))
    ground.provider.close()
    assert [lease.state for lease in ground.provider.list_leases(7)] == [LeaseState.DEAD]
    for call in (ground.create, lambda: ground.bootstrap(node)):
        with pytest.raises(ProviderError, match="is closed"):
            call()
    ground.provider.cancel_bootstrap(node.identity, node.session_id)
    assert ground.destroy(node)
    ProcessProvider(tmp_path / "never used").close()
    assert added_since(baseline) == []


@pytest.mark.process
def test_secrets_appear_only_in_the_commands_environment_and_never_in_argv_or_files(ground):
    secret = "s3cr3t-but-not-in-any-list"
    node = ground.create()
    ground.bootstrap(node, resolved={"API_KEY": secret}, verify_commands=("exit 0",))
    node.wait_joined()
    node.wait_command()
    hidden = (secret.encode(), ground.swarm.ticket(node.identity).token.encode())

    def shown(path):
        return [word in path.read_bytes() for word in hidden]

    command = node.pids()["command"]
    for pid in node.processes():
        assert shown(Path(f"/proc/{pid}/cmdline")) == [False, False]
        assert shown(Path(f"/proc/{pid}/environ")) == [pid == command, False]
    assert ground.destroy(node)
    for path in ground.state_dir.rglob("*"):
        assert path.is_dir() or shown(path) == [False, False]


SECRET = "s3cr3t-value-of-this-test"
KEY = "-----BEGIN KEY-----\nMIIEvQIBADANBgkq\nhkiG9w0BAQEFAASC\n-----END KEY-----"


@pytest.mark.process
@pytest.mark.parametrize("after_the_join", [False, True])
@ANY_CONTAINMENT
def test_secrets_that_a_command_prints_are_masked(ground, tmp_path, monkeypatch, after_the_join):
    # Given a command that prints its secrets, one of them where a long line is cut, and ends
    monkeypatch.setenv("SECRET", SECRET)
    (tmp_path / "key").write_text(KEY)
    node = ground.create()
    line = 'printf "%395s%s\\n" x "$API_KEY"; echo "$API_KEY" >&2; echo "$KEY"; echo "$API_KEY" >f'
    ground.bootstrap(
        node,
        f"{line}; {'while [ ! -e go ]; do sleep 0.01; done; ' if after_the_join else ''}exit 3",
        {"API_KEY": SECRET, "KEY": KEY},
        stdout_sources=("f",),
        env={"API_KEY": "env:SECRET", "KEY": f"file:{tmp_path / 'key'}"},
    )
    if after_the_join:
        node.wait_joined()
        (node.directory / "work" / "go").touch()

    reason = node.wait_lost()
    if after_the_join:
        until(lambda: node.left, "its farewell to the swarm")

    # Then no line, reason or log has any part of them
    told = [reason, *node.failures, *node.left, *(text for _, _, text in node.lines)]
    told += [(node.directory / f"std{name}.log").read_text() for name in ("out", "err")]
    assert not [text for text in told if any(part in text for part in ("s3cr", "MIIE", "hkiG"))]
    assert "***" in node.said
    assert "exited with code 3" in reason


@pytest.mark.process
@ANY_CONTAINMENT
def test_a_secret_spanning_the_line_length_limit_is_masked(ground):
    """Lines are cut at 64 KiB, and a read may return any part of one."""
    line = f'printf \'%{LINE_BYTES_MAX - 9}s%s\' x "$API_KEY"; sleep 0.2; echo "$API_KEY"; exit 3'
    node = ground.create()
    ground.bootstrap(node, line, {"API_KEY": SECRET}, env={"API_KEY": "env:SECRET"})
    told = [node.wait_lost(), *(text for _, _, text in node.lines)]
    assert not [text[-40:] for text in told if "s3cr" in text or "test" in text]
    assert sum(text.count("***") for text in node.said) == 2


@pytest.mark.process
def test_a_secret_with_invalid_unicode_is_refused_without_appearing_in_the_error(ground):
    with pytest.raises(ProviderError, match="is not valid text") as refused:
        ground.bootstrap(ground.create(), resolved={"API_KEY": "s3cr3t\ud800"})
    assert "s3cr3t" not in f"{refused.value} {refused.value.__cause__!r}"


@pytest.mark.process
def test_an_environment_that_is_not_utf8_is_passed_on_unchanged(ground, monkeypatch):
    strange = os.fsdecode(b"/opt/caf\xe9")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{strange}")
    node = ground.start('echo "${PATH##*:}" | od -An -tx1 | tr -d " "; exec sleep 1000')
    node.wait_said("2f6f70742f636166e90a")


@pytest.mark.process
def test_node_logs_and_folders_are_readable_only_by_their_owner(ground):
    node = ground.start("echo hello; exec sleep 1000")
    node.wait_said("hello")

    def modes(paths):
        return {stat.S_IMODE(path.stat().st_mode) for path in paths}

    assert modes(node.directory / f"{name}.log" for name in ("stdout", "stderr", "keeper")) == {
        0o600
    }
    run = node.directory.parent
    assert modes((ground.state_dir, run, node.directory, node.directory / "work")) == {0o700}


@pytest.mark.process
def test_a_nodes_command_inherits_only_the_standard_streams_and_runs_in_a_separate_process_session(
    ground,
):
    ground.start(name="first").wait_joined()
    inherited = os.open(os.devnull, os.O_RDONLY)
    os.set_inheritable(inherited, True)
    try:
        node = ground.start(name="second")
    finally:
        os.close(inherited)
    node.wait_command()
    own = Path(f"/proc/{node.pids()['command']}/fd")
    # A starting `sleep` reads its libraries.
    until(lambda: sorted(os.listdir(own)) == ["0", "1", "2"], "three descriptors")
    assert os.getsid(0) not in {os.getsid(pid) for pid in node.processes()}


@pytest.mark.process
def test_nodes_receive_signals_that_the_reconciler_process_has_blocked(ground):
    numbers = (signal.SIGTERM, signal.SIGCHLD, signal.SIGINT)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        ended = ground.start("exit 3", name="ends")
        node = ground.start(
            "trap 'echo heard; exit' TERM; echo up; while :; do sleep 0.05; done",
            stop_time=NEVER,
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    assert "exited with code 3" in ended.wait_lost()
    node.wait_said("up")
    assert ground.destroy(node)
    node.wait_said("heard")
    assert node.losses == []


@pytest.mark.process
@ANY_CONTAINMENT
def test_invalid_utf8_output_is_replaced_and_long_lines_are_split(ground):
    node = ground.start(
        r"printf 'bad \377 byte\n\n'; head -c 200000 /dev/zero | tr '\0' x; echo; exec sleep 1000"
    )
    until(lambda: "".join(node.said).count("x") == 200_000, "the long line")
    assert node.said[:2] == ["bad \ufffd byte", ""]
    assert max(len(text) for text in node.said) <= 64 * 1024


@pytest.mark.process
@ANY_CONTAINMENT
def test_log_files_listed_in_stdout_sources_appear_in_the_node_output_even_without_a_final_newline(
    ground,
):
    command = "echo one >app.log; sleep 0.4; printf 'two\nthree' >>app.log; printf 'no end'; exit 3"
    node = ground.start(command, stdout_sources=("app.log", "never.log"))
    assert node.wait_lost().endswith("its last output: no end")
    assert sorted(node.said, key="no end".__eq__) == ["one", "two", "three", "no end"]


def test_a_log_file_rotates_at_its_size_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "LOG_BYTES_MAX", 100)
    path = tmp_path / "stdout.log"
    # A log that is opened again keeps to the bound as well.
    for _ in range(2):
        log = logs.LogFile(str(path), pytest.fail)
        for number in range(100):
            log.write(b"line %d\n" % number)

        sizes = [file.stat().st_size for file in tmp_path.iterdir()]
        assert (len(sizes), max(sizes) <= 100) == (2, True)
        assert path.read_text().endswith("line 99\n")


def test_a_state_dir_with_a_non_utf8_name_is_refused(tmp_path):
    with pytest.raises(ProviderError, match="choose another `state_dir`"):
        ProcessProvider(tmp_path / os.fsdecode(b"caf\xe9"))


def test_process_provider_without_a_home_suggests_setting_home_or_xdg_state_home(monkeypatch):
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("os.getuid", lambda: 2**31)  # It has no entry in /etc/passwd.
    with pytest.raises(ProviderError, match="set HOME or XDG_STATE_HOME"):
        ProcessProvider()


@pytest.mark.process
def test_node_processes_are_found_when_the_state_dir_is_a_symlink(tmp_path):
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    ground = Ground(tmp_path / "link", Containment.SUBREAPER)
    node = ground.start()
    real = str(tmp_path / "real" / node.lease_id)
    until(lambda: len(pids_of_node(real)) >= 3, "keeper, its parent, and command")
    assert ground.destroy(node)
    ground.close()


@pytest.mark.parametrize("given", ["/elsewhere", "relative", "~/state", "", None])
def test_the_xdg_state_home_variable_is_used_only_if_it_is_an_absolute_path(monkeypatch, given):
    """As the XDG base directory specification asks."""
    monkeypatch.setenv("HOME", "/of-somebody")
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    if given is not None:
        monkeypatch.setenv("XDG_STATE_HOME", given)
    below = given if given == "/elsewhere" else "/of-somebody/.local/state"
    assert default_state_dir() == Path(below, "cluster-reconciler")
