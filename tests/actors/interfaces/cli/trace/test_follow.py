"""`trace --follow` while the file grows, is replaced and goes away.

It runs on a thread of this process and ends when its file is gone.  That Ctrl-C ends it as well is
in `cli/test_machine_output.py`.
"""

import contextlib
import io
import os
import threading
from pathlib import Path

import msgspec
import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.trace.document import TraceSummary
from cluster_reconciler.actors.testing.words import shape
from tests.kits.trace.trace_kit import Recording, damage_header
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("utc")

FAILED = "failed after 0ms -> sold out, next try in 1 s"


class Following:
    def __init__(self, log, *flags, out=None):
        self._log, self._flags = log, flags
        self._out, self._errors = out or io.StringIO(), io.StringIO()
        self._code = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        with contextlib.redirect_stdout(self._out), contextlib.redirect_stderr(self._errors):
            self._code = main(["trace", str(self._log), "--follow", *self._flags])

    @property
    def out(self):
        return self._out.getvalue()

    @property
    def errors(self):
        return self._errors.getvalue()

    def wait_for(self, text):
        until(lambda: text in self.out + self.errors, lambda: f"no {text!r} in {self.out}")

    def wait(self):
        """The exit code."""
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive()
        return self._code

    def end(self):
        """Remove the file; the exit code, and what was said before that."""
        self._log.unlink()
        return self.wait(), self.errors


@pytest.fixture
def run(tmp_path):
    return Recording(tmp_path / "run.jsonl", shape())


def test_following_a_trace_prints_each_message_as_it_is_written(run):
    following = Following(run.path)
    following.wait_for("began 2026-01-02 03:04:05")
    [create] = run.begin()
    following.wait_for("op(1,1) dispatched: make its machine")
    run.fail(create, "sold out")
    following.wait_for(FAILED)
    run.close()
    assert following.end() == (0, "")


@pytest.mark.parametrize("torn", [b'"versions"', b"sold out"], ids=["header", "message"])
def test_following_a_trace_waits_for_the_rest_of_a_partial_line(run, torn):
    [create] = run.begin()
    run.fail(create, "sold out")
    whole = run.close().read_bytes()
    place = whole.index(torn)
    run.path.write_bytes(whole[:place])
    following = Following(run.path)
    if torn == b"sold out":
        following.wait_for("op(1,1) dispatched: make its machine")
    with run.path.open("ab") as file:
        file.write(whole[place:])
    following.wait_for(FAILED)
    assert following.end() == (0, "")


def test_following_a_trace_continues_when_a_new_run_overwrites_the_file(run):
    run.settle(run.begin())
    following = Following(run.close())
    following.wait_for("running (generation 1)")
    again = Recording(run.path, shape(generation=5))
    again.begin()
    again.close()
    following.wait_for("generation 5: 1 node in 1 group")
    assert following.end() == (0, "")


def test_following_a_trace_exits_2_when_the_replacement_file_has_a_damaged_header(run, tmp_path):
    run.begin()
    following = Following(run.close(), "--json")
    following.wait_for("create_lease")
    other = Recording(tmp_path / "other.jsonl", shape(generation=5))
    damage_header(other.close())
    other.path.rename(run.path)

    assert following.wait() == 2
    document = msgspec.json.decode(following.out.splitlines()[-1], type=TraceSummary)
    assert (document.exit_code, document.error) == (2, following.errors.splitlines()[-1])


def test_following_a_trace_with_the_summary_flag_prints_the_trace_summary_on_exit(run):
    run.settle(run.begin())
    following = Following(run.close(), "--summary", "--json")
    opened = Path("/proc/self/fd")
    until(lambda: str(run.path) in {os.path.realpath(file) for file in opened.iterdir()})
    assert following.end()[0] == 0
    summary = msgspec.json.decode(following.out, type=TraceSummary)
    assert (summary.exit_code, [node["phase"] for node in summary.nodes]) == (0, ["ready"])


@pytest.mark.parametrize("has_header", [True, False])
@pytest.mark.parametrize("flags", [(), ("--summary",), ("--node", "nobody")])
def test_following_a_trace_exits_141_on_a_closed_pipe_even_if_the_file_is_idle(
    run, flags, has_header
):
    run.begin()
    whole = run.close().read_bytes()
    run.path.write_bytes(whole if has_header else whole[:50])
    read_end, write_end = os.pipe()
    with os.fdopen(write_end, "w") as out:
        following = Following(run.path, *flags, out=out)
        if has_header and "--summary" not in flags:
            assert os.read(read_end, 3) == b"run"
        os.close(read_end)
        assert following.wait() == 141
    assert following.errors == ""
