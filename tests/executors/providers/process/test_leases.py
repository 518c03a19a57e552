"""Leases as directories: what nodes and killed processes leave of them, and what is kept."""

import fcntl
import json
import os
import shutil
import stat
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.node.machine import remove_flat_folder
from cluster_reconciler.executors.provider import LeaseState, ProviderError
from cluster_reconciler.executors.providers.process import (
    Containment,
    ProcessProvider,
    ended,
)
from cluster_reconciler.executors.providers.process import files as process_files
from cluster_reconciler.executors.providers.process.files import mount_points_under, remove_tree
from cluster_reconciler.executors.providers.process.leases import MANY_FILES, LeaseDirectories
from cluster_reconciler.executors.providers.run_lock import RunHeld
from cluster_reconciler.messages import EndpointLookup, LeaseAbsent, LeaseFacts, LocalEndpoint
from tests.kits.process.lives import live
from tests.kits.process.process_kit import KIND, Ground
from tests.kits.variants import proofs


@pytest.fixture
def containment():
    return Containment.SUBREAPER


def end_with_log(ground, attempt, text="hello"):
    node = ground.create(attempt=attempt)
    (node.directory / "stdout.log").write_text(text)
    assert ground.destroy(node)


def test_process_provider_finds_and_lists_a_node_only_after_the_node_is_created(ground):
    provider, node, facts = ground.provider, ground.node(), LeaseFacts(KIND, "any")
    other = ground.create("other")
    assert provider.find_lease(node.identity) is None
    assert provider.lookup_endpoint(node.identity, facts) == LeaseAbsent()
    assert ground.listed() == [other.identity]

    node = ground.create()

    endpoint = LocalEndpoint(str(node.directory))
    assert provider.find_lease(node.identity).endpoint == endpoint
    assert provider.lookup_endpoint(node.identity, facts) == EndpointLookup(endpoint)
    assert ground.create().directory == node.directory  # A lease is made once.
    assert ground.listed() == [node.identity, other.identity]
    listed = provider.list_leases(7)
    assert {lease.state for lease in listed} == {LeaseState.LIVE}
    assert all(str(ground.state_dir) in lease.detail for lease in listed)
    assert provider.list_leases(8) == []


def test_a_local_node_whose_folder_is_missing_can_be_destroyed_but_not_started(
    ground,
):
    node = ground.node()
    with pytest.raises(ProviderError, match=r"folder .* is gone"):
        ground.bootstrap(node)
    ground.provider.cancel_bootstrap(node.identity, node.session_id)
    assert ground.destroy(node)


def test_a_node_whose_folder_is_deleted_before_its_first_start_is_not_started(ground):
    ground.create("other")
    node = ground.create()

    remove_tree(node.directory)

    with pytest.raises(ProviderError, match=r"folder .* is gone"):
        ground.bootstrap(node)


@pytest.mark.process
def test_a_task_without_outputs_has_the_record_by_which_earlier_releases_keep_its_files(ground):
    ground.create("other")  # The run's folder exists, as for most tasks of a sweep.

    node = live(ground, 1, "true")
    node.wait_end()

    assert (node.directory / "outputs.json").read_text() == '{"paths": [], "fetched": false}'


def test_taking_the_run_lock_finishes_an_interrupted_removal_of_a_node_folder(ground):
    # Given a whole lease, and one whose removal was interrupted by a kill
    whole, half = ground.create(), ground.create(attempt=2)
    (half.directory / "work" / "old").touch()
    (half.directory / "work").chmod(0o500)
    (half.directory / "identity.json").unlink()
    assert ground.listed() == [whole.identity]
    ground.provider.lock_run(7).close()
    assert not half.directory.exists()
    assert ground.listed() == [whole.identity]
    assert list((ground.create(attempt=2).directory / "work").iterdir()) == []


RUINS = {
    "identity is broken": "echo { >identity.json",
    "identity is a folder": "rm identity.json; mkdir identity.json; touch identity.json/in",
    "identity is a pipe": "rm identity.json; mkfifo identity.json",
    "identity is huge": "truncate -s 8G identity.json",
    "identity is deep": "(printf '{\"x\":'; head -c 200000 /dev/zero | tr '\\0' [) >identity.json",
    "identity is a link": "ln -sf /proc/kmsg identity.json",
    "identity is another's": 'cp "$1/identity.json" .',
    "a file": 'rm -r "$0"; echo precious >"$0"',
    "a link": 'rm -r "$0"; ln -s "$1" "$0"',
}
"""What a node may do to its folder `$0`, beside a neighbour's folder `$1`."""


