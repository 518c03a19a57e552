"""The installed build takes over a live run of the last release, and restarts and repeats nothing.

Each test follows docs/upgrading.md: the released build starts the run, its reconciler is killed,
and the installed build runs `up -d`. `files_of` only says where the test's shape file is.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from tests.compat.runs import (
    DATA,
    KEPT_JOBS,
    PROGRAM,
    await_states,
    files_of,
    nodes_of,
    until,
)
from tests.compat.scenarios import (
    CURVES,
    TEXTS,
    await_new_machine,
    begin_the_pipeline,
    cells,
    curves,
    ends_of,
    finish_the_pipeline,
    finish_the_stalled_update,
    finish_the_steered_sweep,
    finish_the_texts,
    providers_in,
)
from tests.kits.releases import build_of_process

pytestmark = [pytest.mark.process, pytest.mark.real_start]


@files_of("cfbb0b7")
def test_jobs_and_services_keep_running(project):
    """Of each group's jobs one ends before the kill, one without a reconciler, and one after."""
    old = project.use_release()
    early, between, late = ([f"job-here-{n}", f"job-there-{n}"] for n in range(3))
    jobs, services = sorted(early + between + late), ["service-here-0", "service-there-0"]
    for node in (*between, *late, *services):
        project.write(f"{node}.waits", "")

    def let_end(nodes):
        for node in nodes:
            os.remove(f"{node}.waits")

    def status_with(**counts):
        def fitting():
            status = project.one("status", "status")
            assert status["failure"] is None
            return status if counts.items() <= status["run"].items() else None

        return until(fitting, counts)

    project.use("upgrade.toml")
    project.ask("up -d --keep", build=old)

    # The new client, and the old reconciler.
    until(lambda: len(project.lines("ran")) == 8, "all starts")
    before = status_with(succeeded=2, running=6)
    assert not project.one("apply --dry-run", "plan")["changed"]
    [result] = project.one("exec service-there-0 -- cat code", "exec")["results"]
    assert result["stdout"] == "first"

    # No reconciler. An edit must not reach the nodes: they keep their snapshot.
    project.kill(before, signal.SIGKILL)
    project.write("app/code", "edited")
    all_pids = project.pids()
    let_end(between)
    until(lambda: len(project.pids()) == 4, "the end of two jobs")
    pids = project.pids()
    assert (len(all_pids), pids < all_pids) == (6, True)

    # The new reconciler, and the old nodes.
    project.ask("up -d --keep")
    after, same = status_with(succeeded=4, running=4), ("state", "attempt", "restarts", "machine")
    assert project.pids() == pids, "the upgrade has restarted nodes"
    for node in (*early, *late, *services):
        assert nodes_of(after, *same)[node] == nodes_of(before, *same)[node]
    assert after["run"]["spend"]["total"] > before["run"]["spend"]["total"]
    let_end(late)
    assert project.one("wait", "status")["run"]["succeeded"] == 6
    assert sorted(project.lines("ran")) == jobs + services, "a command has run twice"
    assert [project.lines(f"outputs/{node}/result") for node in jobs] == [[node] for node in jobs]
    assert sorted(project.lines("set-up")) == jobs
    assert set(project.said("logs job-here job-there")) == {(node, "hello") for node in jobs}
    until(lambda: project.lines("told"), "the notification")

    # A new life in the old folder.
    again = nodes_of(project.one("restart service-here service-there", "status"), "machine")
    for node in services:
        assert again[node] == nodes_of(before, "machine")[node]
        [result] = project.one(f"exec {node} -- cat result", "exec")["results"]
        assert result["stdout"].split() == [node] * 2
    assert sorted(project.lines("stopped")) == services

    down = project.one("down", "down")
    assert (down["drained"], down["left"], project.machines()) == (True, [], {})
    assert [json.loads(line)["event"] for line in project.lines("told")] == ["succeeded"]
    until(lambda: not project.pids(), "the end of the nodes")


