"""What `gc --disk` removes from a state directory, and what it must leave."""

import errno
import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.disk import main
from cluster_reconciler.executors.node.disk.verdict import (
    FoundDiskItem,
    ItemKind,
    KeepReason,
    StateDirectoryUses,
    decide_keep_or_remove,
)
from cluster_reconciler.executors.node.environments.marker import is_environment_intact
from cluster_reconciler.executors.node.environments.once import build_environment_once
from cluster_reconciler.executors.node.reasons import failed_build_message

pytestmark = pytest.mark.process

HOST = os.uname().nodename
OLD, NEW = "a" * 16, "b" * 16
OWN_RUN, OTHER_RUN = f"{'1' * 12}-7", f"{'2' * 12}-7"


def tags_of(run):
    owner, number = run.split("-")
    return {"cluster-reconciler-owner": owner, "cluster-reconciler-run": number}


class State:
    """A made-up state directory, whose caller knows the run `OWN_RUN`."""

    def __init__(self, folder):
        self.root = folder / "state"
        self.squeue = folder / "squeue"
        self.write(f"host-{HOST}/host.json", json.dumps({"name": HOST}))
        self.queue("true")

    def queue(self, script):
        self.squeue.write_text(f"#!/bin/sh\n{script}\n")
        self.squeue.chmod(0o755)

    def write(self, path, text="x"):
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def environment(self, digest=OLD):
        link = self.root / f"environments/{digest}-01234567"
        link.parent.mkdir(exist_ok=True)
        build_environment_once(str(link), lambda folder: self.write(f"{folder}/bin/python"), [])
        return link.resolve()

    def node(self, folder, run=OWN_RUN, environment=None):
        self.write(f"{folder}/place.json", json.dumps({"tags": tags_of(run)}))
        if environment:
            self.write(f"{folder}/environment", str(environment))

    def ask(self, *, removes=True, digests=(), other_runs=()):
        request = {"state_dir": str(self.root), "removes": removes, "digests": digests}
        said = main.run_disk_gc_request(
            {**request, "runs": [OWN_RUN, "run-7"], "other_runs": other_runs}
        )
        self.errors = said["errors"]
        self.rows = {Path(row["path"]): row for row in said["items"]}
        return {at: "removed" if row["removed"] else row["reason"] for at, row in self.rows.items()}

    def files(self):
        return {path for path in self.root.rglob("*") if path.suffix != ".lock"}


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(subprocess, "run", without_sync(subprocess.run))
    return State(tmp_path.resolve())


def without_sync(run):
    return lambda words, **options: None if words[0] == "sync" else run(words, **options)


def link_of(environment):
    return environment.with_name(environment.name.partition(".")[0])


def test_an_unused_environment_is_listed_and_goes_only_when_asked(state):
    environment = state.environment()
    before = state.files()

    assert state.ask(removes=False) == {environment: "unused"}
    assert state.files() == before

    assert state.ask() == {environment: "removed"}
    assert [path.suffix for path in environment.parent.iterdir()] == [".lock"]
    assert is_environment_intact(str(state.environment()))


@pytest.mark.parametrize(
    "folder",
    [
        "run-7/w-0",
        "providers/second/run-7/w-0",
        f"host-{HOST}/cr-w-0",
        "host-sharing-the-disk/cr-w-0",
        "machines/cr-w-0.12",
        "machines/cr-w-0.12/task-3",
    ],
)
def test_the_folder_of_a_node_keeps_its_environment_without_any_process(state, folder):
    used, unused = state.environment(NEW), state.environment(OLD)
    state.node(folder.partition("/task")[0])
    state.write(f"{folder}/environment", f"/mounted/elsewhere/environments/{used.name}")

    verdicts = state.ask()

    assert (verdicts[used], verdicts[unused]) == ("in_use", "removed")
    assert is_environment_intact(str(link_of(used)))


def test_a_run_keeps_the_environment_of_a_step_that_has_no_node_yet(state):
    later, unused = state.environment(NEW), state.environment(OLD)

    assert state.ask(digests=[[NEW, "train"]]) == {later: "in_use", unused: "removed"}
    assert state.rows[later]["detail"] == "run train"


