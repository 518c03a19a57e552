"""What any release has stored opens whole, and continuing it repeats no success and no call.

The tests ask through subcommands, JSON and documented names. So a later release may convert the
data, keep its own elsewhere, and add files, columns and keys.
"""

import json
import os
import shlex
import shutil
import tomllib
import warnings
from csv import DictReader
from datetime import timedelta
from pathlib import Path
from runpy import run_path

import pytest

from tests.compat.runs import (
    DATA,
    KEPT,
    KEPT_JOBS,
    WAIT,
    await_states,
    digests_of,
    files_of,
    nodes_of,
    rows_of,
    run,
    until,
)
from tests.compat.scenarios import (
    CURVES,
    DONE,
    WHOLE,
    await_new_machine,
    cells,
    curves,
    ends_of,
    finish_the_pipeline,
    finish_the_stalled_update,
    finish_the_steered_sweep,
    finish_the_texts,
    providers_in,
    trials,
)
from tests.kits.releases import LAST_RELEASE

pytestmark = [pytest.mark.process, pytest.mark.real_start]


# -- every release ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "trace", sorted(DATA.rglob("*.jsonl")), ids=lambda trace: str(trace.relative_to(DATA))
)
def test_trace_shows_every_message_of_an_old_trace(trace):
    """The decisions may have changed since, so a replay need not be equal."""
    _, *stored = map(json.loads, trace.read_text().splitlines())

    header, *shown = map(json.loads, run("trace", trace, "--json").splitlines())

    assert header["type"] == "header"
    assert [one["message"] for one in shown] == [one["message"]["type"] for one in stored]


@files_of(*(folder.name for folder in sorted(DATA.glob("*/")) if folder != KEPT))
def test_the_digests_stay_the_same(project):
    """With another one, an upgrade replaces the machine or restarts the job. `Group` agrees."""
    from cluster_reconciler import ClusterShape, Group, load_shape

    shutil.copytree(project.kept / "shapes", "shapes")
    os.chdir("shapes")
    kept = json.loads((project.kept / "digests.json").read_text())
    assert {name: digests_of(load_shape(name).shape) for name in kept} == kept
    tables = tomllib.loads(Path("groups.toml").read_text())["groups"]
    with warnings.catch_warnings(action="ignore"):  # Such as of a variable that is not set here.
        groups = [Group(name, **keys) for name, keys in tables.items()]
    assert digests_of(ClusterShape(groups=groups)) == kept["groups.toml"]


@files_of("9567853")
@pytest.mark.parametrize("script", ["notebook.py", "embedded.py", "calls.py"])
@pytest.mark.parametrize("release", ["9567853", LAST_RELEASE])
def test_a_script_that_a_release_has_finished_repeats_nothing(project, release, script):
    """`up`, `Cluster` and `ClusterExecutor` with `resume`. The released build runs the script
    first, because a call's key holds for one version of Python."""
    assert project.python(script, "2", "3", build=project.use_release(release)) == "[4, 9]\n"
    until(lambda: not any(project.state.glob("runs/[!.]*")), "the run's end")
    shutil.rmtree(project.state / "ended-runs", ignore_errors=True)  # A week has passed.
    assert project.python(script, "2", "3", "4") == "[4, 9, 16]\n"
    assert sorted(project.lines("ran")) == ["2", "3", "4"], "a success was repeated"
    if script == "calls.py":  # An edit of the function or of its module gets no old result.
        code = Path(script).read_text()
        project.write(script, code.replace("Answer(power", "Answer(1 + power"))
        assert project.python(script, "2") == "[5]\n"
        project.write(script, code)
        project.write("helper.py", "def power(n, exponent):\n    return -n\n")
        assert project.python(script, "3") == "[-3]\n"


# -- 0.1.0 -----------------------------------------------------------------------------------------


def test_the_summary_of_a_trace_of_0_1_0():
    summary = json.loads(run("trace", DATA / "trace.jsonl", "--summary", "--json"))

    nodes = [(one["node"], one["attempts"], one["failures"]) for one in summary["nodes"]]
    assert (summary["run_id"], nodes) == (41, [("web-0", 1, 0), ("worker-0", 2, 1)])


def test_a_state_directory_of_0_1_0(place):
    """A run of 0.1.0 that ended by `kill -9`: the next start reclaims its leases, and counts on."""
    state = place / "state" / "cluster-reconciler"
    for name, text in json.loads((DATA / "state.json").read_text()).items():
        if name.endswith("/"):
            (state / name).mkdir(parents=True, mode=0o700)
        else:
            (state / name).write_text(text)
    report = json.loads(run("up", "shape.toml", "--once", "--json"))
    assert (len(report["leftovers"]), report["left"]) == (2, [])
    assert min(node["attempt"] for node in report["nodes"]) > 3
    assert not (state / "run-41").exists()
    assert any((state / "ended").glob("run-41-web-0-*-1-*/stdout.log"))


# -- 0.2.0 -----------------------------------------------------------------------------------------


@files_of("b118468")
def test_the_digests_of_b118468(project):
    """With another digest, an upgrade replaces the running node."""
    from cluster_reconciler import load_shape
    from cluster_reconciler.executors.providers.digest import digest_of

    found = {
        f"{file.name} {node}": f"{digest_of(spec)} {digest_of(spec.boot)}"
        for file in [*(KEPT / "shapes").iterdir(), DATA / "shape.toml"]
        for node, spec in load_shape(file).shape.expand().items()
    }

    assert found == json.loads((KEPT / "digests.json").read_text())