@files_of("b118468")
def test_scaled_and_stopped_nodes_stay_as_they_are(project):
    """The logs and the events also go on."""
    old = project.use_release()
    pid = project.one("up -d", "status", build=old)["run"]["pid"]

    # The new client, and the old reconciler.
    assert [(one["name"], one["pid"]) for one in project.one("ps", "runs")["runs"]] == [
        ("kept", pid)
    ]
    assert not project.one("apply --dry-run", "plan")["changed"]
    project.one("scale there=2", "status")
    before = project.one("stop there-1", "status")
    hello = [("here-0", "hello"), ("there-0", "hello")]
    until(lambda: project.said("logs here-0 there-0") == hello, "the old output")
    events, pids, machines = project.ask("events"), project.pids(), project.machines()
    ready = {one["node"] for one in events if (one["type"], one["kind"]) == ("run_event", "ready")}
    assert (len(pids), ready >= {"here-0", "there-0"}) == (2, True)

    # The new reconciler, and the old nodes. What was scaled and stopped holds.
    project.kill(before, signal.SIGKILL)
    assert project.one("up -d", "status")["run"]["pid"] != pid
    assert project.pids() == pids, "the upgrade has replaced nodes"
    project.write("again", "")
    both = sorted([*hello, ("here-0", "again"), ("there-0", "again")])
    until(lambda: set(project.said("logs here-0 there-0")) == set(both), "old and new output")
    assert [line["text"] for line in project.one("status here-0", "status")["output"]] == [
        "hello",
        "again",
    ]
    same = "state", "attempt", "restarts", "machine"
    assert nodes_of(project.one("wait", "status"), *same) == nodes_of(before, *same)
    assert (project.pids(), project.machines()) == (pids, machines)
    assert project.ask("events")[: len(events)] == events
    assert project.one("restart nobody", "error", code=2)["exit_code"] == 2
    project.one("start there-1", "status")
    plan, status = project.ask("apply --yes")  # It undoes `scale`, and no more.
    assert (plan["kept"], plan["removed"], plan["replaced"], status["converged"]) == (2, 1, 0, True)
    assert project.pids() >= pids

    down = project.one("down", "down")
    assert (down["drained"], down["left"], project.machines()) == (True, [], {})
    until(lambda: not project.pids(), "the end of the nodes")


@files_of("682aad3")
def test_a_grid_keeps_its_pool_and_its_checkpoints(project):
    """Four tasks on two machines: one ends before the kill, one without a reconciler, one runs
    through the upgrade, and one begins after it."""
    old, rates = project.use_release(), ["1e-1", "1e-2", "1e-3", "1e-4"]
    for name in ("set", *(f"{lr}.waits" for lr in rates)):
        project.write(name, "data")
    project.write(".env", "WORD=later")
    project.use("grid.toml")
    project.edit("1e-3]", "1e-3, 1e-4]")
    project.edit("parallel = 1", 'parallel = 2\ninputs.set = "set"\nenv_file = ".env"')
    project.ask("up -d --keep", build=old)

    def begun(count):
        return until(lambda: len(ran := project.lines("ran")) >= count and ran, f"{count} starts")

    def node_of(lr):
        return f"trial-{rates.index(lr)}"

    # The new client, and the old reconciler.
    os.remove(f"{begun(2)[0]}.waits")
    early, between, late = begun(3)
    until(lambda: cells(project) == {node_of(early): (early, "first")}, "the first result")
    assert not project.one("apply --dry-run", "plan")["changed"]
    before, machines = project.saved(2, ["first"]), project.machines()
    assert nodes_of(before, "wait_kind")["best-0"] == ("after",)

    # No reconciler. An edit must not reach the last task.
    project.kill(before, signal.SIGKILL)
    project.write("app/code", "edited")
    os.remove(f"{between}.waits")
    until(lambda: len(project.pids()) == 1, "the end of a task")
    pids = project.pids()

    # The new reconciler, and the old machines. It goes on copying the checkpoints of the old task.
    project.ask("up -d --keep")
    ran = begun(4)
    assert sorted(ran) == rates, "a task has run twice"
    last = ran[-1]
    assert project.pids() > pids, "the upgrade has restarted a task"
    assert project.machines() == machines, "the upgrade has replaced a machine"
    os.remove(f"{last}.waits")
    running = node_of(late), ("running",)
    until(lambda: running in nodes_of(project.one("status", "status"), "state").items(), running)
    project.ask(f"exec {node_of(late)} -- sh -c 'echo $WORD $(cat set) >>ckpt/saves'")
    after, same = project.saved(1, ["first", "later data"]), ("attempt", "restarts", "runs_on")
    assert nodes_of(after, *same)[node_of(late)] == nodes_of(before, *same)[node_of(late)]
    os.remove(f"{late}.waits")
    project.ask("wait")
    assert sorted(project.lines("ran")) == rates, "a task has run twice"
    assert sorted(project.lines("set-up")) == ["trial.pool-0", "trial.pool-1"]
    assert (project.one("down", "down")["drained"], project.machines()) == (True, {})
    assert set(project.said()) >= {(node_of(lr), "hello") for lr in (between, late, last)}
    saves = dict.fromkeys(rates, "first") | {late: "first later data"}
    assert cells(project) == {node_of(lr): (lr, saves[lr]) for lr in rates}
    origins = project.ask("origin " + " ".join(f"outputs/{node_of(lr)}" for lr in rates))
    assert [origin["values"]["lr"] for origin in origins] == rates


