"""A program adds the tasks of a run one by one."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SHAPE = """
name = "tune"

[groups.trial]
open_matrix = true
parallel = 1
command = "echo $x | tee score >> HERE/witness; while [ -e HERE/hold ]; do sleep 0.1; done"
restart = "never"
outputs = ["score"]
"""


@pytest.fixture(autouse=True)
def shape(user):
    Path("cluster.toml").write_text(SHAPE.replace("HERE", str(user.folder)))


def add(values):
    return connect().add_rows("trial", [{"x": value} for value in values])


def scores(values):
    nodes = add(values)
    until(lambda: all(job.result for job in connect().jobs(nodes)))
    return "".join(Path(job.outputs, "score").read_text().strip() for job in connect().jobs(nodes))


def finish(user):
    run = connect()
    run.close_matrix("trial")
    until(run.has_ended)
    return user("wait")


def test_added_rows_outlast_a_kill_and_an_apply(user):
    # given a run that waits for rows, and gets four
    user("up -d")
    assert "group trial waits for more rows" in user("status")
    assert scores("a") == "a"
    Path("hold").touch()
    assert add("bacd") == ["trial-1", "trial-0", "trial-2", "trial-3"]

    # when its reconciler is killed, and the file is started and applied again
    user.kill()
    user("up -d")
    user("apply --yes")
    until(lambda: "b" in starts())

    # then the rows go on, and only one that waits can be taken back
    assert connect().status().differences == ()
    assert connect().cancel_waiting(["trial-0", "trial-1", "trial-3"]) == ["trial-3"]
    Path("hold").unlink()
    assert "3 of 4 jobs succeeded, 1 cancelled" in finish(user)
    assert starts() == ["a", "b", "c"]


def test_the_advice_after_a_failure_omits_rerun_which_an_open_matrix_refuses(user):
    # given a task that leaves a file and fails
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace('; done"', '; done; false"'))
    user("up -d")
    assert scores("a") == "a"

    # when the run ends
    run = connect()
    run.close_matrix("trial")
    until(run.has_ended)

    # then only resuming is suggested
    said = user("wait", code=5)
    assert "--resume" in said and "--rerun" not in said


def test_a_takeover_with_another_command_does_not_answer_with_the_old_result(user):
    user("up -d")
    assert scores("a") == "a"
    until(lambda: any(event.kind == "result" for event in connect().events(steps=True)))
    user.kill()
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace("echo $x", "echo new-$x"))

    user("up -d --resume")

    assert scores("a") == "new-a"


def test_a_lost_store_loses_no_success_of_an_added_row(user):
    user("up -d")
    assert scores("ab") == "ab"
    folder = connect().status().run.folder
    until(lambda: sum(event.kind == "result" for event in connect().events(steps=True)) == 2)

    user.kill()
    Path(folder, "store.json").unlink()
    user("up -d")

    assert scores("cba") == "cba" and starts() == ["a", "b", "c"]


def test_more_rows_than_a_request_holds_are_refused_with_that_cause(user):
    user("up -d")

    with pytest.raises(RequestRefused, match="fewer or shorter rows"):
        add(f"{number:01000}" for number in range(2000))


def test_a_run_whose_client_never_comes_ends_by_itself(user):
    file = Path("cluster.toml")
    file.write_text(f"{file.read_text()}idle_timeout = '1s'")

    assert "so the run ends" in user("up")


def test_a_resumed_run_answers_added_rows_from_current_records(user):
    # given three results, of which one has been edited, and a later run that got no rows
    user("up -d")
    assert scores("abc") == "abc"
    finish(user)
    user("up -d --resume")
    finish(user)
    Path("outputs/trial-1/score").write_text("edited")

    # when they are asked for after a new row
    assert "old output folders" not in user("up -d --resume")
    assert scores("d") == "d" and scores("cba") == "cba"

    # then only the edited one has run again, and each has kept its folder
    assert starts() == ["a", "b", "b", "c", "d"]
    assert add("abcd") == ["trial-0", "trial-1", "trial-2", "trial-3"]
    assert "4 of 4 jobs succeeded" in finish(user)


def test_a_takeover_with_edited_inputs_drops_a_kept_result_whose_row_has_not_returned(user):
    # given a resumed run that keeps a result, and is killed before anybody asks for it
    file, data = Path("cluster.toml"), Path("data")
    file.write_text(file.read_text().replace("echo $x", "cat data") + 'inputs.data = "data"\n')
    data.write_text("old\n")
    user("up -d")
    assert scores("a") == "old"
    finish(user)
    user("up -d --resume")
    user.kill()

    data.write_text("newer\n")
    user("up -d --resume")

    assert not connect().status().nodes
    assert scores("a") == "newer"