@pytest.fixture
def stored(project):
    """The folder of a run whose reconciler was killed. Its rented machine is still there."""
    for name, text in json.loads((KEPT / "stored_run.json").read_text()).items():
        project.write(name, text)
    [folder] = project.state.glob("runs/*")
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


@files_of("b118468")
def test_a_stored_run_of_b118468_is_read(project, stored):
    from cluster_reconciler import RunStore, connect

    found = RunStore(stored / "store.json").read()
    assert {group.group_id: group.count for group in found.shape.groups} == {"here": 1, "there": 2}
    assert (list(found.shape.stopped), found.draining) == (["there-1"], False)
    kept = connect("kept")
    status = kept.status()
    assert (status.run.state, status.run.unattended) == ("unattended", 600)
    assert [node.state for node in status.nodes] == ["unknown", "unknown", "stopped"]
    assert [line.text for line in kept.logs("there-0", previous=True)] == ["hello"]
    assert [event.kind for event in kept.events("there-0")].count("ready") == 2


@files_of("b118468")
def test_a_stored_run_of_b118468_is_ended_without_its_file(project, stored):
    (project.path / "cluster.toml").unlink()
    assert project.one("status", "status", code=1)["run"]["pid"] is None
    assert project.one("down kept", "down")["drained"]
    assert (project.machines(), stored.exists()) == ({}, False)


@files_of("b118468")
def test_a_forgotten_machine_of_b118468_is_found(project, stored):
    """By its tags alone."""
    shutil.rmtree(stored)
    [machine] = project.one("gc cluster.toml --yes", "gc")["machines"]
    assert (machine["node"], machine["removed"], project.machines()) == ("there-0", True, {})


# -- 0.3.0 -----------------------------------------------------------------------------------------


@files_of("cfbb0b7")
@pytest.mark.parametrize(
    ("version", "sample"), [(2, "store-2.json"), (3, "store-3.json"), (4, "store-4.json")]
)
def test_a_store_of_cfbb0b7(project, version, sample):
    from cluster_reconciler import ClusterShape, Group, RunStore

    found = RunStore(shutil.copy(project.kept / sample, "store.json")).read()
    group = Group("web", **run_path("stored_groups.py")["GROUPS"][version])
    assert found.shape.expand() == ClusterShape(groups=[group]).expand()
    assert (found.notes, found.draining) == ({"mine": [version]}, False)


@files_of("cfbb0b7")
def test_a_killed_sweep_of_cfbb0b7_goes_on(project):
    """The last of its 52 results are only in `store.json.changes`. Its rented machine is there."""
    project.use("sweep.toml")
    project.restore("sweep.json")
    [machine] = project.machines()
    [found] = project.one("ps", "runs")["runs"]
    assert (found["name"], found["state"], found["unattended"]) == ("sweep", "unattended", 3600)
    assert (found["spend"]["machines"], found["spend"]["per_hour"]) == (1, 0.5)
    project.ask("up -d --keep")
    status = project.one("wait", "status")
    assert (status["run"]["succeeded"], project.lines("ran")) == (53, ["task-52"])
    assert nodes_of(status, "machine")["service-0"] == (machine,)
    assert status["run"]["spend"]["total"] >= found["spend"]["total"]
    assert (project.one("down", "down")["drained"], project.machines()) == (True, {})


@files_of("cfbb0b7")
def test_an_ended_run_of_cfbb0b7_is_read_and_continued(project):
    """One task has failed, so the step after it was skipped."""
    project.use("steps.toml")
    project.restore("ended_run.json")
    status = project.one("status", "status")
    ends = {"task-0": ("succeeded", 0), "task-1": ("failed", 3), "best-0": ("skipped", None)}
    assert (status["run"]["state"], nodes_of(status, "result", "exit_code")) == ("ended", ends)
    assert project.said("logs task-1") == [("task-1", "hello"), ("task-1", "no such column")]
    assert {"succeeded", "given_up", "fetched"} <= {one["kind"] for one in project.ask("events")}
    project.ask("wait", code=5)

    documents = {one["type"]: one for one in project.ask("up --failed")}
    report = documents["report"]
    assert ([one["result"] for one in report["results"]], project.lines("ran")) == (
        ["succeeded"] * 3,
        ["task-1"],
    )
    assert project.lines("outputs/best-0/all") == ["task-0", "task-1", "task-1"]
    assert report["spend"]["total"] > status["run"]["spend"]["total"] > 0
    assert (documents["quote"]["per_hour"], project.machines()) == (0.5, {})


@files_of("cfbb0b7")
def test_the_marks_of_cfbb0b7(project):
    """A total is not spent twice, and hosts stay out of use."""
    project.restore("marks.json")
    project.use("spent.toml")
    assert project.one("up", "report", code=6)["results"] == []
    project.write("cluster.toml", (KEPT_JOBS / "lab.toml").read_text())
    states = [host["state"] for host in project.one("hosts", "hosts")["hosts"]]
    assert states[:2] == ["drained", "gone"]


# -- 0.4.0 -----------------------------------------------------------------------------------------


