"""Counts work that grows with the number of jobs, and that a start must not do twice."""

import os
import stat
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import cluster_status
from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.records import reader
from cluster_reconciler.actors.results.records.format import encode_record
from cluster_reconciler.actors.runs.control.run_dir import archiving
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume.kept_files import ReusedFilesInstaller
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider import ClusterState, expand_shape
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.executors.node.trees.listing import TreeBuilder
from cluster_reconciler.executors.sources.input_links import InputLinks
from cluster_reconciler.executors.sources.named_inputs import add_inputs_to_listing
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

    with counted(GroupCounts, "update") as counts:
        status = cluster_status(ClusterState(), desired, T0)

    assert (counts.call_count, status.converged) == (1, False)


def test_a_kept_log_is_copied_privately_without_its_links_or_attributes(tmp_path):
    # given a log with a restart, a link and a pipe
    old = node_log_folder(tmp_path / "old", "t-0")
    (old / "lives").mkdir(parents=True)
    (old / "1.0").write_text("line\n")
    (old / "lives/0.0").write_text("restart\n")
    (old / "2.0").symlink_to(old / "1.0")
    os.mkfifo(old / "3.0")
    found = SimpleNamespace(logs_of=lambda _: [tmp_path / "old"], outputs_root_of=lambda _: "")
    files = ReusedFilesInstaller(SimpleNamespace(name="x"), found)
    job = JobRecord(id="a", run="x", group="t", node="t-0", outcome="succeeded")
    run = RunFolder(tmp_path / "runs/1")

    # when it is copied, and then again over that copy
    with counted(os, "utime") as times:
        files.copy_logs([job], run)
        (old / "1.0").write_text("line\nmore\n")
        files.copy_logs([job], run)

    # then
    new = node_log_folder(run.path, "t-0")
    copied = {str(p.relative_to(new)): p.read_text() for p in new.rglob("*") if not p.is_dir()}
    assert copied == {"1.0": "line\nmore\n", "lives/0.0": "restart\n"}
    assert [stat.S_IMODE(p.stat().st_mode) for p in (new, new / "1.0")] == [0o700, 0o600]
    assert times.call_count == 0


def test_a_blank_log_of_a_success_is_not_copied(tmp_path):
    for node in "t-0", "t-1":
        node_log_folder(tmp_path / "old", node).mkdir(parents=True)
        (node_log_folder(tmp_path / "old", node) / "1.0").touch()
    found = SimpleNamespace(logs_of=lambda _: [tmp_path / "old"], outputs_root_of=lambda _: "")
    good = JobRecord(id="a", run="x", group="t", node="t-0", outcome="succeeded")
    bad = replace(good, id="b", node="t-1", outcome="failed")

    ReusedFilesInstaller(SimpleNamespace(name="x"), found).copy_logs(
        [good, bad], RunFolder(tmp_path / "r/1")
    )

    assert os.listdir(tmp_path / "r/1/output") == ["t-1"]


def test_an_archived_run_is_measured_once_and_still_counts_for_the_limit(tmp_path):
    def end_a_run():
        run = RunFolder(tmp_path / "runs/1")
        (run.path / "output").mkdir(parents=True)
        (run.path / "output/log").write_bytes(bytes(100_000))
        archiving.archive_run_folder(run)
        return len(ended_runs(run))

    # given three archived runs
    assert [end_a_run() for _ in range(3)] == [1, 2, 3]

    # when a fourth ends, and there is room for only two
    with patch.object(archiving, "BYTES_MAX", 290_000), counted(archiving, "_folder_size") as walks:
        left = end_a_run()

    # then only its two folders were walked
    assert (left, walks.call_count) == (2, 2)


def test_a_job_that_many_starts_keep_is_decoded_once_for_them(tmp_path):
    job = JobRecord(id="a", run="x", start="s0", group="t", node="t-0", outcome="succeeded")
    (tmp_path / ".results").mkdir()
    for number in range(5):
        (tmp_path / f".results/s{number}.jsonl").write_bytes(encode_record(job))

    with counted(reader, "decode_record") as decodings:
        found = reader.read_records([str(tmp_path)])

    assert [start.jobs for start in found.starts] == [{"a": job}] * 5
    assert decodings.call_count == 2


def test_the_files_of_a_shard_resolve_their_folder_once(tmp_path):
    # given files behind a linked folder, of which one is a link itself
    (tmp_path / "real").mkdir()
    (tmp_path / "texts").symlink_to("real")
    for name in "abc":
        (tmp_path / "real" / name).write_text(name)
    (tmp_path / "real/d").symlink_to("a")
    lister = TreeBuilder()

    with counted(os.path, "realpath") as lookups:
        add_inputs_to_listing(
            lister, {f"texts/{name}": f"{tmp_path}/texts/{name}" for name in "abcd"}, InputLinks({})
        )

    tree = lister.tree
    sources = [tree.sources[entry.key].path for entry in tree.entries[1:]]
    assert sources == [f"{tmp_path.resolve()}/real/{name}" for name in "abca"]
    assert lookups.call_count == 2
