"""A grid that is edited, on real local nodes."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from tests.kits.control.jobs import starts
from tests.kits.file_trees import write
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write_grid(user, values, line="true", more=""):
    Path("cluster.toml").write_text(
        f"name = 'job'\n[groups.t]\nmatrix = {{ x = {list(values)} }}\nrestart = 'never'\n"
        "outputs = ['saved']\nenv_file = 'variables'\n"
        f"command = 'set -e; echo $x >> {user.folder}/witness; echo $x | tee -a saved; {line}'\n"
        + more
    )
    Path("variables").write_text("x=overridden\n")


def results(user, code=0):
    nodes = user.json("status", code)["nodes"]
    return {n["values"]["x"]: Path(n["outputs"], "saved").read_text().split() for n in nodes}


def test_resuming_a_run_with_an_edited_matrix_keeps_each_rows_outputs_with_that_row(user):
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
    assert "repeats 1 task that had finished" in user("up")


def start_by_mistake(user, values, line, more=""):
    """A plain start of a grown grid, which is ended when it has come to the task a."""
    write_grid(user, values, line, more)
    Path("hold").touch()
    assert "--resume" in user("up -d")
    until(Path("held").exists, "a runs again")
    user("down")
    Path("hold").unlink()


def holding(user):
    wait = f"rm saved; touch {user.folder}/held; sleep 100"
    return f"echo said $x; if [ $x = a -a -e {user.folder}/hold ]; then {wait}; fi"


def test_resuming_skips_tasks_that_finished_before_the_run_was_accidentally_started_from_scratch(
    user,
):
    # given a finished grid, and a plain start that has numbered its rows anew
    write_grid(user, "abc", holding(user), "parallel = 1")
    user("up")
    start_by_mistake(user, "cadb", holding(user), "parallel = 1")
    assert "would run 1 of these 4 jobs" in user("plan cluster.toml")

    # when
    said = user("up --failed")

    # then a and b stay, although c has taken the folder of a
    assert "--failed runs 1 of 4 jobs" in said
    assert starts() == [*"aabccd"]
    assert results(user) == {x: [x] for x in "abcd"}
    assert "said b" in (logs := user("logs t-1 --all")) and "said a" not in logs


def test_a_dependent_job_reruns_when_matrix_rows_are_added_or_removed(user):
    best = "[groups.best]\nafter = ['t']\nrestart = 'never'\ncopy = '.'\noutputs = ['all']\n"
    best += "command = 'cat outputs/t-*/saved > all'"
    seen = Path("outputs/best-0/all")
    Path(".gitignore").write_text("state*\n")  # The run changes these files while they are copied.
    write_grid(user, "ab", more=best)
    user("up")

    # when a row is taken out with its outputs, then the step runs without it
    write_grid(user, "a", more=best)
    Path("outputs/t-1").rename("aside")
    user("up --failed")
    assert seen.read_text().split() == ["a"]

    # when it comes back, then the step needs them
    write_grid(user, "ab", more=best)
    assert "needs the outputs of t-1" in user("up --failed", code=2)
    Path("aside").rename("outputs/t-1")
    user("up -d --keep --failed")
    user("wait")
    assert seen.read_text().split() == starts() == ["a", "b"]

    # when a row is applied after the step, then it runs again
    write_grid(user, "abc", more=best)
    assert "1 later job would run again after the changed ones: best-0" in user("apply --yes")
    user("wait")
    assert seen.read_text().split() == ["a", "b", "c"]


@pytest.mark.parametrize("way", ["killed after apply", "edited after a kill", "down"])
def test_a_dependent_job_reruns_for_a_new_matrix_row_even_after_a_reconciler_restart(user, way):
    # given a step that has succeeded, and a new row that takes its time
    best = "[groups.best]\nafter = ['t']\nrestart = 'never'\noutputs = ['all']\n"
    best += "command = 'cat outputs/t-*/saved > all'"
    line = f"until [ $x = a -o -e {user.folder}/go ]; do sleep 0.05; done"
    write_grid(user, "a", line, best)
    user("up -d --keep")
    user("wait")
    write_grid(user, "ab", line, best)
    if way != "edited after a kill":
        user("apply --yes --no-wait")
        until(lambda: "b" in starts(), "b runs")

    # when the next reconciler finishes that row, then the step has it too
    user("down") if way == "down" else user.kill()
    Path("go").touch()
    user("up -d --keep --failed" if way == "down" else "up -d --keep")
    user("wait")

    assert set(Path("outputs/best-0/all").read_text().split()) == {"a", "b"}


def test_a_task_removed_from_a_sweep_just_before_shutdown_resumes_from_its_outputs_when_added_back(
    user,
):
    hold = f'trap "until [ -e {user.folder}/go ]; do sleep 0.05; done; exit 1" TERM'
    run = f"touch {user.folder}/on; sleep 99 & wait"
    line = f"{hold}; test $x = a -o -e {user.folder}/go || {{ {run}; }}"
    write_grid(user, "ab", line)
    user("up -d --keep")
    until(Path("on").exists, "b runs")
    write_grid(user, "a", line)
    user("apply --yes --no-wait")
    folder = find_run(None)

    with ThreadPoolExecutor() as pool:
        ending = pool.submit(connect().down)
        until(StoredSource(folder).results, "the drain has begun")
        Path("go").touch()
        ending.result()

    write_grid(user, "ab", line)
    user("up --failed")
    assert results(user) == {"a": ["a"], "b": ["b", "b"]}


@pytest.mark.parametrize("loses_store", [False, True])
@pytest.mark.smoke
def test_tasks_of_a_matrix_edited_mid_run_keep_their_numbers_after_the_reconciler_is_killed(
    user, loses_store
):
    # given a run whose grid has got a value in front
    write_grid(user, "ab")
    user("up -d --keep")
    user("wait")
    write_grid(user, "cba")
    assert "+ t-2: added" in user("apply --yes")
    user("wait")
    assert "edit matrix" in user("scale t=5", code=2)
    folder = find_run(None)
    until(lambda: StoredSource(folder).last_status().run.succeeded == 3, "the status is stored")

    # when its reconciler is killed, and the grid is edited again
    user.kill()
    if loses_store:
        folder.store.unlink()
    write_grid(user, "dabc")
    user("up -d --keep")
    user("wait")

    # then no result is another task's.
    assert results(user) == {x: [x] for x in "abcd"}
    assert starts() == [*"abcd"]


def test_run_command_accepts_machine_reuse_flags_for_local_nodes_but_says_they_have_no_effect(user):
    Path("score").write_text("""echo '{"loss": '$x'}' > score.json""")
    options = "--copy . --summary score.json --parallel 1 --reuse --idle-timeout 1h"

    told = user(f"run --name trial --matrix x=2,1 {options} -- sh score")

    assert "reuse has no effect on kind process" in told
    rows = user.json("results trial --sort loss")["rows"]
    assert [(row["x"], row["loss"]) for row in rows] == [("1", 1), ("2", 2)]


def test_run_command_passes_matrix_values_literally_without_shell_expansion(user):
    values = "--matrix 'x=a b,$(touch run),env:HOME' --matrix y=1"
    Path("show").write_text('printf "%s|" "$@" >> seen$CLUSTER_RECONCILER_INDEX')

    user(f"run {values} -- sh show '$x' '--y=${{y}}0' '' '$other'")
    user(f"""run {values} -- bash -o pipefail -c 'test -n "$x"'""")

    seen = [Path(f"seen{number}").read_text() for number in range(3)]
    assert seen == [f"{x}|--y=10||$other|" for x in ("a b", "$(touch run)", "env:HOME")]
    assert not Path("run").exists()


def test_run_command_names_the_matrix_variables_that_the_command_does_not_use(user):
    output = user("""run --matrix x=a --matrix y=1 -- bash -o pipefail -c 'test -n "$x"'""")

    assert output.count("uses $x but not $y") == 1 and "--y '$y'" in output


def test_run_command_refuses_a_matrix_variable_without_values(user):
    assert "missing value" in user("run --matrix x -- true", code=2)


def test_a_tasks_matrix_values_are_substituted_into_its_outputs_and_summary_paths(user):
    # given a model of a run by hand in the code, and a value that looks like a glob
    write(user.folder / "app", {"runs/0.1/old.pt": "", "train.py": ""})
    Path("cluster.toml").write_text("""name = "job"
        [groups.t]
        matrix = { lr = ["0.1", "[1]"] }
        restart = "never"
        copy = "app"
        outputs = ["runs/$lr/*.pt"]
        summary = "${lr}_m.json"
        command = '''set -ef; mkdir -p runs/$lr runs/1; touch runs/$lr/m.pt runs/1/other.pt
            echo '{"loss": 2}' > ${lr}_m.json'''
    """)

    assert 'left out of the copy: "runs/0.1/old.pt"' in user("up")

    models = sorted(map(str, Path("outputs").rglob("*.pt")))
    assert models == ["outputs/t-0/runs/0.1/m.pt", "outputs/t-1/runs/[1]/m.pt"]
    assert [row["loss"] for row in connect("job").results().rows] == [2, 2]


def test_adding_a_task_whose_output_file_exists_in_the_code_folder_restarts_no_other_task(user):
    # given a model of c from a run by hand, a finished task a and a running task b
    def grid(values):
        line = f"test ! -e $x.pt; until [ $x != b -o -e {user.folder}/go ]; do sleep 0.1; done"
        write_grid(user, values, line, "copy = 'app'\ncheckpoints = ['$x.pt']")

    write(user.folder / "app", {"c.pt": "", "train.py": ""})
    grid("ab")
    user("up -d")
    until(lambda: connect("job").status().run.succeeded and starts() == [*"ab"])

    grid("abc")
    user("apply --yes")

    assert "no changes" in user("apply --yes")
    Path("go").touch()
    assert "stale" not in user("wait") + user("results")
    assert starts() == [*"abc"]