@files_of("682aad3")
def test_the_ended_grids_of_682aad3_are_read_and_continued(project):
    """A run of older code, and one that lost its machine in its last task and was ended by `down`."""
    from cluster_reconciler import connect, list_runs

    project.use("grid.toml")
    project.restore("ended_grids.json")
    last, first = project.one("ps --all", "runs")["runs"]
    assert [(one["name"], one["succeeded"]) for one in (last, first)] == [("grid", 2), ("grid", 3)]
    assert [one.id for one in list_runs(ended=True)] == [last["id"], first["id"]]
    assert cells(project) == DONE
    best = connect().results(sort="val.loss").rows[0]
    assert (best["node"], best["data"], best["val.loss"]) == ("trial-1", "c4", 0.01)
    assert best["cost"] > 0 and best["duration"] is not None

    # The first run finds its files in `outputs/earlier/`.
    older = {node: (lr, "older") for node, (lr, _) in DONE.items()}
    assert cells(project, f"results {first['id']}") == older
    runs = connect(first["id"]), connect(last["id"])
    nodes = [node for run in runs for node in run.status().nodes if node.node in DONE]
    origins = project.ask(shlex.join(["origin", *(node.outputs for node in nodes)]))
    for node, origin in zip(nodes, origins, strict=True):
        known = {"run": "grid", "node": node.node, "code": node.code, "exit_code": 0}
        assert known.items() <= origin.items() and node.origin in origin["ids"]
        assert origin["values"] == {"lr": DONE[node.node][0], "data": "c4"}

    # Rows keep their nodes wherever they move. The lost task gets the copy of its checkpoint.
    project.edit("[1e-1, 1e-2, 1e-3]", "[1e-4, 1e-3, 1e-2, 1e-1]")
    results = project.one("up --failed", "report")["results"]
    assert sorted(project.lines("ran")) == ["1e-3", "1e-4"], "a success was repeated"
    assert [one["node"] for one in results if one["has_old_code"] or one["has_old_command"]] == []
    more = {"trial-2": ("1e-3", "first first"), "trial-3": ("1e-4", "first")}
    table = DictReader(project.python("-m", "cluster_reconciler", "results", "--csv").splitlines())
    assert {row["node"]: (row["lr"], row["saves"]) for row in table} == DONE | more
    assert (project.lines("outputs/best-0/all"), project.machines()) == (["first"] * 5, {})
    assert [row["saves"] for row in connect(first["id"]).results().rows] == ["older"] * 2
    assert [line.text for line in connect().logs("trial-0")] == ["hello"]


@files_of("682aad3")
def test_a_killed_grid_of_682aad3_goes_on(project):
    """Its pool's machine is lost. The last task gets its checkpoint, and the code of the snapshot.
    With "finish", `wait` starts the reconciler."""
    project.use("grid.toml")
    project.restore("killed_grid.json")
    [found] = project.one("ps --all", "runs")["runs"]
    assert (found["name"], found["pid"], found["finishes_jobs"]) == ("grid", None, True)
    assert cells(project) == DONE
    project.write("app/code", "edited")
    project.take_over_lost_machines("wait --timeout 1s", code=4)
    project.ask("wait")
    assert cells(project) == DONE | {"trial-2": ("1e-3", "first first")}
    assert (project.lines("ran"), project.lines("outputs/best-0/all")) == (["1e-3"], ["first"] * 4)


@files_of("682aad3")
def test_a_run_of_682aad3_comes_home_from_its_controller(project):
    """docs/reference/controller.md. It has ended there, and one of its two tasks has failed."""
    project.use_controller()
    project.restore("controller.json")
    project.edit("controller", "x-controller", to="here.toml")
    project.ask("up -d here.toml", code=2)  # A run cannot move.
    assert project.one("fetch", "fetch")["errors"] == []
    assert project.one("origin outputs/trial-0", "origin")["values"] == {"lr": "1e-1"}
    project.ask("up --failed")
    assert project.lines("ran") == ["1e-2"], "a success was repeated"
    assert cells(project) == DONE | {"trial-1": ("1e-2", "first first")}
    assert project.lines("outputs/trial-1/ckpt/saves") == ["first"] * 2


# -- 0.5.0 -----------------------------------------------------------------------------------------


@files_of("9567853")
def test_the_records_of_9567853_are_read_and_continued(project):
    """A copy of the project, with no state. It has a start with committed code, and one with a
    patch, in which 1e-3 has failed and 1e-4 was cancelled."""
    from cluster_reconciler import all_results

    project.use_sweep("matrix = { lr = [1e-1, 1e-2, 1e-3, 1e-4] }")
    project.restore("records.json")
    [patch] = Path("outputs/.results/patches").iterdir()
    cut = {"1e-3": ("failed", 1, 30), "1e-4": ("cancelled", 1, 30)}
    assert trials(project) == {"1e-1": WHOLE, "1e-2": WHOLE} | cut
    assert curves("trial-1") == CURVES
    assert dict(project.said("logs trial-2")) == {"trial-2": "step 2: loss 1"}
    origin = project.one("origin outputs/trial-1", "origin")
    assert (origin["values"], origin["commit"]["is_dirty"]) == ({"lr": "1e-2"}, True)
    rows = all_results("trial-0", columns=["loss.min", "score.max"]).rows
    found = [(row["commit"].endswith("+"), row["loss.min"], row["score.max"]) for row in rows]
    assert found == [(False, 1, 30), (True, 1, 30)]

    # No success may look stale or unknown, so each digest must be computed as it was.
    project.ask("up --stale")
    assert project.lines("ran") == ["1e-3"], "a success or a cancelled job was repeated"
    assert trials(project) == dict.fromkeys(["1e-1", "1e-2", "1e-3"], WHOLE) | {"1e-4": cut["1e-4"]}
    assert "+first" in patch.read_text()
    for name in ("app/code", "set", ".env"):
        before = Path(name).read_text()
        project.write(name, before + "2")
        assert nodes_of(project.one("status", "status"), "stale")["trial-1"][0], name
        project.write(name, before)

    # A script may read the files, also the new one.
    last = max(Path("outputs/.results").glob("*.jsonl")).read_text().splitlines()
    jobs = {job["node"]: job for job in (json.loads(line).get("job") for line in last) if job}
    known = {"outcome": "succeeded", "values": {"lr": "1e-3"}, "outputs": "trial-2"}
    assert known.items() <= jobs["trial-2"].items() and jobs["trial-2"]["numbers"]["score"] == 20


