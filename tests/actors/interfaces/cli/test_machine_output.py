"""What programs read from the command line: broken files, and every verb with `--json`.

The text of each fault is in `goldens/` and `shape_files/test_faults.py`, the lines of
`up --watch` in `up/test_watch_session.py`.
"""

import json
import re
import signal

import msgspec
import pytest
from loguru import logger

from cluster_reconciler.actors.interfaces.cli.trace.document import (
    Entry,
    HeaderEntry,
    ReplayReport,
    TraceSummary,
)
from cluster_reconciler.actors.interfaces.cli.up.screen import EventLine
from cluster_reconciler.actors.interfaces.cli.usage import UsageFault
from cluster_reconciler.actors.interfaces.cli.validate import ValidateReport
from cluster_reconciler.actors.runs.doctor.doctor import DoctorReport
from cluster_reconciler.actors.runs.manager.report import UpReport
from cluster_reconciler.actors.runs.prices.offers import OffersReport
from cluster_reconciler.actors.runs.shape_files.plans import PlanReport
from tests.kits.cli.process_kit import command
from tests.kits.trace.trace_kit import run_verb

__all__ = ["command"]

SOUND = """\
run_id = 7
generation = 3
[[groups]]
group_id = "w"
role = "r"
count = 1
provider = "process"
"""
WARNED = SOUND + '[groups.boot]\nenv = { API_KEY = "sk-live-4f9a8b7c6d5e4f3a2b1c" }\n'
SLOW = SOUND + '[groups.boot]\nverify_commands = ["sleep 5"]\n'
TraceLine = HeaderEntry | Entry


def said(words):
    """The verb in this process; `up` leaves a log on stderr, which the test's end closes."""
    try:
        return run_verb(*words)
    finally:
        logger.remove()


# -- broken files ---------------------------------------------------------------------------------

BROKEN = {
    "misspelt.toml": (SOUND.replace("count", "cuont"), "6:1: groups[0].cuont"),
    "provider.toml": (SOUND.replace('"process"', '"porcess"'), "7:1: groups[0].provider"),
    "tab.yaml": ("run_id: 7\ngroups:\n\t- role: r\n", "3:1"),
    "cut_off.json": ('{"run_id": 7, "groups": [', "1:26"),
    "lower.toml": (SOUND.replace("= 3", "= 2"), " generation"),
}


def test_validate_command_reports_the_same_errors_in_text_and_json(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, (text, _) in BROKEN.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "old.toml").write_text(SOUND)
    words = ["validate", *BROKEN, "--against", "old.toml"]
    told, document = said(words), said([*words, "--json"])

    lines = told.out.splitlines()
    assert (told.code, told.err) == (2, "")
    for name, (_, place) in BROKEN.items():
        fault = re.compile(re.escape(f"{name}:{place}: ") + "expected .+, found .+")
        assert any(map(fault.match, lines)), (name, told.out)

    report = msgspec.json.decode(document.out, type=ValidateReport)
    assert (document.code, report.exit_code, report.valid, document.err) == (2, 2, False, "")
    assert [file.file for file in report.files] == list(BROKEN)
    faults = [fault for file in report.files for fault in (*file.faults, *file.warnings)]
    assert [str(fault) for fault in faults] == lines
    assert [fault.nearest for fault in faults if fault.nearest] == ["count", "process"]


# -- every verb with --json -----------------------------------------------------------------------

DOCUMENTS = [
    ("run --json false", UpReport, 5),
    ("validate sound.toml warned.toml", ValidateReport, 0),
    ("doctor sound.toml", DoctorReport, 0),
    ("offers sound.toml", OffersReport, 0),
    ("validate broken.toml", ValidateReport, 2),
    ("validate nowhere.toml", ValidateReport, 2),
    ("plan warned.toml", PlanReport, 0),
    ("plan sound.toml --from sound.toml", PlanReport, 0),
    ("plan warned.toml --exit-code", PlanReport, 3),
    ("plan broken.toml", PlanReport, 2),
    ("up warned.toml --once -v", UpReport, 0),
    ("up broken.toml --once", UpReport, 2),
    ("up broken.toml", UpReport, 2),
    ("up slow.toml --once --timeout 0", UpReport, 4),
    ("up sound.toml --once --watch", UpReport, 2),
    ("trace run.jsonl --summary", TraceSummary, 0),
    ("trace nowhere --summary", TraceSummary, 2),
    ("trace nowhere", TraceSummary, 2),
    ("replay run.jsonl", ReplayReport, 0),
    ("replay run.jsonl --state --until 9", ReplayReport, 0),
    ("replay run.jsonl --node w-0", ReplayReport, 0),
    ("replay altered.jsonl", ReplayReport, 1),
    ("replay nowhere", ReplayReport, 2),
    ("validate", ValidateReport, 2),
    ("plan", PlanReport, 2),
    ("trace", UsageFault, 2),
    ("replay", UsageFault, 2),
    ("up", UpReport, 2),
    ("pln sound.toml", UsageFault, 2),
    ("plan sound.toml --form sound.toml", UsageFault, 2),
    ("trace run.jsonl --attempt x", UsageFault, 2),
    ("up sound.toml --timeout soon", UsageFault, 2),
    ("replay run.jsonl --until soon", UsageFault, 2),
]
STREAMS = [
    ("up slow.toml --timeout 0", EventLine | UpReport, 4),
    ("trace run.jsonl", TraceLine, 0),
    ("trace run.jsonl --node w-0", TraceLine, 0),
    ("trace run.jsonl --node no-9", TraceLine, 0),
]
"""One document a line."""