def test_a_process_without_a_folder_keeps_its_environment(state):
    environment = state.environment()
    env = {"VIRTUAL_ENV": str(environment)}
    with subprocess.Popen(
        ["/bin/cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env
    ) as cat:
        os.write(cat.stdin.fileno(), b"up")
        os.read(cat.stdout.fileno(), 2)

        assert state.ask() == {environment: "in_use"}


@pytest.mark.parametrize(
    ("trace", "reason"),
    [
        (lambda state: state.node(f"host-{HOST}/cr-w-0", OTHER_RUN), "other_run"),
        (lambda state: state.node(f"host-{HOST}/next-w-0", OTHER_RUN), "other_run"),
        (lambda state: state.write(f"host-{HOST}/cr-w-0/place.json", "{damaged"), "other_run"),
        (lambda state: state.write(f"host-sharing/cache/{OTHER_RUN}/held"), "other_run"),
        (lambda state: state.write("run-8/w-0/identity.json"), "other_run"),
        (lambda state: state.write("runs/8-abc/run.json"), "other_run"),
        (lambda state: state.write("run-7/w-0/build-environment.py"), "starting"),
        (lambda state: (state.root / "run-7").symlink_to("run-7"), "unchecked"),
    ],
)
def test_no_environment_goes_while_a_user_cannot_be_ruled_out(state, trace, reason):
    environment = state.environment()
    trace(state)

    assert state.ask()[environment] == reason
    assert is_environment_intact(str(link_of(environment)))


@pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")
def test_a_python_program_between_two_nodes_is_seen_by_its_lock(state):
    environment = state.environment()
    with state.write("run-8.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert state.ask() == {environment: "other_run"}

    assert state.ask() == {environment: "removed"}


@pytest.mark.parametrize(
    ("squeue", "reason"),
    [
        (f"echo 'job x {json.dumps(tags_of(OTHER_RUN))}'", "other_run"),
        ("echo 'job train.cr-w-0-1-0123456789ab a comment of the user'", "other_run"),
        ("echo 'job train.reconciler.012345 (null)'", "other_run"),
        ("exit 1", "unchecked"),
        (f"echo 'job x {json.dumps(tags_of(OWN_RUN))}'; echo 'job mine (null)'", "removed"),
    ],
)
def test_slurm_is_asked_for_jobs_that_have_no_folder(state, squeue, reason):
    environment = state.environment()
    (state.root / "machines").mkdir()
    state.queue(squeue)

    assert state.ask() == {environment: reason}


def test_an_environment_of_an_older_release_is_only_listed(state):
    environment = state.environment()
    (environment / "last-use").unlink()

    assert state.ask() == {environment: "older"}


def test_an_unfinished_build_goes_only_on_its_host_and_once_its_lock_is_free(state):
    here, there = (
        state.write(f"environments/{OLD}-01234567.{host}.89abcdef/half").parent
        for host in (HOST, "compute.example")
    )
    with state.write(f"environments/{OLD}-01234567.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert state.ask() == {here: "in_use", there: "other_host"}

    assert state.ask() == {here: "removed", there: "other_host"}


@pytest.mark.parametrize("file", ["build-environment.py", "environment"])
def test_a_node_that_starts_during_the_removal_keeps_a_whole_environment(state, monkeypatch, file):
    environment = state.environment()
    withdraw = main._hide_from_new_nodes

    def after_a_start(item, aside):
        state.write(f"run-7/w-0/{file}", str(environment))
        withdraw(item, aside)
        assert (environment / "bin/python").exists() and not is_environment_intact(
            str(link_of(environment))
        )

    monkeypatch.setattr(main, "_hide_from_new_nodes", after_a_start)

    assert state.ask()[environment] in {"starting", "in_use"}
    assert is_environment_intact(str(link_of(environment)))


@pytest.mark.parametrize("step", ["main._move_environment_aside", "main.shutil.rmtree"])
def test_an_interrupted_removal_leaves_no_environment_and_is_finished_later(state, step):
    environment = state.environment()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"{main.__package__}.{step}", lambda *_, **__: sys.exit())
        with pytest.raises(SystemExit):
            state.ask()

    assert not any(is_environment_intact(str(path)) for path in environment.parent.iterdir())
    assert [*state.ask().values()] == ["removed"]
    assert [path.suffix for path in environment.parent.iterdir()] == [".lock"]


def test_nothing_goes_that_a_link_leads_to(state, tmp_path):
    # given a link in an environment, and caches that were moved to another disk
    environment = state.environment()
    (precious := tmp_path / "data/precious").parent.mkdir()
    precious.touch()
    (environment / "data").symlink_to(precious.parent)
    (tmp_path / "scratch" / OTHER_RUN).mkdir(parents=True)
    (caches := state.root / f"host-{HOST}/cache").symlink_to(tmp_path / "scratch")

    assert state.ask() == {environment: "removed", caches / OTHER_RUN: "linked"}
    assert precious.exists() and (caches / OTHER_RUN).exists()


def test_the_folders_of_another_user_stay(state, monkeypatch):
    environment = state.environment()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    assert state.ask() == {environment: "foreign"}


@pytest.mark.parametrize("caches", [f"host-{HOST}/cache", "machines/code"])
def test_a_cache_goes_once_its_run_is_gone(state, caches):
    own, other = (state.write(f"{caches}/{run}/file").parent for run in (OWN_RUN, OTHER_RUN))
    state.node("machines/cr-w-0.12", OTHER_RUN)
    assert [state.ask()[cache] for cache in (own, other)] == ["in_use", "in_use"]

    (state.root / "machines/cr-w-0.12/place.json").unlink()

    assert state.ask()[other] == "removed"
    assert [*own.parent.iterdir()] == [own]


def test_an_idle_kept_cache_of_a_host_that_shares_the_disk_holds_nothing_back(state):
    record = json.dumps({"seconds": 60, "idle_since": 1, "bytes": 1})
    own, other = (
        state.write(f"host-{host}/cache/{OTHER_RUN}/keep.json", record).parent
        for host in (HOST, "sharing-the-disk")
    )
    environment = state.environment()

    assert state.ask() == {own: "removed", environment: "removed", other: "other_host"}


def test_a_cache_stays_while_an_agent_holds_it(state):
    held = state.write(f"host-{HOST}/cache/{OTHER_RUN}/held")
    with held.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)

        assert state.ask() == {held.parent: "in_use"}


def test_installers_go_only_with_the_last_environment_and_pythons_never(state):
    environment = state.environment()
    uv = state.write("environments/tools/x86_64-glibc2.36/uv")
    packages = state.write("environments/tools/x86_64-glibc2.36/mamba/pkgs/zlib").parent.parent
    pythons = state.write("environments/tools/python/cpython-3.12/python").parent.parent
    (environment / "last-use").unlink()
    assert {state.ask()[path] for path in (uv, packages, pythons)} == {"needed"}

    (environment / "last-use").touch()

    assert state.ask() == {pythons: "needed"} | dict.fromkeys(
        (environment, uv, packages), "removed"
    )


def test_results_logs_records_and_unknown_folders_are_never_removed(state):
    kept = "unfetched/w-0", "unfetched-run-7-w", f"host-{HOST}/kept/cr-w-0", "machines/kept/cr-w"
    others = "ended", "ended-runs", f"host-{HOST}/ended", "results", "job-w-0-1"
    for folder in (*kept, *others, "environments/mine", f"host-{HOST}/cache/mine", "mine"):
        state.write(f"{folder}/file")
    before = state.files()

    verdicts = {str(path.relative_to(state.root)): why for path, why in state.ask().items()}

    assert verdicts == dict.fromkeys(kept, "only_copy") | dict.fromkeys(others, "kept")
    assert state.files() == before


def test_hard_links_count_once(state):
    first, second = state.environment(OLD), state.environment(NEW)
    (first / "big").write_bytes(os.urandom(500_000))
    for folder in first, second:
        os.link(first / "big", folder / "same")

    state.ask(removes=False)

    assert 500_000 <= state.rows[first]["linked_size"] <= state.rows[first]["size"] < 600_000
    assert state.rows[second]["size"] < 100_000


def test_only_environments_and_caches_can_be_unused():
    unused = {
        kind
        for kind in ItemKind
        if decide_keep_or_remove(FoundDiskItem(kind, "/a"), StateDirectoryUses()).reason
        is KeepReason.UNUSED
    }

    assert unused == {ItemKind.ENVIRONMENT, ItemKind.CACHE, ItemKind.INSTALLER, ItemKind.LEFTOVER}


@pytest.mark.parametrize(
    ("error", "is_named"),
    [
        ("No space left on device", True),
        ("Disk quota exceeded", True),
        (OSError(errno.ENOSPC, "the disk has free inodes for only 3 of 50 files"), True),
        ("No such file", False),
    ],
)
def test_a_build_on_a_full_disk_names_the_remedy(error, is_named):
    text = failed_build_message(
        1, f"{'long ' * 200}{error}", has_requirements=True, has_install=False
    )

    assert ("`gc --disk`" in text) == is_named


@pytest.mark.parametrize("settings", ["", "_89abcdef"])
def test_the_environment_below_the_layers_of_install_is_known_by_its_digest(state, settings):
    link = state.root / f"environments/own_{NEW}{settings}-01234567-0123456789ab"
    link.parent.mkdir()
    build_environment_once(str(link), lambda folder: state.write(f"{folder}/bin/python"), [])
    environment = link.resolve()

    assert state.ask(digests=[[f"own_{NEW}", "train"]]) == {environment: "in_use"}
    assert state.ask() == {environment: "removed"}