@files_of("9567853")
def test_a_killed_sweep_of_9567853_goes_on(project):
    """`store.json` 6 and `run.json` 4. Its two machines are lost, and it remembers `--provider`."""
    project.use_sweep("")
    project.restore("killed_sweep.json")
    project.take_over_lost_machines("up -d")
    status = project.one("status", "status")
    assert {group["provider"] for group in status["groups"]} == {"shop"}
    finish_the_steered_sweep(project)
    assert sorted(project.lines("ran")) == ["1e-2", "1e-3", "1e-5"], "a success was repeated"


# -- 0.6.0 -----------------------------------------------------------------------------------------


@files_of("7d3884cf")
def test_the_records_of_7d3884cf_are_read_and_continued(project):
    """A copy of the project, with no state or logs. It has files, shards, a table, code in a
    `workdir`, and a large output that was removed."""

    def stale():
        nodes = project.one("status", "status")["nodes"]
        assert [one["result"] for one in nodes] == ["succeeded"] * 13
        return {one["node"] for one in nodes if one["stale"]}

    project.use_files("files.toml")
    project.restore("records.json")
    assert cells(project, "results row", ("name", "rate")) == {
        "row-0": ("x", "1e-3"),
        "row-1": ("y", "0.50"),
    }
    assert project.one("origin outputs/text-1", "origin")["values"] == {"text": "texts/b.txt"}
    assert stale() == {"large-0"}

    # An edit must be noticed, so no digest may have become unknown.
    kept = {name: Path(name).read_text() for name in ("requirements.txt", "here/job.sh")}
    for name, text in kept.items():
        project.write(name, f"{text}\n# an edit\n")
    assert stale() == {*(f"text-{n}" for n in range(4)), "merge-0", "inplace-0", "large-0"}
    for name, text in kept.items():
        project.write(name, text)

    # Each file stays in its shard, each row keeps its node, and the large output has its digest.
    project.write("texts/b.txt", "edited\n")
    project.write("rows.csv", "name,rate\nz,1\ny,0.50\nx,1e-3\n")
    project.ask("up --stale")
    again = ["b.txt", "large", "merge", "shard-2", "z"]
    assert sorted(project.lines("ran")) == again, "a success was repeated, or a stale one kept"
    assert project.lines("outputs/shard-2/made") == ["edited", "four"]
    assert project.lines("outputs/merge-0/all")[::2] == ["one", "edited", "three", "four"]
    assert [project.lines(f"outputs/row-{n}/made") for n in range(3)] == [["x"], ["y"], ["z"]]


@files_of("7d3884cf")
def test_a_killed_run_of_7d3884cf_goes_on(project):
    """`store.json` 7, whose nodes are lost. The end of row-1 and the start of row-3 are in
    `status-changes.jsonl`, and not yet in `status.json`. The table is then cut to four rows."""
    project.use_files("gap.toml")
    project.use_table(106)
    project.restore("killed_gap.json")
    nodes = project.one("status", "status", code=1)["nodes"]
    ends = {one["node"]: (one["exit_code"], one["values"]) for one in nodes if one["result"]}
    rows = {f"row-{n}": (0, {"name": f"r{n}"}) for n in range(2)}
    assert (len(nodes), ends) == (112, rows | {"text-0": (0, {"text": "texts/a.txt"})})
    assert [one["attempt"] for one in nodes if one["node"] == "row-3"] == [10]
    project.use_table(4)
    project.write("web.waits", "")
    project.ask("up -d")
    finish_the_texts(project)
    until(lambda: project.lines("ran").count("web") >= 2, "two services")
    again = ["b.txt", "c.txt", "d.txt", "r2", "r3", "web", "web"]
    assert sorted(project.lines("ran")) == again, "a success was repeated"


@files_of("7d3884cf")
def test_the_large_calls_that_7d3884cf_has_finished_are_repeated_only_if_stale(project):
    """What the released build has noted of the files that a call has read must still count."""
    project.use_files("gap.toml")
    os.remove("cluster.toml")
    script = "calls.py", "a", "c", "d"
    assert project.python(*script, build=project.use_release("7d3884cf")) == "[109, 125, 116]\n"
    until(lambda: not any(project.state.glob("runs/[!.]*")), "the run's end")
    shutil.rmtree(project.state / "ended-runs", ignore_errors=True)  # A week has passed.

    project.write("texts/a.txt", "edited")

    assert project.python(*script) == "[136, 125, 116]\n"
    assert sorted(project.lines("ran")) == ["a", "a", "c", "d"], "a call that is not stale has run"