@files_of("9567853")
def test_a_steered_sweep_keeps_its_tasks_and_their_metrics(project):
    """The new client steers the old reconciler. Then one task ends without a reconciler, one runs
    through the upgrade, and one begins after it."""
    project.kill(project.steer(build=project.use_release()), signal.SIGKILL)
    os.remove("1e-2.waits")
    until(lambda: "1e-2" in project.lines("ended"), "the end of a task")
    project.ask("up -d")
    until(lambda: "1e-5" in project.lines("ran"), "the queued task")
    os.remove("1e-3.waits")
    finish_the_steered_sweep(project)
    assert sorted(project.lines("ran")) == ["1e-1", "1e-2", "1e-3", "1e-5"], "a task has run twice"
    assert [curves(f"trial-{number}") for number in (0, 1, 2)] == [CURVES] * 3
    said = [text for _, text in project.said("logs trial-2")]
    assert said.count("step 1: loss 3") == said.count("step 3: loss 2") == 1


@files_of("7d3884cf")
def test_a_removed_node_stays_removed_and_a_task_keeps_its_environment(project):
    """The new client takes a node out of the old reconciler's service. Then one task of a matrix of
    files ends without a reconciler, one runs through the upgrade, and one begins after it."""
    project.use_files("gap.toml")
    before = project.open_a_gap(project.use_release())
    assert not project.one("apply --dry-run", "plan")["replaced"]
    project.kill(before, signal.SIGKILL)
    os.remove("b.txt.waits")
    until(lambda: "b.txt" in project.lines("ended"), "the end of a task")
    pids = until(lambda: len(found := project.pids()) == 3 and found, "two services and a task")

    project.ask("up -d")
    until(lambda: "d.txt" in project.lines("ended"), "the queued task")
    assert project.pids() >= pids, "the upgrade has restarted a node"
    os.remove("c.txt.waits")  # Only now does it use its environment.
    after, same = finish_the_texts(project), ("attempt", "restarts", "machine")
    for node in ("web-1", "web-2"):
        assert nodes_of(after, *same)[node] == nodes_of(before, *same)[node]
    assert sorted(project.lines("ran")) == [*TEXTS, "web", "web", "web"], "a command has run twice"
    assert project.one("down", "down")["drained"]


@files_of("70417f11")
def test_the_tasks_on_each_provider_of_a_list_keep_running(project):
    """The new client takes `lab` out of the old reconciler's list. Then the local task ends without
    a reconciler, those on `lab` and `shop` run through the upgrade, and one begins after it."""
    project.use_list("abcd", "off")
    for name in "abcd":
        project.write(f"{name}.waits", "")
    project.ask("up -d", build=project.use_release())
    on = {provider: name for name, provider in project.begun(3).items()}
    [last] = set("abcd") - set(on.values())
    until(lambda: project.one("status", "status")["run"]["running"] == 3, "three running tasks")
    project.unlist("lab")
    project.ask("apply --yes")
    before, machines = project.one("status", "status"), project.machines()
    entries = {one["provider"]: one["state"] for one in before["groups"][0]["providers"]}
    assert (entries["process"], entries["shop"]) == ("at_limit", "at_limit")

    store = Path(before["run"]["folder"], "store.json")
    until(lambda: '"former":{"sample"' in store.read_text(), "the stored edit")
    project.kill(before, signal.SIGKILL)
    os.remove(f"{on['process']}.waits")
    pids = until(lambda: len(found := project.pids()) == 2 and found, "the end of a task")

    project.ask("up -d")
    ran = project.begun(4)
    assert project.pids() > pids, "the upgrade has restarted a task"
    assert (ran.get(last), project.machines()) == ("process", machines)
    for name in (on["lab"], on["shop"], last):
        os.remove(f"{name}.waits")
    assert [one["node"] for one in project.one("wait", "status")["nodes"] if one["stale"]] == []
    table = project.one("results", "results")
    assert (providers_in(table), len(project.lines("ran"))) == (ran, 4), "a task has run twice"
    assert table["spent"]["shop"] > before["run"]["spend"]["by_provider"]["shop"]
    assert [project.lines(f"outputs/sample-{n}/made") for n in range(4)] == [[n] for n in "abcd"]
    until(lambda: not project.machines(), "the end of the rental")


