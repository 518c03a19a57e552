"""Which changes in the folder of `copy` are new code for a run."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.results.records.same_code import CodeHashEquivalence
from cluster_reconciler.actors.runs.control.client.run import connection_of
from cluster_reconciler.actors.runs.manager.changes import file_edits
from cluster_reconciler.actors.runtime.snapshots import Snapshots
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.executors.sources import code, copied_files, fingerprints
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages import (
    BootSpec,
    ClusterShape,
    DesiredNodeShape,
    Lifecycle,
    RunNodeGroupSpec,
)
from tests.kits.file_trees import write
from tests.kits.folder_searches import complete_folder_searches  # noqa: F401
from tests.kits.ssh.hosts import run
from tests.kits.waiting import until

pytestmark = pytest.mark.process


MODEL = "groups: 32\nimage: {}\n"


@pytest.fixture
def project(user, monkeypatch):
    folder = write(user.folder / "project", {"model.yaml": MODEL.format(1)})
    monkeypatch.chdir(folder)
    return folder


def write_shape(name, count=1, more=""):
    Path(f"{name}.toml").write_text(
        f'name = "job"\n[groups.w]\ncount = {count}\ncopy = "."\n{more}\n'
        'command = "echo up; exec sleep 999"\nready.output = "up"'
    )


@pytest.mark.parametrize("more", ["", 'restart = "never"'], ids=["service", "job"])
def test_editing_a_shape_file_of_the_run_does_not_count_as_a_code_change(user, project, more):
    write_shape("cluster", 1, more)
    write_shape("big", 2, more)
    user("up -d")
    first = user.commands(1)

    # when the run's file is edited, and then another is used, no node restarts
    write_shape("cluster", 2, more)
    assert "copy" not in user("apply --yes")
    write_shape("big", 3, more)
    assert "copy" not in user("apply big.toml --yes")
    assert first < user.commands(3)

    # but a file that only looks like one is code
    write(project, {"model.yaml": MODEL.format(2)})
    assert "were edited (model.yaml); the new code restarts 3 nodes" in user("apply --yes")
    user("down")


def test_code_that_was_copied_with_a_globally_ignored_file_is_not_edited_after_an_upgrade(
    user, project, monkeypatch
):
    # given the code of a run of 0.11.0, which copied a file in the global ignore list
    run("git", "init", write(project, {"notes.tmp": ""}))
    old = code.fingerprint(project)
    write(user.folder, {"store.code/same-code.json": '{"shape_files": [], "is_narrowed": true}'})
    monkeypatch.setenv("XDG_CONFIG_HOME", str(write(user.folder, {"git/ignore": "*.tmp"})))

    def is_same_after_takeover():
        same_code = CodeHashEquivalence(user.folder / "store", is_resumed=True)
        same_code.record_equivalent_hashes([(str(project), ())])
        return same_code.is_code_unchanged(old, code.fingerprint(project), str(project))

    assert old != code.fingerprint(project) and is_same_after_takeover()
    write(project, {"new.py": ""})
    assert not is_same_after_takeover()


def test_a_code_fingerprint_saved_by_an_older_release_still_matches_until_a_file_is_edited(
    user, project
):
    # given the fingerprint of a release, which skipped the model and a committed file
    run("git", "init", write(project, {".gitignore": "log*", "logging.py": ""}))
    run("git", "add", "-f", ".")
    paths = copied_files.paths_to_copy(project, selection=copied_files.Selection.WITHOUT_GIT)
    old = fingerprints.scan_paths(str(project), paths).fingerprint(None)

    def is_same_after_takeover():
        same_code = CodeHashEquivalence(user.folder / "store.json", is_resumed=True)
        same_code.record_equivalent_hashes([(str(project), ())])
        return same_code.is_code_unchanged(old, code.fingerprint(project), str(project))

    assert old != code.fingerprint(project) and is_same_after_takeover()
    started_files.remember_started_shape_file("model.yaml")
    assert is_same_after_takeover()
    write(project, {"logging.py": "edited"})
    assert not is_same_after_takeover()


def test_job_outputs_are_excluded_from_the_code_copied_to_a_service(user, project):
    write(project, {"outputs/old-0/model": ""})
    write_shape("cluster")
    with open("cluster.toml", "a") as file:
        file.write('\n[groups.t]\nrestart = "never"\noutputs = "m"\ncommand = "touch m"')
    user("up -d --keep")
    user("wait")

    assert "outputs" not in user("exec w-0 -- ls")
    assert "edited" not in user("status")
    user("down")


def test_a_service_whose_code_copy_included_job_outputs_is_not_seen_as_edited_on_resume(
    user, project
):
    # given a service that has the outputs in its copy
    write(project, {"outputs/t-0/m": ""})
    old = code.fingerprint(project)
    write(user.folder, {"store.code/same-code.json": '{"shape_files": []}'})
    fetching = BootSpec(lifecycle=Lifecycle(outputs=("m",), outputs_to=f"{project}/outputs"))
    service = RunNodeGroupSpec(count=1, shape=DesiredNodeShape(options={"copy": str(project)}))
    shape = ClusterShape(groups=(service, RunNodeGroupSpec(count=1, boot=fetching)))

    # when the run is taken over, and fetches more
    snapshots = Snapshots(user.folder / "store", is_resumed=True)
    snapshots.with_snapshots(shape, {})
    write(project, {"outputs/t-1/m": ""})

    latest = code.fingerprint(project, group_copy_exclusions(service, shape))
    assert old != latest and snapshots.same_code.is_code_unchanged(old, latest, str(project))


def write_sweep(user, values, version):
    """Write tasks that note their code's version.  The task b then waits for the file `go`."""
    Path("cluster.toml").write_text(
        f'name = "job"\nretry.initial_delay = "20ms"\n[groups.t]\nmatrix.x = {list(values)}\n'
        'restart = "on-failure"\ncopy = "."\ncommand = "sh train.sh"'
    )
    Path("train.sh").write_text(
        f"echo $x-{version} >> {user.folder}/ran\n"
        f"while [ $x = b -a ! -e {user.folder}/go ]; do sleep 0.1; done"
    )
    (user.folder / "ran").touch()