# -- 0.7.0 -----------------------------------------------------------------------------------------


@files_of("70417f11")
def test_the_records_of_70417f11_are_read_and_continued(project):
    """A copy of the project, with no state or logs. a, b and c have succeeded on three providers,
    d and e have made no output, and so f was skipped. `lab` has left the list."""

    def stale():
        nodes = project.one("status", "status")["nodes"]
        assert [one["result"] for one in nodes] == ["succeeded"] * 3 + ["failed"] * 2 + ["skipped"]
        return [one["values"]["name"] for one in nodes if one["stale"]]

    project.use_list("abcdef", "lab", "off")
    project.use_software()
    project.restore("records.json")
    table, done = project.one("results", "results"), {"a": "process", "b": "lab", "c": "shop"}
    assert (providers_in(table), table["spent"]["shop"] > 0) == (done, True)
    local, rented = project.ask("origin outputs/sample-0 outputs/sample-2")
    assert (local["python"], local["packages"]) == ("3.11.2", {"made-up": "1"})
    assert (rented["provider"], rented["cost"] > 0) == ("shop", True)
    assert stale() == []

    # A result is judged by its own file, and by the provider that made it, listed or not.
    project.write("reads/c.txt", "edited")
    project.edit('WHERE = "lab"', 'WHERE = "edited"')
    assert stale() == ["b", "c"]
    project.edit('WHERE = "edited"', 'WHERE = "lab"')

    # An edit of the list repeats nothing. The failures count from zero, and the spend goes on.
    project.edit('{ name = "process"', '{ name = "lab"')
    spend = project.one("up --stale", "report")["spend"]
    assert sorted(line[0] for line in project.lines("ran")) == [*"cdef"], "a success was repeated"
    assert spend["by_provider"]["shop"] >= table["spent"]["shop"]
    made = [line for n in range(6) for line in project.lines(f"outputs/sample-{n}/made")]
    assert made == ["a", "b", "edited", "d", "e", "f"]
    pins = project.python("-m", "cluster_reconciler", "origin", "outputs/sample-0", "--pins")
    assert "made-up==1" in pins.splitlines()


@files_of("70417f11")
@pytest.mark.parametrize("has_state", [False, True])
def test_the_scalars_of_70417f11_are_read_and_continued(project, has_state):
    """docs/reference/records.md: `.cluster-results/` alone, and with the same records in the state
    directory. It does not matter where the new ones go."""
    from cluster_reconciler import all_results, connect

    project.use("scalars.toml")
    project.restore("scalars.json")
    if not has_state:
        shutil.rmtree(project.state / "results")
    rows = all_results(columns=["name", "loss.max"]).rows
    assert [(row["name"], row["loss.max"]) for row in rows] == [("a", 3), ("b", 3)]
    project.edit('"b"]', '"b", "c"]')
    project.ask("up --stale")
    assert project.lines("ran") == ["c process"], "a success was repeated"
    assert [row["loss"] for row in connect().results().rows] == [2, 2, 2]
    assert [line.text for line in connect().logs("trial-0")] == ["loss 3", "loss 2"]


@files_of("70417f11")
def test_a_killed_list_of_70417f11_goes_on_and_rents_nothing(project):
    """`store.json` 8 and `run.json` 5. On `shop`, b has succeeded, c has made no output, and the
    budget has ended the rental of d. `off` was never used. a ran on `process`, and is lost."""
    project.use_list("abcd")
    project.restore("killed_list.json")
    [found] = project.one("ps", "runs")["runs"]
    spent = found["spend"]["by_provider"]["shop"]
    assert (found["pid"], found["spend"]["rentals_ended"], spent > 0) == (None, True, True)
    report = project.one("up", "report", code=5)
    assert sorted(project.lines("ran")) == ["a process", "d process"]
    ends = [one["result"] for one in report["results"]]
    assert ends == ["succeeded", "succeeded", "failed", "succeeded"], "c has made no output"
    assert report["spend"]["by_provider"]["shop"] == pytest.approx(spent, abs=1e-5)
    assert providers_in(project.one("results", "results"))["b"] == "shop"


@files_of("70417f11")
def test_a_killed_list_of_70417f11_goes_on_without_its_state_file(project):
    """By `store.json.providers`, `shop` may have tasks, and must answer first. `off` need not."""
    project.use_list("abcd")
    project.restore("killed_list.json")
    [store] = project.state.glob("runs/*/store.json")
    store.write_text("damaged")
    project.write("machines/broken.json", "its listing fails")
    project.ask("up --resume", code=2)
    assert project.lines("ran") == []
    os.remove("machines/broken.json")
    project.ask("up --resume")
    assert sorted(line[0] for line in project.lines("ran")) == [*"acd"], "a success was repeated"


# -- 0.8.0 -----------------------------------------------------------------------------------------


@files_of("d88da291")
def test_the_sampled_rows_of_d88da291(project):
    """A value that is drawn, rounded or spelt in another way makes a new task."""
    from cluster_reconciler import load_shape

    os.chdir(shutil.copytree(project.kept / "shapes", "shapes"))
    kept = json.loads((project.kept / "rows.json").read_text())
    assert rows_of(load_shape("groups.toml").shape) == kept


