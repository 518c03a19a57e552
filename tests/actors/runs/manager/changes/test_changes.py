"""What `apply` refuses, and what its plan says of results."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from cluster_reconciler.actors.runs.manager.changes import live_settings
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from tests.kits.control.jobs import starts, write_jobs
from tests.kits.waiting import until

JOB = 'restart = "never"\nprovider = "lab"\n'
LAB = '[providers.lab]\nkind = "process"\n'
FIRST_ENDS = "test $CLUSTER_RECONCILER_INDEX = 0 || exec sleep 300"


@pytest.fixture
def half_done_sweep(user):
    """Start a sweep of two tasks, and return the run once the first task has succeeded."""
    write_jobs(user, FIRST_ENDS, JOB + LAB, count=2)
    user("up -d")
    run = connect()
    until(lambda: run.status().run.succeeded == 1 and len(starts()) == 2)
    return run


@pytest.mark.process
def test_apply_command_refuses_to_change_the_kind_of_a_provider(user, half_done_sweep):
    run = half_done_sweep
    generation = run.status().generation

    docker = '[providers.lab]\nkind = "docker"\nimage = "python"'
    write_jobs(user, "other", JOB + docker, count=2)
    said = " ".join(user("apply --yes", 2).split())

    assert "providers.lab.kind has changed" in said
    assert "`down` and start it with `up -d --resume`" in said
    assert run.status().generation == generation


@pytest.mark.process
def test_changing_the_resources_of_a_half_finished_job_reruns_only_the_unfinished_task(
    user, half_done_sweep
):
    run = half_done_sweep
    write_jobs(user, FIRST_ENDS, JOB + "shape.disk_gb = 5\n" + LAB, count=2)

    plan = run.plan(Path("cluster.toml"))
    assert (plan.kept, plan.replaced, plan.repeated) == (1, 1, ())
    assert plan.lines[0] == "= task-0: kept with the result; `restart` would run it again"

    run.apply(plan)
    until(lambda: len(starts()) == 3)
    assert starts() == ["task-0", "task-1", "task-1"]


@pytest.mark.process
def test_a_time_limit_ends_the_hung_task_and_leaves_the_success_current(user, half_done_sweep):
    run = half_done_sweep
    write_jobs(user, FIRST_ENDS, JOB + 'time_limit = "200ms"\n' + LAB, count=2)

    plan = run.plan(Path("cluster.toml"))
    assert (plan.restarted, plan.repeated) == (1, ())
    assert plan.lines[:4] == (
        "= task-0: kept with the result; `restart` would run it again",
        "~ task-1: restarted on the same machine",
        '    time_limit: nothing -> "200ms"',
        "    nodes that have failed run again",
    )

    run.apply(plan)
    assert "time_limit" in user("wait", JOBS_FAILED)
    assert "stale" not in user("results")
    assert starts().count("task-0") == 1


@pytest.mark.parametrize(("kind", "refused"), [("slurm", "state_dir"), ("process", None)])
def test_changing_the_state_dir_of_a_live_run_is_refused_for_the_slurm_provider_but_not_the_process_provider(
    kind, refused
):
    old, new = (ProviderEntry(kind, {"state_dir": folder}) for folder in ("/a", "/b"))

    assert live_settings._changed_location_key(old, new) == refused


def test_plan_command_shows_a_changed_provider_option_by_its_file_key_and_not_its_internal_path(
    user,
):
    text = '[providers.lab]\nkind = "slurm"\ntime = "{}"\n[groups.t]\ncommand = "x"\n' + JOB
    Path("old.toml").write_text(text.format("1h"))
    Path("new.toml").write_text(text.format("2h"))

    assert '    time: "1h" -> "2h"\n    nodes that have failed' in user(
        "plan new.toml --from old.toml"
    )
    [group] = user.json("plan new.toml --from old.toml")["groups"]
    assert [(one["path"], one["key"]) for one in group["changes"]] == [
        ("shape.options.time", "time")
    ]
