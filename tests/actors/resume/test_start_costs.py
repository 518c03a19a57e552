"""Counts work that grows with the number of jobs, and that a start must not do twice."""

import os
import stat
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.reports.status import cluster_status
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider import ClusterState, expand_shape
from cluster_reconciler.decider.lives.groups import Groups
from cluster_reconciler.messages import ClusterShape, Lifecycle
from cluster_reconciler.messages.records import JobRecord
from tests.kits.decider.decider_words import T0


def jobs():
    plain = group("t")
    boot = replace(plain.boot, start_swactor_command="true", lifecycle=Lifecycle(restart="never"))
    return shape(replace(plain, boot=boot))


def counted(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def test_expanding_a_shape_checks_it_once():
    wanted = jobs()

    with counted(ClusterShape, "canonical") as checks:
        expand_shape(wanted)

    assert checks.call_count == 1


def test_a_status_counts_the_jobs_once():
    desired = expand_shape(jobs())

    with counted(Groups, "update") as counts:
        status = cluster_status(ClusterState(), desired, T0)

    assert (counts.call_count, status.converged) == (1, False)


def test_a_kept_log_is_copied_privately_without_its_links_or_attributes(tmp_path):
    # given a log with a restart, a link and a pipe
    old = output_folder(tmp_path / "old", "t-0")
    (old / "lives").mkdir(parents=True)
    (old / "1.0").write_text("line\n")
    (old / "lives/0.0").write_text("restart\n")
    (old / "2.0").symlink_to(old / "1.0")
    os.mkfifo(old / "3.0")
    found = SimpleNamespace(logs_of=lambda _: tmp_path / "old")
    files = KeptFiles(SimpleNamespace(name="x"), found)
    job = JobRecord(id="a", run="x", group="t", node="t-0", outcome="succeeded")
    run = RunFolder(tmp_path / "runs/1")

    # when it is copied, and then again over that copy
    with counted(os, "utime") as times:
        files.copy_logs([job], run)
        (old / "1.0").write_text("line\nmore\n")
        files.copy_logs([job], run)

    # then
    new = output_folder(run.path, "t-0")
    copied = {str(p.relative_to(new)): p.read_text() for p in new.rglob("*") if not p.is_dir()}
    assert copied == {"1.0": "line\nmore\n", "lives/0.0": "restart\n"}
    assert [stat.S_IMODE(p.stat().st_mode) for p in (new, new / "1.0")] == [0o700, 0o600]
    assert times.call_count == 0