@pytest.fixture(params=RUINS)
def ruined(request, ground):
    """A node that has ruined its folder, and its neighbour."""
    nodes = ground.create(), ground.create(attempt=2)
    (nodes[1].directory / "stdout.log").write_text("of the neighbour")
    folders = [node.directory for node in nodes]
    subprocess.run(["sh", "-ec", RUINS[request.param], *folders], cwd=folders[0], check=True)
    return nodes


@pytest.mark.process
def test_destroying_a_node_with_a_corrupted_folder_leaves_other_nodes_intact(ground, ruined):
    node, neighbour = ruined
    assert ground.destroy(node)
    assert not os.path.lexists(node.directory)
    assert ground.listed() == [neighbour.identity]
    log = neighbour.directory / "stdout.log"
    assert log.read_text() == "of the neighbour"


@pytest.mark.process
def test_a_corrupted_node_folder_is_moved_aside_when_the_provider_locks_the_run(ground, ruined):
    ground.provider.lock_run(7).close()
    [aside] = ground.kept()
    assert aside.name.startswith(f"run-7-{ruined[0].directory.name}-")
    ground.create()
    assert ground.listed() == [node.identity for node in ruined]


def test_taking_the_run_lock_archives_a_regular_file_found_where_the_run_folder_belongs(ground):
    ground.state_dir.mkdir()
    (ground.state_dir / "run-7").write_text("precious")
    assert ground.listed() == []
    ground.provider.lock_run(7).close()
    assert [aside.read_text() for aside in ground.kept()] == ["precious"]
    ground.create()


def test_describe_node_ignores_unknown_keys_in_the_json_file_that_lists_the_nodes_processes(ground):
    node = ground.create()
    told = '{"command": [4, 5], "directory": [1, 2], "\\u001b[31m": [6, 7]}'
    (node.directory / "processes.json").write_text(told)
    described = ground.provider.describe_node(node.identity)
    assert set(described) == {"directory", "logs_when_ended", "command"}
    assert described["directory"] == str(node.directory)
    assert described["command"].endswith("pid 4, started 5")


