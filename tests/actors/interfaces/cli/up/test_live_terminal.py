"""The live view of `up` in tmux: what a person sees, and that the terminal is restored."""

import pytest

from tests.kits.cli.terminal_kit import needs_tmux, scene, terminal
from tests.kits.waiting import until

__all__ = ["scene", "terminal"]

pytestmark = [pytest.mark.process, needs_tmux]

UP = '"$PY" program.py up shape.yaml'


def count(rows, text):
    return sum(text in row for row in rows)


def test_the_live_view_updates_below_the_events_and_is_cleared_on_exit(terminal, scene):
    scene.set(groups={"web": 2, "worker": 3}, events=[["ready", "web-0", "ready"]])
    shell = terminal(80, 24)
    shell.type(UP)
    seen = shell.wait_for("03:04:05 web-0 ready", "NODE", "Ctrl-C stops them")
    scene.set(nodes={"web-1": "it was ended by SIGKILL"})
    failing = shell.wait_for("4 of 5 nodes are running, 1 starting", "it was ended by SIGKILL")
    shell.press("C-c")
    ended = shell.wait(lambda rows: "$" in rows[-1] and "drained" in "\n".join(rows))

    names = ["web-0", "web-1", "worker-0", "worker-1", "worker-2"]
    assert [row.split()[0] for row in seen[-6:]] == ["NODE", *names]
    first = failing.index(next(row for row in failing if row.startswith("NODE"))) + 1
    assert [row.split()[0] for row in failing[first : first + 3]] == ["web-1", "it", "web-0"]
    assert count(failing, "03:04:05") == count(failing, "NODE") == 1
    assert count(ended, "worker-1") == count(ended, "NODE") == 0
    assert count(ended, "drained: nothing is left") == 1
    assert shell.cursor_is_visible()


def test_a_long_failure_line_wraps_between_words(terminal, scene):
    cause = "exited with code 1: ModuleNotFoundError: No module named 'torch' (restart 3 in 4 s)"
    scene.set(events=[["failed", "worker-1", cause]])
    shell = terminal(80, 24)
    shell.type(UP)
    rows = shell.wait_for("(restart 3 in 4 s)")
    first = next(n for n, row in enumerate(rows) if "worker-1" in row)
    assert rows[first : first + 2] == [
        "03:04:05 worker-1 exited with code 1: ModuleNotFoundError: No module named",
        "    'torch' (restart 3 in 4 s)",
    ]


def test_up_with_the_once_flag_leaves_the_node_table_on_the_screen(terminal, scene):
    scene.set(groups={"web": 2}, converged=False, nodes={"web-0": "starting"})
    shell = terminal(80, 24)
    shell.type(f"{UP} --once")
    shell.wait_for("1 of 2 nodes are running", "its checks")
    scene.set(converged=True, nodes={})
    ended = shell.wait_for("drained: nothing is left")
    assert (count(ended, "  running  "), count(ended, "WAITS FOR")) == (2, 1)


