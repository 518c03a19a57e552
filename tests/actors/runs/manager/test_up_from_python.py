"""`up(...)` starts a run in the background, and finds it again."""

import os
import shutil
import threading
from pathlib import Path

import pytest

from cluster_reconciler import (
    Budget,
    ClusterShape,
    Group,
    RequestRefused,
    RunFailed,
    ShapeFileError,
    connect,
    load_shape,
    up,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    active_run_folders,
    generated_shapes_dir,
)
from cluster_reconciler.actors.runs.manager.command_file import shape_file_for_python
from cluster_reconciler.actors.runs.manager.python_shape import shape_file_text, to_shape_file_data
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from tests.kits.control.customer import shop
from tests.kits.waiting import until

__all__ = ["shop"]

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]

SERVICE = {"groups": {"web": {"command": "sleep 600"}}}


def sweep(*values):
    wait = 'until [ -e "$HERE/go" ]; do sleep 0.05; done'
    command = f'echo $x >>"$HERE/ran"; {wait}; cat data >out'
    job = {"command": command, "restart": "never", "matrix": {"x": values}, "outputs": "out"}
    return {"groups": {"job": job | {"inputs": {"data": "data"}, "env": {"HERE": Path.cwd()}}}}


def loaded(shape, provider=""):
    content = shape_file_text(
        to_shape_file_data(shape, "mine", None, provider), provider, Path.cwd()
    )
    with shape_file_for_python("mine", Path.cwd(), content) as file:
        return load_shape(file, provider=provider)


def test_repeating_the_call_finds_the_run_in_every_state_and_repeats_no_job(user):
    # given
    Path("data").write_text("seven")
    first = up(sweep(1), name="mine", resume=True).status().run

    # when it is up, then it is found, and changes only on request
    assert up(sweep(1), name="mine", resume=True).status().run.pid == first.pid
    assert connect("mine").status().run.pid == first.pid
    content = Path(first.file).read_text()
    with pytest.raises(RequestRefused, match="another shape; pass apply=True"):
        up(sweep(3), name="mine")
    assert Path(first.file).read_text() == content
    assert len(up(sweep(1, 2), name="mine", apply=True).status().nodes) == 2

    # when its reconciler has died, then a new one takes over
    user.kill(name="mine")
    with pytest.raises(RequestRefused, match="another shape"):
        up(sweep(3), name="mine")
    run = up(sweep(1, 2), name="mine", resume=True)
    Path("go").touch()
    assert run.wait().run.succeeded == 2

    # when it has ended, then its results come back, even after its logs have expired
    assert up(sweep(1, 2), name="mine", resume=True).wait().run.succeeded == 2
    for ended in ended_runs():
        shutil.rmtree(ended.path)
    run = up(sweep(1, 2), name="mine", resume=True)
    assert (run.has_ended(), run.wait().run.succeeded, len(run.results().rows)) == (True, 2, 2)
    assert sorted(Path("ran").read_text().split()) == ["1", "2"]
    assert Path("outputs/job-1/out").read_text() == "seven"


def test_resume_warns_of_a_stale_result_although_a_new_row_runs(monkeypatch):
    Path("data").write_text("seven")
    Path("go").touch()
    up(sweep(1), name="mine", resume=True).wait()
    Path("data").write_text("eleven")
    said = []
    monkeypatch.setattr(logger, "warning", lambda text, *parts: said.append(text.format(*parts)))

    up(sweep(1, 2), name="mine", resume=True).wait()

    assert "1 stale (data has changed)" in "".join(said)


def test_a_shape_file_starts_and_only_wait_raises_for_its_failed_job():
    Path("cluster.toml").write_text('[groups.job]\ncommand = "exit 3"\nrestart = "never"')

    run = up()

    with pytest.raises(RunFailed):
        run.wait()


def test_the_hint_for_failed_jobs_names_the_python_argument(user):
    up(Group("job", command="exit 3", restart="never"), name="mine", wait=False)

    assert "the same Python call with `resume=True`" in user("wait mine", 5)