def test_creating_a_local_node_on_a_full_disk_fails_and_leaves_no_folder(ground, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(ProviderError, match="No space left on device; make that folder writable"):
        ground.create()
    assert list(ground.state_dir.glob("run-7/*")) == []


def test_the_logs_of_ended_local_nodes_are_deleted_after_a_week(ground, monkeypatch):
    monkeypatch.setattr(ended, "AGE_CHECK_INTERVAL_S", 0)
    for attempt, days in ((1, 8), (2, 6)):
        end_with_log(ground, attempt)
        [kept] = ground.provider.ended_dir.glob(f"*-{attempt}-*")
        os.utime(kept, (time.time() - days * 86_400,) * 2)
    ground.destroy(ground.create(attempt=3))
    [kept] = ground.kept()
    assert kept.name.split("-")[-2] == "2"
    assert (kept / "stdout.log").read_text() == "hello"


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_max", "lives"), [(10, 2), *proofs((1000, 5), (1, 1))])
def test_pruning_the_archived_logs_of_a_crash_looping_node_keeps_the_logs_of_other_nodes(
    ground, monkeypatch, bytes_max, lives
):
    monkeypatch.setattr(ended, "BYTES_MAX", bytes_max)
    once = ground.create("n-0-0")
    (once.directory / "stderr.log").write_text("worth reading")
    ground.destroy(once)
    folder = ground.provider.ended_dir
    (folder / "link").symlink_to("/nowhere")

    for attempt in range(100, 220):
        end_with_log(ground, attempt)

    assert [log.read_text() for log in folder.glob("*/stderr.log")] == ["worth reading"]
    attempts = sorted(int(log.parent.name.split("-")[-2]) for log in folder.glob("*/stdout.log"))
    assert attempts == list(range(220 - lives, 220))


@pytest.mark.parametrize(("machine", "state"), [("lab2", "live"), (None, "dead"), ("", "dead")])
def test_a_node_from_an_earlier_boot_is_listed_as_dead_but_a_node_from_another_host_is_not(
    ground, machine, state
):
    node = ground.create()
    file = node.directory / "identity.json"
    record = json.loads(file.read_text())
    record["owner"]["boot_id"] = "another"
    file.write_text(json.dumps(record | ({} if machine is None else {"machine": machine})))

    assert [lease.state for lease in ground.provider.list_leases(7)] == [state]

    if state == "live":
        assert ground.provider.find_lease(node.identity) is None
        for call in (ground.create, lambda: ground.destroy(node)):
            with pytest.raises(ProviderError, match="a node of the machine lab2"):
                call()
        assert file.exists()


def test_logs_of_two_ended_nodes_are_both_kept_even_if_the_nodes_had_the_same_attempt_number(
    ground, monkeypatch
):
    seconds = count(1)
    monkeypatch.setattr(ended, "_timestamp_suffix", lambda: f"20260101T00000{next(seconds)}")
    for word in ("first", "second"):
        end_with_log(ground, 1, word)
    logs = [(path / "stdout.log").read_text() for path in ground.kept()]
    assert logs == ["first", "second"]


@pytest.mark.parametrize(
    "name", ["../../etc", "a/b", "ünïcode ☃", "x" * 300, ".", "..", "new\nline", "'; rm -rf /"]
)
def test_a_node_name_with_slashes_or_special_characters_gets_a_folder_directly_inside_the_runs_folder(
    ground, name
):
    node = ground.create(name)
    assert node.directory.resolve().parent == ground.state_dir / "run-7"
    assert ground.listed() == [node.identity]
    assert ground.destroy(node)


@pytest.mark.process
def test_creating_a_node_and_locking_the_run_each_fail_with_a_clear_error_if_state_dir_is_a_file(
    tmp_path, containment
):
    (tmp_path / "file").touch()
    ground = Ground(tmp_path / "file", containment)
    with pytest.raises(ProviderError, match="cannot create the node's folder"):
        ground.create()
    with pytest.raises(
        ProviderError, match=r"cannot create the run's lock file in .*file: .*choose another"
    ):
        ground.provider.lock_run(7)
    ground.close()


def test_a_run_stays_locked_after_its_state_directory_is_removed(ground):
    lock, other = ground.provider.lock_run(7), ProcessProvider(ground.state_dir)
    half = ground.state_dir / "run-7" / "n-0-being-made-1"
    half.mkdir(parents=True)
    with pytest.raises(RunHeld, match="already manages this run"):
        other.lock_run(7)
    assert half.is_dir()  # Only who gets the lock cleans up.

    shutil.rmtree(ground.state_dir)
    with pytest.raises(RunHeld, match="another process on this machine already manages this run"):
        other.lock_run(7)
    other.lock_run(8).close()
    lock.close()
    other.lock_run(7).close()
    other.close()


def test_taking_the_run_lock_retries_if_the_lock_file_is_replaced_between_open_and_flock(
    ground, monkeypatch
):
    file = ground.state_dir / "run-7.lock"
    flock, calls = fcntl.flock, []

    def replaced(descriptor, how):
        calls.append(how)
        if len(calls) == 1:
            file.unlink()
            file.touch()
        flock(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", replaced)
    lock = ground.provider.lock_run(7)
    assert len(calls) == 2
    assert file.read_text() == f"{os.getpid()}\n"
    lock.close()


@pytest.mark.process
def test_node_files_replaced_by_named_pipes_do_not_block_the_provider(ground):
    # Given a node that replaces its log and its identity by pipes, and kills its keeper
    files = "identity.json keeper.log stdout.log"
    piped = ground.start(f"cd ..; rm {files}; mkfifo {files}; kill -9 $PPID")

    # Then its end is reported, other nodes start, and listings answer
    assert "SIGKILL" in piped.wait_lost()
    other = ground.start(name="n-1")
    other.wait_joined()
    assert ground.listed() == [other.identity]

    assert [ground.destroy(piped), ground.destroy(other)] == [True, True]
    assert not piped.directory.exists()


@pytest.mark.process
def test_remove_tree_deletes_folders_nested_beyond_the_path_length_and_recursion_limits(
    tmp_path, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        for _ in range(120):  # More than the 4096 bytes that a path may have.
            os.mkdir("d" * 40)
            os.chdir("d" * 40)
    monkeypatch.setattr("shutil.rmtree", Mock(side_effect=RecursionError))
    assert remove_tree(tmp_path / ("d" * 40))


def test_destroying_a_local_node_is_refused_while_its_folder_contains_a_mount_point(
    ground, monkeypatch
):
    node = ground.create()
    (node.directory / "work" / "precious").touch()
    mounted = str(node.directory / "work" / "data")
    with monkeypatch.context() as patch:
        patch.setattr(process_files, "mount_points_under", lambda _path: [mounted])
        with pytest.raises(ProviderError, match=f"mounted at {mounted}; unmount it first"):
            ground.destroy(node)
    assert (node.directory / "work" / "precious").exists()
    assert ground.listed() == [node.identity]
    assert ground.destroy(node)


def test_a_node_with_an_empty_working_folder_stays_whole_while_a_disk_is_mounted_beside_it(
    ground, monkeypatch
):
    node = ground.create()
    (mounted := node.directory / "data").mkdir()

    with monkeypatch.context() as patch:
        patch.setattr(process_files, "mount_points_under", lambda _path: [str(mounted)])
        with pytest.raises(ProviderError, match="unmount it first"):
            ground.destroy(node)

    assert ground.listed() == [node.identity]
    assert (node.directory / "work").is_dir()


def test_a_disk_that_is_mounted_over_a_nodes_folder_keeps_its_files(ground, monkeypatch):
    node = ground.create()
    (node.directory / "identity.json").rename(node.directory / "precious")

    with monkeypatch.context() as patch:
        patch.setattr(process_files, "mount_points_under", lambda path: [str(path)])
        with pytest.raises(ProviderError, match="unmount it first"):
            ground.destroy(node)

    assert (node.directory / "precious").exists()


def test_mount_points_with_escaped_spaces_are_parsed_from_mountinfo(tmp_path, monkeypatch):
    table = tmp_path / "mountinfo"
    points = (rb"/srv/a\040b/job/data", rb"/srv/a\040b", rb"/srv/a\040bc/x")
    table.write_bytes(b"".join(b"36 35 98:0 / %s rw - ext4 /dev/root rw\n" % at for at in points))
    monkeypatch.setattr(process_files, "MOUNTS", table)
    assert mount_points_under(Path("/srv/a b")) == ["/srv/a b/job/data", "/srv/a b"]
    monkeypatch.setattr(process_files, "MOUNTS", tmp_path / "none")
    assert mount_points_under(Path("/srv/a b")) == []


@pytest.mark.process
def test_a_node_whose_folders_have_no_permissions_can_still_be_listed_and_destroyed(ground):
    node = ground.start("mkdir -p a/b; touch a/b/c; chmod 0 a/b a . .. ../..; exit 3")
    node.wait_lost()
    run = node.directory.parent
    if os.geteuid() == 0:  # For anyone else the provider has opened them to read the reports.
        assert [stat.S_IMODE(path.stat().st_mode) for path in (run, node.directory)] == [0, 0]
    assert ground.listed() == [node.identity]
    assert stat.S_IMODE(run.stat().st_mode) == 0o700
    other = ground.create("n-1")
    assert [ground.destroy(node), ground.destroy(other)] == [True, True]
    assert not node.directory.exists()


@pytest.mark.process
def test_a_node_that_got_many_files_is_removed_by_rm_without_following_links(
    ground, tmp_path, monkeypatch
):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/precious").touch()
    node = ground.create()
    (node.directory / "work/data").symlink_to(tmp_path / "data")
    (node.directory / "inputs.list").write_text("data\0" * MANY_FILES)
    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", Mock())
        assert ground.destroy(node)
    assert not node.directory.exists()
    assert (tmp_path / "data/precious").exists()


def test_remove_tree_returns_false_if_the_folder_could_not_be_removed(tmp_path, monkeypatch):
    (tmp_path / "kept").mkdir()
    for name in ("shutil.rmtree", "subprocess.run"):
        monkeypatch.setattr(name, Mock(side_effect=PermissionError("immutable")))
    assert remove_tree(tmp_path / "nothing")
    assert not remove_tree(tmp_path / "kept")


def test_a_local_node_fails_to_start_if_its_internal_log_is_a_named_pipe(ground):
    node = ground.create()
    os.mkfifo(node.directory / "keeper.log")
    with pytest.raises(ProviderError, match="the node's processes cannot be started"):
        ground.bootstrap(node)


def test_removing_a_flat_folder_does_not_follow_symlinks(tmp_path):
    theirs, lease, link = tmp_path / "theirs", tmp_path / "lease", tmp_path / "link"
    for folder in (theirs, lease):
        folder.mkdir()
    (theirs / "precious").touch()
    for place in (link, lease / "link"):
        place.symlink_to(theirs)

    assert not remove_flat_folder(link, ["precious"])
    assert remove_flat_folder(lease, ["link"])
    assert (theirs / "precious").exists()
    assert not lease.exists()


@pytest.mark.slow
def test_node_is_made_while_the_only_other_node_of_its_run_is_removed(ground, tmp_path):
    # given nodes that come and go, so that their run's directory is often empty
    leases = LeaseDirectories(tmp_path / "leases")

    def come_and_go(name):
        for _ in range(300):
            leases.remove(leases.create(ground.node(name).identity, {}, "digest"))

    # when several threads do that at once, then no create fails, and the run's directory goes
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(come_and_go, "ab"))
    assert not leases.path(ground.node().identity).parent.exists()