@pytest.fixture(scope="module")
def here(tmp_path_factory):
    """Shapes of every kind, and the trace of a run."""
    folder = tmp_path_factory.mktemp("machine-output")
    texts = {"sound": SOUND, "warned": WARNED, "slow": SLOW, "broken": SOUND.replace("cou", "cuo")}
    for name, text in texts.items():
        (folder / f"{name}.toml").write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        patch.setenv("FORCE_COLOR", "1")
        patch.setenv("CLICOLOR_FORCE", "1")
        patch.setenv("TERM", "xterm-256color")
        patch.delenv("NO_COLOR", raising=False)
        made = said(["up", "sound.toml", "--once", "--trace", "run.jsonl"])
        assert made.code == 0, made.err
        text = (folder / "run.jsonl").read_text()
        (folder / "altered.jsonl").write_text(text.replace('"lease_id":"', '"lease_id":"other-', 1))
        yield folder


def assert_documented(lines, kind):
    """Each has the documented shape: decoding and encoding it again loses nothing."""
    again = [msgspec.json.encode(msgspec.json.decode(text, type=kind)) for text in lines]
    assert [json.loads(text) for text in again] == [json.loads(text) for text in lines]


@pytest.mark.process
@pytest.mark.parametrize(("words", "kind", "code"), [*DOCUMENTS, *STREAMS])
def test_commands_with_the_json_flag_print_only_objects_of_the_documented_schema_on_stdout(
    here, words, kind, code
):
    told = said([*words.split(), "--json"])
    assert (told.code, told.out[-1], "\x1b" in told.out) == (code, "\n", False), told.err
    documents = told.out.splitlines()
    assert len(documents) == 1 or (words, kind, code) in STREAMS
    assert_documented(documents, kind)

    last = json.loads(documents[-1])
    assert last.get("exit_code", 0) == code
    if kind is UsageFault:
        assert told.err == f"{msgspec.json.decode(documents[0], type=UsageFault)}\n"
    if words.startswith(("up warned", "plan warned")):
        assert "API_KEY" in told.err or last["warnings"]


def test_the_json_output_tests_account_for_every_subcommand():
    verbs = set(re.findall(r"^ {4}(\w+) {2,}", run_verb("--help").out, re.MULTILINE))
    # Those for a running cluster are checked with `control`, `exec` and `dashboard`.
    of_a_run = {"ps", "status", "logs", "events", "apply", "scale", "restart", "stop", "start"}
    of_a_run |= {"results", "cancel", "accept"}
    of_a_run |= {"wait", "fetch", "down", "gc", "hosts", "exec", "cp", "dashboard", "origin"}
    assert verbs - {"init", "schema", *of_a_run} == {
        words.split()[0] for words, kind, _ in DOCUMENTS if kind is not UsageFault
    }


@pytest.mark.process
def test_trace_command_prints_the_same_json_with_and_without_the_follow_flag(
    here, command, tmp_path
):
    text = (here / "run.jsonl").read_text()
    half = text.index("\n", len(text) // 2) + 1
    log = tmp_path / "run.jsonl"
    log.write_text(text[:half])
    trace = command("trace", "run.jsonl", "--follow", "--json")
    trace.wait_for('"type":"header"')
    with log.open("a") as opened:
        opened.write(text[half:])
    whole = said(["trace", "run.jsonl", "--json"]).out
    trace.wait_for(whole.splitlines()[-1])
    trace.send(signal.SIGINT)
    assert (trace.wait(), trace.out) == (0, whole)