def test_resizing_the_terminal_does_not_duplicate_the_live_view(terminal, scene):
    scene.set(groups={"web": 4}, nodes={"web-2": "it failed " * 30})
    shell = terminal(120, 30)
    shell.type(UP)
    shell.wait_for("3 of 4 nodes are running", "it failed")
    for columns, lines in ((200, 60), (45, 20)):
        # Just after a picture: tmux reports a new size a quarter of a second late, and a picture
        # that is painted meanwhile has the old one.
        shell.wait_for_a_change()
        shell.resize(columns, lines)
        shell.wait_for(("it failed " * ((columns - 10) // 10)).rstrip())
        shell.wait_for_a_change()  # The second picture shows what the first has left over.
        rows = shell.rows()
        assert count(rows, "STATE") == count(rows, "web-2") == 1, "\n".join(rows)


def test_ctrl_z_clears_the_live_view_and_fg_redraws_it(terminal, scene):
    scene.set(groups={"web": 3})
    shell = terminal(80, 24)
    shell.type(UP)
    shell.wait_for("3 of 3 nodes are running", "web-2")
    shell.press("C-z")
    stopped = shell.wait_for("Stopped")
    shell.type("echo bet''ween; fg")
    again = shell.wait_for("between", "NODE", "web-2")
    assert count(stopped, "web-") == 0
    assert count(again, "NODE") == count(again, "web-2") == 1


def test_up_as_a_background_shell_job_shows_no_live_view(terminal, scene):
    shell = terminal(80, 24)
    shell.type(f"{UP} &")
    shell.wait_for("Ctrl-C stops them")
    scene.set(events=[["warning", None, "mind the gap"]])
    assert count(shell.wait_for("mind the gap"), "NODE") == 0
    shell.type("clear; kill -INT $!; wait")
    shell.wait_for("drained: nothing is left")


def test_a_second_ctrl_c_while_nodes_are_stopping_clears_the_live_view_and_restores_the_terminal(
    terminal, scene
):
    scene.set(groups={"web": 3}, holds=True)
    shell = terminal(80, 24)
    shell.type(f"{UP}; echo code $?; stty -a | tr ' ' '\\n' | grep -cx -e icanon -e echo")
    shell.wait_for("NODE", "Ctrl-C stops them")
    shell.press("C-c")
    scene.set(leaving=True)
    draining = shell.wait_for("\n3 stopping\n", "a second Ctrl-C ends at once", "web-2  stopping")
    shell.wait_for_a_change()  # Signals that come together count as one.
    shell.press("C-c")
    ended = shell.wait_for("code 1\n2")
    assert count(draining, "stopping all nodes, for at most 2m") == 1
    assert count(ended, "NODE") == count(ended, "web-1") == 0
    assert count(ended, "Ctrl-C again: exiting at once") == count(ended, "lease-1") == 1
    assert shell.cursor_is_visible()


@pytest.mark.parametrize("stream", [1, 2])
def test_redirecting_stdout_disables_the_live_view_but_redirecting_stderr_does_not(
    terminal, scene, tmp_path, stream
):
    scene.set(events=[["ready", "w-0", "ready"]])
    shell = terminal(80, 24)
    shell.type(f"{UP} {stream}> file")
    event, prose = "03:04:05 w-0 ready", "Ctrl-C stops them"
    if stream == 1:
        rows = shell.wait_for(prose)
    else:
        rows = shell.wait_for(event, "NODE")
        until(lambda: prose in (tmp_path / "file").read_text())
    shell.press("C-c")
    ended = shell.wait(lambda now: "$" in now[-1] and not count(now, "NODE"))

    # The view is where stdout is, and prose where stderr is.
    assert (count(rows, "NODE"), count([*rows, *ended], prose) > 0) == (stream - 1, stream == 1)
    told = (tmp_path / "file").read_text()
    if stream == 1:
        assert told == f"{event}\n"
    else:
        assert "drained: nothing is left" in told
        assert "\x1b" not in told


def test_the_live_view_is_hidden_in_the_background_and_redrawn_after_fg(terminal, scene):
    scene.set(groups={"web": 3})
    shell = terminal(80, 24)
    shell.type(f"{UP} & pid=$!; fg")
    shell.wait_for("3 of 3 nodes are running", "web-2")
    shell.press("C-z")
    shell.wait_for("Stopped")
    shell.type("kill -CONT $pid; sleep 1; clear; echo bet''ween")
    behind = shell.wait_for("between")
    # `fg` sends SIGCONT only if the shell has already noticed the stop.
    shell.type('kill -STOP $pid; until [ "$(jobs -s)" ]; do sleep 0.05; done; clear; fg')
    again = shell.wait_for("3 of 3 nodes are running", "web-2")
    assert (count(behind, "NODE"), count(again, "web-2")) == (0, 1)