SEARCHED = dict.fromkeys(["trial-0", "trial-1", "trial-3", "final-0"], "succeeded")
SEARCHED |= {"trial-2": "pruned", "trial-4": "cancelled"}


@files_of("d88da291")
def test_the_ended_search_of_d88da291_is_read_and_continued(project):
    """A copy of the project, with no state. Its jobs have ended as in `SEARCHED`. No trial has
    written to `plots`."""
    project.use_search()
    project.restore("records.json")
    status = project.one("status", "status")
    assert ends_of(status["nodes"]) == SEARCHED
    verdict = {"number": "loss", "step": 2, "value": 2, "rank": 3, "among": 3}
    assert verdict.items() <= nodes_of(status, "pruned")["trial-2"][0].items()
    assert nodes_of(status, "unwritten_outputs")["trial-0"] == (["plots"],)
    assert cells(project, "results --sort loss --top 1", ["lr"]) == {"trial-0": ("0.0053",)}
    origin = project.one("origin outputs/final-0/table.json", "origin")
    assert "+WIDTH = 64" in project.lines(origin["untracked_patch"])
    assert [one["node"] for one in origin["read"][0]["results"]] == [
        "trial-0",
        "trial-1",
        "trial-3",
    ]

    # Only the new sample runs. It never ends by itself, and the old trials prune it.
    project.edit("samples = 5", "samples = 6")
    project.hold("trial-5")
    assert ends_of(project.one("up --stale", "report")["results"]) == SEARCHED | {
        "trial-5": "pruned"
    }
    assert set(project.lines("ran")) - {"trial-5"} == {"final-0"}, "a trial was repeated"
    rows = json.loads(Path("outputs/final-0/table.json").read_text())["rows"]
    assert [row["loss"] for row in rows if row["folder"]] == [0, 1, 3]
    assert project.one("gc --disk", "disk")["errors"] == []


@files_of("d88da291")
def test_a_killed_search_of_d88da291_goes_on_and_does_not_prune_its_exempt_trial(project):
    """`store.json` 9. trial-0 has succeeded, trial-1 ran, trial-2 is pruned, and trial-4 is
    cancelled. trial-3 was pruned too, but ran again after `start`, and so is exempt."""
    project.use_search()
    project.restore("killed_search.json")
    [found] = project.one("ps", "runs")["runs"]
    assert (found["pid"], found["succeeded"], found["pruned"]) == (None, 1, 1)
    project.allow_empty_plots()
    project.hold("trial-3", "trial-5")
    project.ask("up -d")
    await_states("search", {"trial-1": "succeeded"})
    until(lambda: "trial-3" in project.lines("ran"), "the poor loss of trial-3")

    # Once a later trial has been pruned, trial-3 has been judged too.
    project.edit("samples = 5", "samples = 6")
    project.ask("apply --yes")
    await_states("search", {"trial-5": "cancelled"})
    project.release("trial-3")

    assert ends_of(project.one("wait", "status")["nodes"]) == SEARCHED | {"trial-5": "pruned"}
    ran = [name for name in project.lines("ran") if name != "trial-5"]
    assert sorted(ran) == ["final-0", "trial-1", "trial-3"]


@files_of("d88da291")
@pytest.mark.parametrize("has_state", [False, True])
def test_an_interrupted_rerun_of_d88da291_is_completed(project, has_state):
    """A rerun of two successes was killed while trial-0 ran and trial-1 was queued. Neither
    success may count again."""
    project.use_search()
    project.restore("killed_rerun.json")
    project.allow_empty_plots()
    if not has_state:
        shutil.rmtree(project.state / "runs")

    report = project.one("up --resume", "report")

    assert sorted(project.lines("ran")) == ["final-0", "trial-0", "trial-1"]
    assert ends_of(report["results"]) == SEARCHED


@files_of("d88da291")
def test_a_killed_list_of_d88da291_completes_its_failover(project):
    """Task a has used its tries on `lab`, and waits for the pool on `shop`, where b ran. c has
    succeeded, d ran on `lab`, and e is queued. The command was then edited without restarts.
    queued-0 has left its queue for `full`, and is back. web-1 ran on `shop`. The rented
    machines are still listed, but have lost their nodes."""
    from cluster_reconciler import RunStore

    project.restore("killed_failover.json")
    [store], queue = project.state.glob("runs/*/store.json"), os.listdir("queue")
    [web] = (group for group in RunStore(store).read().shape.groups if group.group_id == "web")
    assert [one.stay for one in web.providers] == [None, timedelta(hours=4)]

    project.ask("up -d --no-wait")
    tasks = {f"task-{number}": "succeeded" for number in range(5)}
    nodes = await_states("list", tasks | {"web-0": "running", "web-1": "running"})

    # Task a avoids `lab`. Only e, which had not begun, gets the edited command.
    ran = sorted(line.split() for line in project.lines("ran"))
    assert ran[0] == ["a", "shop", "first"]
    assert [f"{name} {word}" for name, _, word in ran[1:]] == ["b first", "d first", "e second"]
    assert {nodes["web-0"].provider, nodes["web-1"].provider} == {"lab", "shop"}

    # queued-0 keeps its place, and does not try `full` again unless the user asks for that.
    words = "-m", "cluster_reconciler", "status"
    until(lambda: "hosts resume full" in project.python(*words), "the advice about `full`")
    assert (os.listdir("queue"), os.listdir("refused")) == (queue, []), "the move was repeated"

    assert project.one("down", "down")["drained"]
    assert (project.machines(), [*project.path.glob("lab/*.json")]) == ({}, [])


