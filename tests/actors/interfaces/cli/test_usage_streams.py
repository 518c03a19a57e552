"""A closed stdout or stderr, a full disk, or a reader that has gone: no verb calls it a success, none
ends with a traceback, and none writes into a file that took a closed stream's place."""

import os
import subprocess
import sys

import pytest

from tests.kits.cli.shape_file_kit import TOML
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.real_start]


NO_MORE = "cannot write to stdout: "


@pytest.fixture
def ended(tmp_path):
    """Exit code, stdout and stderr of a command with redirections in the shell's words."""
    (tmp_path / "shape.toml").write_text(TOML)

    def run(words, streams, program="-m cluster_reconciler.actors", stdout=subprocess.PIPE):
        done = subprocess.run(
            ["sh", "-c", f'exec "$0" {program} {words} {streams}', sys.executable],
            cwd=tmp_path,
            env={**os.environ, "XDG_STATE_HOME": str(tmp_path / "state")},
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )
        assert os.listdir(tmp_path) == ["shape.toml"]
        return done.returncode, done.stdout, done.stderr

    return run


@pytest.mark.parametrize("words", ["--version", "validate shape.toml", "plan shape.toml --json"])
def test_commands_succeed_when_the_standard_streams_are_closed(ended, words):
    assert ended(words, ">&- 2>&- <&-") == (0, "", "")


@pytest.mark.parametrize("words", ["--version", "validate shape.toml", "plan shape.toml --json"])
def test_stdout_on_a_full_disk_exits_1_with_a_message(ended, words):
    assert ended(words, ">/dev/full") == (1, "", f"{NO_MORE}No space left on device\n")


@pytest.mark.parametrize("words", ["--version", "validate shape.toml", "plan shape.toml --json"])
def test_a_broken_stdout_pipe_exits_141_without_a_traceback(ended, words):
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as nobody_reads:
        assert ended(words, "", stdout=nobody_reads) == (141, None, "")


def test_an_opened_file_does_not_reuse_the_descriptor_of_a_closed_standard_stream(ended):
    # given closed streams, whose numbers the next files to be opened would get
    program = (
        "import os; from cluster_reconciler.actors.interfaces.cli.output import open_missing_std_streams; "
        "open_missing_std_streams(); print(os.open('shape.toml', os.O_RDONLY) > 2)"
    )
    assert ended("", "2>&- <&-", f'-c "{program}"') == (0, "True\n", "")