def ran(user):
    return sorted((user.folder / "ran").read_text().split())


@pytest.mark.parametrize("values", ["ac", "c"], ids=["a row is added", "all rows are replaced"])
def test_apply_starts_a_new_task_once_and_with_the_edited_code(user, project, values):
    write_sweep(user, "a", "old")
    user("up -d --keep")
    user("wait")

    write_sweep(user, values, "new")
    user("apply --yes")
    user("wait")

    assert ran(user) == ["a-old", "c-new"]
    user("down")


def test_a_task_added_in_watch_mode_gets_the_edited_code_without_restarting_other_tasks(
    user, project
):
    write_sweep(user, "b", "old")
    user("up -d --watch --keep")
    until(lambda: ran(user), "b runs")

    write_sweep(user, "b", "new")  # The code is saved before the row.
    shape = Path("cluster.toml")
    shape.write_text(shape.read_text().replace("['b']", "['b', 'c']"))
    until(lambda: len(ran(user)) > 1, "c runs")
    (user.folder / "go").touch()
    user("wait")

    assert ran(user) == ["b-old", "c-new"]
    user("down")


@pytest.mark.parametrize("is_lost", [False, True], ids=["b goes on", "b starts again"])
def test_resuming_a_killed_run_with_an_edited_shape_file_starts_tasks_with_the_latest_code(
    user, project, is_lost
):
    # given a killed reconciler with a running task
    write_sweep(user, "b", "old")
    user("up -d")
    until(lambda: ran(user), "b runs")
    user.kill()
    for pid in user.processes("sh") if is_lost else ():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    # when the script is fixed and a row is added
    write_sweep(user, "bc", "new")
    user("up -d --keep")
    (user.folder / "go").touch()
    user("wait")

    # then only what was running has the old code, and is marked
    assert ran(user) == ["b-new"] * is_lost + ["b-old", "c-new"]
    assert [node["has_old_code"] for node in user.json("status")["nodes"]] == [not is_lost, False]
    user("down")


def test_resuming_a_killed_run_warns_that_a_running_task_still_has_the_old_code(user, project):
    write_sweep(user, "b", "old")
    user("up -d")
    until(lambda: ran(user), "b runs")
    user.kill()

    write_sweep(user, "b", "new")

    assert "were edited (train.sh), but t-0 got the old code" in user("up -d")
    assert ran(user) == ["b-old"]
    user("down")


def test_a_takeover_names_the_queued_tasks_with_old_code_and_apply_gives_them_the_new(
    user, project
):
    write_sweep(user, "bc", "old")
    with Path("cluster.toml").open("a") as file:
        file.write("\nparallel = 1")
    user("up -d")
    until(lambda: ran(user), "b runs")
    user.kill()
    Path("train.sh").write_text(Path("train.sh").read_text().replace("$x-old", "$x-new"))

    assert "and so will the queued t-1; `apply -r job` gives them" in user("up -d")
    user("apply --yes")
    (user.folder / "go").touch()
    user("wait")

    assert ran(user)[-1] == "c-new"


def test_result_records_are_excluded_from_the_code_copied_to_nodes(project):
    write(project, {".results/start.jsonl": ""})
    lifecycle = Lifecycle(outputs=("m",), outputs_to=str(project))
    group = RunNodeGroupSpec(count=1, boot=BootSpec(lifecycle=lifecycle))

    left_out = group_copy_exclusions(group, ClusterShape(groups=(group,)))

    assert copied_files.files_to_copy(project, left_out) == ["model.yaml"]


def test_a_failed_task_that_waits_for_its_turn_after_apply_counts_as_having_the_new_code(
    user, project
):
    # given a failed task, and a running one that takes the only turn
    script = f"echo $i-VERSION >> {user.folder}/ran; [ $i = 1 ] && exec sleep 999"
    shape = "[groups.t]\nmatrix = { i = [0, 1] }\nparallel = 1\nretries = 0\ncopy = '.'\n"
    write(project, {"cluster.toml": f"{shape}command = 'sh job.sh'", "job.sh": script})
    (user.folder / "ran").touch()
    ran = (user.folder / "ran").read_text
    user("up -d")
    until(lambda: "1-VERSION" in ran())

    # when an edit is applied
    write(project, {"job.sh": script.replace("VERSION", "new")})
    assert "2 restarted" in user("apply --yes --no-wait")
    until(lambda: "1-new" in ran())

    # then nothing is left to apply
    status = user("status")
    assert "1 queued" in status and "differs" not in status and "older code" not in status
    assert "no changes" in user("apply --dry-run")

    # and the state file says the same, which is all that `status` has between Slurm's passes
    run = connection_of(connect())
    stored = file_edits.with_unapplied_edit_notes(run.status(), run.folder)
    assert stored.differences == () and not any(node.has_old_code for node in stored.nodes)

    # and the task gets the new code, also after another change of the file
    write(
        project,
        {"cluster.toml": f"{shape}command = 'sh job.sh'\n[groups.u]\ncommand = 'sleep 999'"},
    )
    user("apply --yes --no-wait")
    user("cancel t-1")
    until(lambda: "0-new" in ran())
    user("down")
