"""A grid that is edited, on real local nodes."""

from pathlib import Path

import pytest

from cluster_reconciler.actors.control.client.selection import find_run
from tests.kits.control.jobs import starts
from tests.kits.process.process_kit import wait_until

pytestmark = pytest.mark.slow


def write_grid(user, values, line="true"):
    Path("cluster.toml").write_text(
        f"name = 'job'\n[groups.t]\nmatrix = {{ x = {list(values)} }}\nrestart = 'never'\n"
        "outputs = ['saved']\nenv_file = 'variables'\n"
        f"command = 'set -e; echo $x >> {user.folder}/witness; echo $x | tee -a saved; {line}'\n"
    )
    Path("variables").write_text("x=overridden\n")


def results(user, code=0):
    nodes = user.json("status", code)["nodes"]
    return {n["values"]["x"]: Path(n["outputs"], "saved").read_text().split() for n in nodes}


def test_up_failed_runs_what_is_new_and_gives_each_task_only_its_own_files(user):
    # given a grid of which b has failed
    line = f"test $x != b -o -e {user.folder}/fixed"
    write_grid(user, "abc", line)
    assert "failed (x=b)" in user("up", code=5)
    assert "t-1: x=b" in user("logs t-1")
    Path("fixed").touch()

    # when rows are taken out for one run, and then come back in another order
    write_grid(user, "dc", line)
    user("up --failed")
    assert results(user) == {"c": ["c"], "d": ["d"]}
    write_grid(user, "edcba", line)
    user("up --failed")

    # then only the failed one has run twice, on its own outputs
    assert starts() == [*"abbcde"]
    assert results(user) == {x: [x] for x in "acde"} | {"b": ["b", "b"]}
    assert "x=d" in user("origin outputs/t-3")

    # and a plain start of a larger grid says what it repeats
    write_grid(user, "af")
    assert "repeats 1 task of the last run" in user("up")


@pytest.mark.parametrize("loses_store", [False, True])
def test_an_applied_grid_keeps_its_tasks_through_a_kill(user, loses_store):
    # given a run whose grid has got a value in front
    write_grid(user, "ab")
    user("up -d --keep")
    user("wait")
    write_grid(user, "cba")
    assert "+ t-2: added" in user("apply --yes")
    user("wait")
    assert "edit matrix" in user("scale t=5", code=2)
    folder = find_run(None)
    wait_until(lambda: folder.last_status().run.succeeded == 3, "the status is stored")

    # when its reconciler is killed, and the grid is edited again
    user.kill()
    if loses_store:
        folder.store.unlink()
    write_grid(user, "dabc")
    user("up -d --keep")
    user("wait")

    # then no result is another task's.  Without the store, only those after `apply` are proven.
    assert results(user) == {x: [x] for x in "abcd"}
    assert starts() == [*("aabbcd" if loses_store else "abcd")]


def test_values_of_a_command_stay_text(user):
    values = "--matrix 'x=a b,$(touch run),env:HOME' --matrix y=1"
    Path("show").write_text('printf "%s|" "$@" >> seen$CLUSTER_RECONCILER_INDEX')

    user(f"run {values} -- sh show '$x' '--y=${{y}}0' '' '$other'")
    told = user(f"""run {values} -- sh -c 'test -n "$x"'""")

    seen = [Path(f"seen{number}").read_text() for number in range(3)]
    assert seen == [f"{x}|--y=10||$other|" for x in ("a b", "$(touch run)", "env:HOME")]
    assert not Path("run").exists()
    assert "the command has no $y" in told and "has no $x" not in told
    assert "a value is missing" in user("run --matrix x -- true", code=2)