@files_of("d88da291")
def test_tasks_keep_their_installed_packages_and_what_they_have_written(project):
    """Three tasks run through the upgrade. `retried` has written its model before, and writes
    nothing in its second try. `lazy` has only the file of its `setup`. `pooled` is on a list's
    pool. `late` begins after the upgrade, and `hang` goes silent while no reconciler runs."""
    project.use("upgrade.toml")
    shutil.copytree(project.kept / "shapes/app", "app", dirs_exist_ok=True)
    project.env["PATH"] = f"{PROGRAM.parent}:{os.environ['PATH']}"  # For uv.
    project.hold("retried", "lazy", "pooled")
    project.write("hang.prints", "")
    project.ask("up -d", build=project.use_release())
    until(lambda: len(project.lines("ran")) == 3, "three starts")
    running = dict.fromkeys(["train-0", "train-1", "pooled-0"], "running")
    await_states("upgrade", running)
    machines = project.machines()
    project.kill(project.one("status", "status"), signal.SIGKILL)
    os.remove("hang.prints")

    project.ask("up -d --no-wait")
    nodes = await_states("upgrade", running)
    assert (nodes["pooled-0"].runs_on, project.machines()) == ("pooled.pool@shop-0", machines)
    project.release("retried", "lazy", "pooled")
    status = project.one("wait", "error", code=5)["status"]

    assert sorted(project.lines("ran")) == ["late 1", "lazy 1", "pooled", "retried 1", "retried 2"]
    successes = dict.fromkeys(["train-0", "train-2", "pooled-0"], "succeeded")
    assert ends_of(status["nodes"]) == successes | {"train-1": "failed", "hang-0": "failed"}
    assert [project.lines(f"outputs/train-{n}/model") for n in (0, 2)] == [["retried"], ["late"]]
    assert nodes_of(status, "exit_code")["train-1"] == (0,)
    assert "silence_limit" in nodes_of(status, "error")["hang-0"][0]