# -- 0.9.0 -----------------------------------------------------------------------------------------


@files_of("a26a2285", "472835fc")
@pytest.mark.parametrize(
    ("sample", "unfinished"), [("records.json", []), ("killed_search.json", ["other-0"])]
)
def test_a_search_by_epoch_is_continued(project, sample, unfinished):
    """Records of version 4, alone and with `store.json` 10 or 12. See `prune_by_epoch` in
    record_data.py."""
    project.use_search()
    project.restore(sample)
    project.write("app/untracked.py", "An edit of an excluded file makes nothing stale.")
    project.edit("[1, 2, 3]", "[1, 2, 3, 4]")

    nodes = project.one("up --stale", "report")["results"]

    assert sorted(project.lines("ran")) == [*unfinished, "trial-6", "trial-7"]
    ends = {f"trial-{n}": "succeeded" if n < 4 else "pruned" for n in range(8)}
    assert ends_of(nodes) == ends | {"other-0": "succeeded"}
    causes = {one["node"]: one["pruned"] for one in nodes if one["pruned"]}
    assert {cause["step"] for cause in causes.values()} == {0.5}
    assert [causes[f"trial-{n}"]["value"] for n in range(4, 8)] == [3, 13, 4, 14]
    assert max(cause["among"] for cause in causes.values()) <= 4, "the data sets were mixed"
    assert [node for node, cause in causes.items() if cause.get("cancelled")] == ["trial-5"]


@files_of("a26a2285")
def test_a_store_of_a26a2285_has_the_keys_of_its_shape_file(project):
    """`up` would hide a lost key, because it reads the shape file again."""
    from cluster_reconciler import RunStore

    project.restore("killed_search.json")
    [store] = (project.state / "runs").rename("runs").glob("*/store.json")  # Leaves no run to end.

    [boot] = (one.boot for one in RunStore(store).read().shape.groups if one.group_id == "trial")

    prune = boot.lifecycle.prune
    assert (prune.step, prune.after, prune.last_step, prune.within) == ("epoch", 0.5, 2, ("data",))
    assert boot.copy_exclude == ("untracked.py",)


@files_of("a26a2285")
def test_undoing_an_edit_that_failed_under_a26a2285_restores_the_result(project):
    """The job has succeeded. After an edit, it has failed at once under `up --stale`."""
    project.use("job.toml")
    project.restore("failed_edit.json")

    nodes = project.one("up --stale", "report")["results"]

    assert (ends_of(nodes), project.lines("ran")) == ({"job-0": "succeeded"}, [])


@files_of("a26a2285")
def test_a_host_that_a26a2285_has_drained_stays_drained(project):
    """Its file of marks has an extra key, which is not a host."""
    project.restore("marks.json")
    project.write("cluster.toml", (KEPT_JOBS / "lab.toml").read_text())

    hosts = project.one("hosts", "hosts")["hosts"]

    assert [host["state"] == "drained" for host in hosts] == [True, False, False]


@files_of("a26a2285")
def test_the_killed_services_of_a26a2285_complete_their_restart(project):
    """See `Place.begin_services`. lone-0 has also tried to move back to `full`, and ran on `shop`
    again. The rented machines are still listed, but have lost their nodes."""
    project.restore("killed_services.json")
    machines = project.machines()

    project.ask("up -d --no-wait")

    worker = await_new_machine("api-1", machines)["worker-0"]
    assert (worker.provider, worker.failover.failed_on) == ("shop", ("lab",))
    assert await_states("services", {"lone-0": "running"})["lone-0"].provider == "shop"
    assert project.one("down", "down")["drained"]
    assert (project.machines(), [*project.path.glob("lab/*.json")]) == ({}, [])


# -- 0.10.0 ----------------------------------------------------------------------------------------


def stale_jobs(place):
    """Why each job of the ended run is stale. `results` must mark the same jobs."""
    reasons = {one["node"]: one["stale"] for one in place.one("status", "status")["nodes"]}
    assert place.one("results", "results")["stale"] == [node for node in reasons if reasons[node]]
    return reasons


def accepted_edits(place, folder):
    """The changed and the removed files of each acceptance that `origin` lists."""
    accepted = place.one(f"origin {folder}", "origin")["accepted"]
    return [(one["changed"], one["removed"]) for one in accepted]


@pytest.fixture
def accepted(project):
    """Two jobs have succeeded. An edit of `code` was accepted for both, and then the removal of
    `plot.py` for job-0 alone."""
    project.use("jobs.toml")
    project.restore("accepted.json")
    project.write("app/code", "second")
    return project