@pytest.mark.parametrize(
    "keys",
    [
        {"count": 0},
        {"count": 2, "ready": {"port": 80, "timeout": 0.5}, "verify": ["true"], "copy": "."},
        {"env": {"A": "literal:env:B", "C": "env:HOME"}, "args": ["a b"], "stop_signal": "INT"},
        {"restart_on": "same-machine", "workdir": "."},
        {"restart": "on-failure", "retries": 0, "matrix": {"b": ["1e-3", 2], "a": [1]}, "gpu": 1},
        {"restart": "never", "count": 2, "together": True, "checkpoints": "c", "summary": "s.json"},
        {"provider": "docker", "image": "python", "mounts": ["./:/code:ro"], "memory": "1g"},
        {"provider": "slurm", "restart": "never", "reuse": True, "parallel": 1, "time_limit": 60},
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_generated_file_describes_the_same_shape(keys):
    shape = ClusterShape(7, groups=[Group("a", command="true", **keys)], budget=Budget(total=5))

    assert loaded(shape).shape == shape.canonical()


def test_the_tasks_of_a_matrix_without_restart_finish_unattended_like_other_jobs():
    file = loaded({"groups": {"t": {"command": "true", "matrix": {"x": [1]}}}})

    assert file.resolve_jobs() is UnattendedJobs.FINISH_BY_DEFAULT


def test_a_provider_comes_from_the_project_with_its_budget():
    Path("cluster.toml").write_text(
        'budget = { total = 9, per_hour = 1 }\n[providers.lab]\nkind = "process"\nworkdir = "."'
    )

    shape = loaded(SERVICE | {"budget": {"per_hour": 2}}, "lab").shape

    assert shape.budget == Budget(per_hour=2, total=9)
    assert shape.groups[0].shape.options["workdir"] == os.getcwd()


@pytest.mark.parametrize(
    ("shape", "arguments", "error", "words"),
    [
        (SERVICE, {"name": None}, ValueError, "needs a name"),
        ("cluster.toml", {}, ValueError, "set them in the file"),
        (SERVICE, {"resume": "no"}, ValueError, "resume: expected"),
        (SERVICE, {"keep": "no"}, TypeError, "keep: found str"),
        (SERVICE, {"progress": 3}, TypeError, "progress: expected"),
        (SERVICE, {"provider": {"kind": "process"}}, TypeError, "belong in `providers`"),
        (3, {}, TypeError, "expected a path"),
        (SERVICE, {"providers": [object()]}, TypeError, "as in a shape file"),
        (SERVICE, {"providers": {"lab": object()}}, TypeError, "as in a shape file"),
        (SERVICE, {"accept_price": 2.5}, TypeError, "to limit the cost, set a `budget`"),
        (Group("a", command="true"), {"provider": "lab"}, ValueError, "provider='lab'"),
        ({"groups": {"a": {"comand": "x"}}}, {}, ShapeFileError, "shape: groups.a.comand: "),
        (SERVICE | {"controller": "head"}, {}, ShapeFileError, "only the command line"),
    ],
)
def test_a_wrong_call_is_refused_and_leaves_nothing(shape, arguments, error, words):
    with pytest.raises(error, match=words):
        up(shape, **{"name": "mine"} | arguments)

    assert (active_run_folders(), [*generated_shapes_dir().glob("*")]) == ([], [])


def test_neither_a_start_nor_a_change_rents_without_consent(shop):
    # given a plug-in beside the project's shape file
    shop.write(budget="total = 25")
    larger = {"groups": {"web": {"command": "sleep 600", "count": 2}}}

    with pytest.raises(RequestRefused, match=r"(?s)\$0.50 per hour.*accept_price=True"):
        up(SERVICE, name="mine", provider="shop")
    assert (shop.orders, active_run_folders()) == (0, [])

    run = up(SERVICE, name="mine", provider="shop", accept_price=True)
    with pytest.raises(RequestRefused, match=r"\$1.00 per hour"):
        up(larger, name="mine", apply=True, accept_price=lambda quote: quote.per_hour < 1)

    with pytest.raises(RequestRefused, match="returned 'no'; expected True or False"):
        up(larger, name="mine", apply=True, accept_price=lambda _: "no")

    assert up(SERVICE, name="mine").status().run.spend.budget_total == 25
    assert (run.down().drained, shop.orders, shop.machines) == (True, 1, 0)


def test_an_edited_job_never_gets_the_old_result_and_a_repeat_is_announced(monkeypatch):
    said = []
    monkeypatch.setattr(logger, "warning", lambda _, text: said.append(text))

    def printed(word, **options):
        before = {*threading.enumerate()}
        run = up(Group("job", command=f"echo {word}", restart="never"), name="mine", **options)
        run.wait()
        until(run.has_ended)
        # The reconciler marks the results as seen when it exits.  This thread waits for that exit.
        until(lambda: all(t.name != "reconciler" for t in {*threading.enumerate()} - before))
        return [line.text for line in run.logs()]

    assert printed("a") == ["a"]
    assert printed("b", resume="stale") == ["b"]
    ended_runs()[0].mark_results_unseen()
    with pytest.raises(RequestRefused, match="its results were never shown"):
        printed("c")
    assert printed("c") == ["c"]
    assert any("repeats 1 task that had finished; resume=True" in text for text in said)