@files_of("a26a2285")
def test_a_failover_is_kept_and_a_rolling_restart_is_completed(project):
    """See `Place.begin_services`. Only api-1, which still awaits its new machine, starts again."""
    project.use("services.toml")
    project.begin_services(project.use_release())
    machines, starts = project.machines(), project.lines("ran")
    [store] = project.state.glob("runs/*/store.json")
    until(lambda: store.read_text().count('"ready":true') == 2, "the stored readiness")
    os.kill(project.one("status", "status")["run"]["pid"], signal.SIGKILL)
    until(lambda: project.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")

    project.ask("up -d --no-wait")
    project.release("api-0", "api-1")
    nodes = await_new_machine("api-1", machines)

    assert project.lines("ran") == [*starts, "api-1"]
    assert {nodes["worker-0"].machine, nodes["api-0"].machine} <= machines.keys()
    assert nodes["worker-0"].failover.failed_on == ("lab",)
    assert project.one("down", "down")["drained"]


@files_of("35af908c")
def test_a_stalled_update_keeps_its_old_version(project):
    """See `Place.stall_update`. The takeover restarts no replica."""
    project.use("update.toml")
    project.stall_update(build=project.use_release())
    machines, starts = project.machines(), project.lines("ran")
    pid = project.one("status", "status")["run"]["pid"]
    assert build_of_process(pid) == project.build
    os.kill(pid, signal.SIGKILL)
    until(lambda: project.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")

    project.ask("up -d --no-wait")
    await_states("update", {"web-1": "running", "web-2": "running"})

    assert project.lines("ran") == starts
    finish_the_stalled_update(project, machines)


@files_of("35af908c")
def test_no_file_of_a_kept_cache_is_sent_again(project):
    """docs/reference/machines/ssh.md. A cache is valid only until its host reboots, so the kit
    cannot store one. Each file is random, so that compression cannot shrink it."""
    # Each run also sends the agent's program, which is much smaller than one of these files.
    size, sent = 8 * 10**6, project.path / "sent"

    def write(*names):
        for name in names:
            Path(name).write_bytes(os.urandom(size))

    def run_job(build=None):
        """Returns how many files' worth of bytes were sent. The job must get the present files."""
        sent.write_bytes(b"")
        project.ask("up", build=build)
        files = map(Path, ("app/weights", "data", "labels"))
        sums = [f"{sha256(file.read_bytes()).hexdigest()}  {file.name}" for file in files]
        assert project.lines("outputs/job-0/result") == sums
        return sent.stat().st_size // size

    project.write("cluster.toml", (project.kept / "cache.toml").read_text())
    project.use_fake_ssh()
    write("app/weights", "data", "labels")
    assert run_job(project.use_release()) == 3

    # when the installed build runs the job, then it sends none of the files
    assert run_job() == 0

    # when one input changes, then only that input is sent
    write("labels")
    assert run_job() == 1


@files_of("eccc0e8e")
def test_a_failing_check_and_the_rows_of_a_matrix_are_kept(project):
    """The old keeper reports the failing check to the new reconciler, and later that it passes.
    Of three tasks, one has succeeded, one runs and one is queued."""

    def is_web_0_warned_of():
        warnings = project.one("status", "status")["warnings"]
        return any("web-0" in line and "`ready`" in line for line in warnings)

    project.use("checks.toml")
    project.hold("web-0", "web-1", "seeded-1")
    pid = project.one("up -d", "status", build=project.use_release())["run"]["pid"]
    states = dict.fromkeys(["web-0", "web-1", "seeded-1"], "running") | {"seeded-0": "succeeded"}
    await_states("checks", states)
    assert not is_web_0_warned_of()
    project.write("web-0.fails", "")
    until(is_web_0_warned_of, "the old build's warning")
    assert build_of_process(pid) == project.build
    os.kill(pid, signal.SIGKILL)
    until(lambda: project.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")

    # when the installed build takes over
    project.ask("up -d --no-wait")
    await_states("checks", states)

    # then it knows of the failing check, until that passes
    until(is_web_0_warned_of, "the warning")
    (project.path / "web-0.fails").unlink()
    until(lambda: not is_web_0_warned_of(), "the warning's end")

    # and each command has run once, with its own row
    project.release("seeded-1")
    await_states("checks", {"seeded-1": "succeeded", "seeded-2": "succeeded"})
    assert project.one("down", "down")["drained"]
    assert sorted(project.lines("ran")) == ["seeded-0", "seeded-1", "seeded-2", "web-0", "web-1"]
    results = [project.lines(f"outputs/seeded-{number}/result") for number in range(3)]
    assert results == [["--no-aug 1"], ["--no-aug 2"], ["--large 1"]]


@files_of("472835fc")
def test_the_service_of_a_pipeline_keeps_its_version(project):
    """See `begin_the_pipeline`. The takeover applies neither the newer result nor the edits."""
    begin_the_pipeline(project, project.use_release())
    starts = project.lines("ran")
    project.kill(project.one("status", "status"), signal.SIGKILL)
    project.write("app/code", "second")
    project.env["NODE_MODE"] = "fast"

    project.ask("up -d")

    assert project.lines("ran") == starts
    finish_the_pipeline(project)


_DEFAULTS = """
name = "defaults"
providers.lab = { kind = "ssh", hosts = ["lab.invalid"], python = "@PYTHON@" }
"""
_JOB = """
[groups.on-{0}]
provider = "{0}"
restart = "never"
command = 'exec sh "$SCRIPT"'
env = {{ SCRIPT = "env:NODE_SCRIPT" }}
outputs = ["result"]
"""


@files_of("eccc0e8e")
def test_the_jobs_of_an_upgraded_run_finish_after_the_new_reconciler_is_killed(project):
    """The run does not set `unattended`.  The new reconciler runs in the foreground."""
    providers = "lab", "process", "shop"
    jobs = [f"on-{provider}-0" for provider in providers]
    project.write("cluster.toml", _DEFAULTS + "".join(map(_JOB.format, providers)))
    with open("cluster.toml", "a") as file:
        file.write(project.filled((KEPT_JOBS / "tables.toml").read_text()))
    project.write("bin/ssh", (DATA / "35af908c/ssh.sh").read_text())
    os.chmod("bin/ssh", 0o700)
    project.env["PATH"] = f"{project.path / 'bin'}:{os.environ['PATH']}"
    project.hold(*jobs)
    project.ask("up -d --yes", build=project.use_release())
    await_states("defaults", dict.fromkeys(jobs, "running"))
    pids = until(lambda: len(found := project.pids()) == 3 and found, "three commands")
    project.kill(project.one("status", "status"), signal.SIGKILL)

    # when the installed build has taken over, and is killed too
    def is_taken_over():
        [run] = project.one("ps", "runs")["runs"]
        return (run["pid"], run["running"]) == (up.pid, 3)

    with subprocess.Popen([PROGRAM, "up", "--yes"], env=os.environ | project.env) as up:
        try:
            until(is_taken_over, "the takeover")
            for job in jobs:
                project.ask(f"exec {job} -- true")
        finally:
            up.kill()

    # then the jobs finish alone
    assert project.one("ps", "runs")["runs"][0]["finishes_jobs"]
    assert project.pids() == pids
    project.release(*jobs)
    until(lambda: not project.pids(), "the end of the jobs")

    # and their results are kept
    assert project.one("wait", "status")["run"]["succeeded"] == 3
    assert sorted(project.lines("ran")) == jobs, "a job has run twice"
    assert all(Path("outputs", job, "result").exists() for job in jobs)
    until(lambda: not project.machines(), "the end of the rental")


_UP = """
from cluster_reconciler import up
job = {"command": 'exec sh "$SCRIPT"', "env": {"SCRIPT": "env:NODE_SCRIPT"}, "restart": "never"}
up({"groups": {"job": job}}, name="generated")
"""


@files_of("eccc0e8e")
def test_a_repeated_up_from_python_finds_its_run(project):
    project.hold("job-0")
    project.python("-c", _UP, build=project.use_release())
    await_states("generated", {"job-0": "running"})

    project.python("-c", _UP)
    project.kill(project.one("status generated", "status"), signal.SIGKILL)
    project.release("job-0")

    assert project.one("wait generated", "status")["run"]["succeeded"] == 1
    assert project.lines("ran") == ["job-0"]


@files_of("9567853")
def test_a_killed_script_gets_its_calls_back(project):
    """docs/reference/executor.md, "Resuming": one call has returned, one runs, and one waits."""
    env = {**os.environ, "PYTHONPATH": str(project.use_release())}
    env["PYTHONDONTWRITEBYTECODE"] = ""
    project.write("3.waits", "")
    with subprocess.Popen([sys.executable, "calls.py", "2", "3", "4"], env=env) as script:
        try:
            until(lambda: "3" in project.lines("ran"), "the second call")
            until(lambda: len(project.one("status calls", "status")["nodes"]) == 3, "the third")
        finally:
            script.kill()
    until(lambda: project.one("status calls", "status")["run"]["running"], "a running call")
    project.kill(project.one("status calls", "status"), signal.SIGKILL)
    os.remove("3.waits")
    assert project.python("calls.py", "2", "3", "4") == "[4, 9, 16]\n"
    assert sorted(project.lines("ran")) == ["2", "3", "4"], "a call has run twice"


@files_of("7d3884cf")
def test_a_killed_script_gets_its_large_calls_back(project):
    """docs/reference/calls.md: one call has returned, one runs, and one waits. What the released
    build has noted of a call's reading must still tell whether it is stale."""
    env = {**os.environ, "PYTHONPATH": str(project.use_release())}
    env["PYTHONDONTWRITEBYTECODE"] = ""
    project.use_files("gap.toml")
    os.remove("cluster.toml")
    project.write("c.waits", "")
    script = "calls.py", "a", "c", "d"
    with subprocess.Popen([sys.executable, *script], env=env) as process:
        try:
            until(lambda: "c" in project.lines("ran"), "the second call")
            until(lambda: len(project.one("status calls", "status")["nodes"]) == 3, "the third")
        finally:
            process.kill()
    until(lambda: project.one("status calls", "status")["run"]["running"], "a running call")
    project.kill(project.one("status calls", "status"), signal.SIGKILL)
    os.remove("c.waits")
    assert project.python(*script) == "[109, 125, 116]\n"
    assert sorted(project.lines("ran")) == ["a", "c", "d"], "a call has run twice"

    until(lambda: not any(project.state.glob("runs/[!.]*")), "the run's end")
    shutil.rmtree(project.state / "ended-runs", ignore_errors=True)  # A week has passed.
    project.write("texts/a.txt", "edited")
    assert project.python(*script) == "[136, 125, 116]\n"
    assert sorted(project.lines("ran")) == ["a", "a", "c", "d"], "a call that is not stale has run"