@files_of("35af908c")
def test_a_result_that_35af908c_has_accepted_is_current_and_not_repeated(project, accepted):
    """docs/reference/resuming.md. The removal of `plot.py` was accepted only for job-0."""
    assert stale_jobs(accepted) == {"job-0": [], "job-1": ["plot.py has changed"]}
    assert accepted_edits(accepted, "outputs/job-0") == [(["code"], []), ([], ["plot.py"])]
    assert accepted_edits(accepted, "outputs/job-1") == [(["code"], [])]

    # when the run is resumed with the code that was accepted for both jobs
    accepted.write("app/plot.py", "")
    nodes = accepted.one("up --stale", "report")["results"]

    assert ends_of(nodes) == {"job-0": "succeeded", "job-1": "succeeded"}
    assert accepted.lines("ran") == []
    assert accepted.lines("outputs/job-0/result") == ["job-0 first"]
    assert accepted_edits(accepted, "outputs/job-0") == [(["code"], []), ([], ["plot.py"])]


@files_of("35af908c")
def test_the_acceptances_of_35af908c_are_withdrawn_latest_first(project, accepted):
    """docs/reference/resuming.md."""
    accepted.write("app/plot.py", "")

    [latest] = accepted.one("accept --undo --yes", "accept")["withdrawn"]
    [earlier] = accepted.one("accept --undo --yes", "accept")["withdrawn"]

    assert (latest["nodes"], latest["acceptance"]["removed"]) == (["job-0"], ["plot.py"])
    assert (earlier["nodes"], earlier["acceptance"]["changed"]) == (["job-0", "job-1"], ["code"])
    assert stale_jobs(accepted) == {"job-0": ["code has changed"], "job-1": ["code has changed"]}
    assert accepted_edits(accepted, "outputs/job-0") == []


@files_of("35af908c")
def test_a_result_in_a_former_outputs_folder_of_35af908c_is_found_and_not_repeated(project):
    """job-0 has succeeded into `outputs`, and after an edit of `outputs_to`, job-1 into `later`.
    The shape file names only `later`, and no state directory knows the run."""
    project.restore("former_outputs.json")
    assert stale_jobs(project) == {"job-0": [], "job-1": []}
    folders = [Path(row["folder"]) for row in project.one("results", "results")["rows"]]
    assert folders == [project.path / "outputs/job-0", project.path / "later/job-1"]
    assert project.said("logs job-0") == [("job-0", "job-0 is done")]

    nodes = project.one("up --resume", "report")["results"]

    assert ends_of(nodes) == {"job-0": "succeeded", "job-1": "succeeded"}
    assert project.lines("ran") == []
    results = [project.lines(f"{one['outputs']}/result") for one in nodes]
    assert results == [["job-0 first"], ["job-1 first"]]


@files_of("35af908c")
def test_a_killed_run_of_35af908c_keeps_its_encryption_and_its_machine(project):
    """A service on a rented machine with the option `encrypted`. The store is read before `up`,
    which would hide a lost option because it reads the shape file again."""
    from cluster_reconciler import RunStore

    project.restore("killed_encrypted.json")
    [machine], [store] = project.machines(), project.state.glob("runs/*/store.json")
    [vault] = RunStore(shutil.copy(store, "copy.json")).read().shape.groups
    assert dict(vault.shape.options) == {"encrypted": "true"}
    [found] = project.one("ps", "runs")["runs"]
    assert (found["name"], found["state"]) == ("encrypted", "unattended")

    project.ask("up -d")

    assert await_states("encrypted", {"vault-0": "running"})["vault-0"].machine == machine
    assert (project.one("down", "down")["drained"], project.machines()) == (True, {})


@files_of("35af908c")
def test_the_killed_update_of_35af908c_keeps_its_old_version(project):
    """docs/reference/changes.md. See `Place.stall_update`. The rented machines are still listed,
    but have lost their nodes, so each replica starts again. The first code is only in the store."""
    project.restore("killed_update.json")
    machines = project.machines()

    project.ask("up -d --no-wait")
    until(lambda: len(project.lines("ran")) >= 3, "three starts")

    assert sorted(project.lines("ran")) == ["web-0 broken", "web-1 first", "web-2 first"]
    await_states("update", {"web-1": "running", "web-2": "running"})
    finish_the_stalled_update(project, machines)


# -- 0.11.0 ----------------------------------------------------------------------------------------


@files_of("eccc0e8e")
def test_the_machines_that_jobs_of_eccc0e8e_have_lost_still_count(project):
    """A hopeless job rents `retries` + 3 machines. Each job in the sample has lost one, and waits
    for its next."""
    from cluster_reconciler import JobsFailed
    from tests.compat.losses import start_losing

    store = shutil.copy(project.kept / "store-losses.json", "store.json")
    cluster, rented = start_losing(store, pause=0.01)

    with cluster, pytest.raises(JobsFailed):
        cluster.wait_finished(timeout=WAIT)

    assert (rented.count("spot-0"), rented.count("upload-0")) == (4, 2)


# -- 0.12.0 ----------------------------------------------------------------------------------------


@files_of("472835fc")
def test_the_service_of_a_killed_pipeline_keeps_its_version(project):
    """See `begin_the_pipeline`. The rented machine is still listed, but has lost its node. The
    first code and the variable's first value are only in the store."""
    project.restore("killed_pipeline.json")
    assert project.one("ps", "runs")["runs"][0]["finishes_jobs"]
    project.write("app/code", "second")
    project.env["NODE_MODE"] = "fast"

    project.ask("up -d")

    assert project.lines("served") == ["plain first first first"]
    finish_the_pipeline(project)
    assert "train-0" not in project.lines("ran"), "a success was repeated"
