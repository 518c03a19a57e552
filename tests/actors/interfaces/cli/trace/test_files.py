"""`trace` and `replay` on files that are no trace, of another version, torn or damaged, and on
questions that have no answer: a sentence that says why, and an exit code that agrees with it."""

import json
import os
import re
import subprocess
import sys
import threading

import pytest

from cluster_reconciler.actors.testing.words import group, shape
from tests.kits.trace.trace_kit import Recording, damage_header, run_verb, trace
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

TORN = b'{"type":"message","sequence":99,"at":"2026-01-0'
# From Python 3.14 on, only the size of the stack limits the depth.
DEEP = b',"deep":' + b"[" * 5_000_000 + b"]" * 5_000_000 + b"}\n"
NONE = " is not a trace of cluster-reconciler: "

READERS = [
    words.split()
    for words in (
        "trace", "trace --json", "trace --summary", "trace --summary --json",
        "replay", "replay --json",
    )
]  # fmt: skip


@pytest.fixture
def log(tmp_path):
    run = Recording(tmp_path / "run.jsonl", shape(group(name="worker", count=3)))
    run.settle(run.begin())
    return run.close()


def refused(path, *, followed=False):
    """What all readers say of a file that they refuse, after its name."""
    told = set()
    for verb, *flags in [*READERS, *[["trace", "--follow"]] * followed]:
        said = run_verb(verb, path, *flags)
        assert said.code == 2, (verb, flags, said)
        told.add(said.err)
        if "--json" in flags:
            last = json.loads(said.out.splitlines()[-1])
            assert (last["exit_code"], last["error"] + "\n") == (2, said.err)
    [error] = told
    return error.removeprefix(str(path)).removesuffix("\n")


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b"", f"{NONE}it is empty"),
        (b"run_id = 7", (f"{NONE}its first line is not a header: JSON is malformed: invalid "
         "character (byte 0)")),
        (b'{"type":"message"}\n', (f"{NONE}its first line is not a header: Invalid value 'message' - "
         "at `$.type`")),
    ],
    ids=["empty", "a shape", "rotated"],
)  # fmt: skip
def test_trace_and_replay_refuse_a_file_that_is_not_a_trace(tmp_path, content, error):
    path = tmp_path / "run.jsonl"
    path.write_bytes(content)
    assert refused(path, followed=content.endswith(b"\n")) == error


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (
            lambda lines: [lines[0].replace(b'"version":3', b'"version":9'), *lines[1:]],
            (" is a trace of format 9, this program reads formats 2 to 3; read it with the version of "
            "cluster-reconciler that wrote it (its first line says)"),
        ),
        (lambda lines: [*lines[:3], b"{}\n", *lines[4:]],
         ", line 4 cannot be read: Object missing required field `sequence`"),
        (lambda lines: [*lines, *lines], ", line {} cannot be read: Invalid value 'header' - at `$.type`"),
    ],
    ids=["version", "damaged", "joined"],
)  # fmt: skip
def test_trace_and_replay_refuse_a_damaged_trace_with_the_reason(log, damage, error):
    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join(damage(lines)))
    assert refused(log, followed=True) == error.format(len(lines) + 1)


@pytest.mark.parametrize("place", [0, 2, -1], ids=["header", "a line", "the last line"])
def test_trace_and_replay_refuse_a_line_that_is_nested_too_deeply(log, place):
    lines = log.read_bytes().splitlines(keepends=True)
    lines[place] = lines[place].rstrip().removesuffix(b"}") + DEEP
    log.write_bytes(b"".join(lines))
    assert re.search("recursion|Stack overflow", refused(log))


def test_trace_and_replay_commands_refuse_a_trace_with_an_invalid_cluster_definition(log):
    damage_header(log)
    assert refused(log) == (
        " cannot be read: group 'worker' belongs to run 7, but its shape belongs to run 9"
    )


def test_trace_and_replay_refuse_a_directory_or_a_missing_file(log):
    assert refused(log.parent, followed=True) == " cannot be read: Is a directory"
    assert refused(log.with_name("rum.jsonl")) == " cannot be read: No such file or directory"


def test_trace_and_replay_skip_a_truncated_last_line_with_a_note(log):
    whole = {tuple(words): run_verb(words[0], log, *words[1:]) for words in READERS}
    lines = len(log.read_bytes().splitlines())
    with log.open("ab") as file:
        file.write(TORN)
    for (verb, *flags), before in whole.items():
        said = run_verb(verb, log, *flags)
        assert said.code == 0
        assert f"{log} breaks off in line {lines + 1}: " in said.out + said.err
        assert before.out in said.out or (verb, flags) == ("replay", ["--json"])


@pytest.mark.parametrize("length", [1, 100, -1])
def test_trace_and_replay_refuse_a_truncated_header(log, length):
    header = log.read_bytes().splitlines()[0]
    log.write_bytes(header[:length])
    assert refused(log) == " breaks off in its first line"


@pytest.mark.parametrize("question", ["--node wroker-1", "--attempt 9", "--operation op(9,1)"])
def test_a_trace_filter_without_matches_says_so_and_exits_0(log, question):
    for flags in ((), ("--json",), ("--summary",)):
        said = trace(log, *question.split(), *flags)
        assert (said.code, said.err) == (0, "nothing matches\n")


def test_trace_command_warns_once_when_the_replay_differs_from_the_recorded_run(log):
    log.write_bytes(log.read_bytes().replace(b"lease-1", b"lease-x"))
    said = trace(log, "--node", "worker-0")
    assert said.code == 0
    assert said.err.startswith(
        "the replay differs from the trace, so this output may be wrong from line "
    )
    assert said.err.count("\n") == 1


@pytest.mark.parametrize("verb", ["trace", "replay"])
def test_trace_and_replay_read_from_a_named_pipe(log, tmp_path, verb):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    writer = threading.Thread(target=pipe.write_bytes, args=(log.read_bytes(),))
    writer.start()
    said = run_verb(verb, pipe)
    writer.join(DEADLINE_S)
    assert (said.code, said.out) == (0, run_verb(verb, log).out.replace(str(log), str(pipe)))


@pytest.mark.process
def test_trace_exits_141_when_its_stdout_pipe_is_closed(log):
    line = log.read_bytes().splitlines(keepends=True)[-1]
    with log.open("ab") as file:
        file.write(line * 20_000)
    words = [sys.executable, "-m", "cluster_reconciler.actors", "trace", str(log), "--json"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.readline().startswith(b'{"type":"header"')
        process.stdout.close()
        assert (process.wait(timeout=DEADLINE_S), process.stderr.read()) == (141, b"")
