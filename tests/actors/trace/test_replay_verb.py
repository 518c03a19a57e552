"""What `replay` prints, and its options.  Files that it cannot read: `cli/trace/test_files.py`.

After a deliberate change write the goldens again, and read the difference:

    GOLDEN_TRACES=write .venv/bin/pytest tests/actors/trace/test_replay_verb.py
"""

import re
from datetime import timedelta

import msgspec
import pytest

from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import Disposition
from tests.kits.trace.goldens import compare
from tests.kits.trace.replay_kit import lines_of, replay, report, sealed
from tests.kits.trace.trace_kit import Recording

pytestmark = pytest.mark.usefixtures("utc")


@pytest.fixture
def log(tmp_path):
    """Two nodes: one becomes ready and is lost, the other's create has no answer."""
    run = Recording(tmp_path / "run.jsonl", shape(group(count=2)))
    first, second = run.begin()
    run.clock.advance(timedelta(milliseconds=1240))
    run.settle([first])
    run.fail(second, "the reply was lost\x1b[31m", Disposition.AMBIGUOUS)
    run.wait(2)
    run.lose(first, "its power failed")
    return run.close()


def sequences(log):
    return [line.sequence for line in lines_of(log)]


@pytest.mark.parametrize(
    ("golden", "words"),
    [
        ("replay_equal.txt", []),
        ("replay_state.txt", ["--state", "--until", "the fourth last message"]),
        ("replay_node.txt", ["--node", "g-1", "--state"]),
    ],
)
def test_replay_output_for_an_equal_trace_matches_the_golden_file(log, golden, words):
    numbers = {"the fourth last message": sequences(log)[-4]}
    said = replay(log, *(numbers.get(word, word) for word in words))
    assert (said.code, said.err) == (0, "")
    compare(golden, said.out)
    assert "\x1b" not in said.out + replay(log, *words[:1], "--json").out


def test_replay_output_for_a_differing_trace_matches_the_golden_file(log):
    lines = log.read_bytes().splitlines(keepends=True)
    number = next(n for n, line in enumerate(lines) if b"the reply was lost" in line)
    lines[number] = lines[number].replace(
        b'"at":"2026-01-02T03:04:06', b'"at":"2026-01-02T03:04:07'
    )
    log.write_bytes(sealed(lines))
    said = replay(log)
    assert (said.code, said.err) == (1, "")
    shown = re.sub(r"digest \w{8}|says \w{8}|(?<=with version )[\w.]+", "…", said.out)
    compare("replay_differs.txt", shown)


def test_replay_json_includes_message_counts_and_the_state_and_history_of_the_selected_node(log):
    found = report(log, "--state", "--node", "g-0")
    assert (found.messages, found.passes, found.nodes, found.ready) == (
        len(sequences(log)), found.plans_compared, 2, 0,
    )  # fmt: skip
    [node] = found.state["nodes"]
    names = "node", "attempt", "stage", "intent", "pending", "last_error"
    assert tuple(node[name] for name in names) == (
        "g-0", 1, "failed", "deleting", "op(1,4)", "its power failed",
    )  # fmt: skip
    story = [entry.sequence for entry in found.story]
    assert (story, story[-1]) == (sorted(set(story)), found.state["sequence"])


def test_replay_with_the_until_flag_stops_after_the_given_message(log):
    numbers = sequences(log)
    found = [report(log, "--state", "--until", number) for number in [0, *numbers]]
    assert [(one.messages, one.state["sequence"], one.equal) for one in found] == [
        (count, number, True) for count, number in enumerate([0, *numbers])
    ]
    assert "after message 0:" in replay(log, "--until", 0, "--state").out


def test_replay_says_nothing_matches_for_an_unknown_node(log):
    for flags in ((), ("--json",), ("--state",)):
        said = replay(log, "--node", "g1", *flags)
        assert (said.code, said.err) == (0, "nothing matches\n")


def test_replay_handles_a_two_megabyte_line(log):
    lines = log.read_bytes().splitlines(keepends=True)
    blown = lines[0].replace(b'"versions":{"', b'"versions":{"more":"%b","' % (b"x" * 2_000_000))
    log.write_bytes(b"".join([blown, *lines[1:]]))
    assert (report(log).exit_code, report(log).altered_line) == (1, 1)
    log.write_bytes(b"".join(lines) + b"[" * 2_000_000)
    assert (report(log).exit_code, report(log).torn is not None) == (0, True)


def test_replay_does_not_count_a_trace_line_as_compared_if_the_line_lacks_a_state_checksum(log):
    lines = log.read_bytes().splitlines(keepends=True)
    fields = msgspec.json.decode(lines[3])
    del fields["digest"]
    lines[3] = msgspec.json.encode(fields)
    log.write_bytes(sealed(lines))
    found = report(log)
    assert (found.equal, found.messages - found.compared) == (True, 1)


def test_replaying_a_trace_writes_no_file(log, tmp_path, monkeypatch):
    elsewhere, before = tmp_path / "elsewhere", log.read_bytes()
    elsewhere.mkdir()
    monkeypatch.chdir(elsewhere)
    monkeypatch.setenv("XDG_STATE_HOME", str(elsewhere))
    assert replay(log, "--state").code == 0
    assert (list(elsewhere.iterdir()), log.read_bytes()) == ([], before)


def test_replay_uses_colours_on_a_terminal_unless_disabled(log, monkeypatch):
    plain = replay(log, "--state").out
    monkeypatch.setattr(Output, "stdout_is_terminal", True)
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.delenv("NO_COLOR", raising=False)
    coloured = replay(log, "--state").out
    assert "\x1b[32mEQUAL: " in coloured
    shown = re.sub(r"\x1b\[[0-9;]*m", "", coloured)
    assert [line.split() for line in shown.splitlines()] == [
        line.split() for line in plain.splitlines()
    ]
    assert "\x1b[32m" not in replay(log, "--state", "--no-color").out
