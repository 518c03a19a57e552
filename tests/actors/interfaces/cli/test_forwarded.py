"""How a subcommand for a run on a controller is read, and what `ps` says of such runs."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import make_parser
from cluster_reconciler.actors.interfaces.cli.controller.forwarded import (
    INTERRUPTED,
    parse_forwarded_command,
)
from cluster_reconciler.actors.interfaces.cli.controller.ps_listing import ControllerRuns
from cluster_reconciler.actors.runs.control.api.reports import RunInfo
from cluster_reconciler.actors.runs.control.errors import NoAnswer
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun

OPEN = RemoteRun("lab1", file="/a/cluster.toml", names=("train",), is_open=True, saved_at=1.0)
ENDED = replace(OPEN, is_open=False)
UNRECORDED = replace(ENDED, saved_at=0.0)


def command_of(line, *runs):
    return parse_forwarded_command([*runs], make_parser().parse_args(line.split()))


def listed(name, ended_at=None):
    return RunInfo(name, name, "", "up", None, ended_at=ended_at)


@pytest.mark.parametrize(
    ("line", "runs", "name", "overrides"),
    [
        ("status -r other", [OPEN], "other", {}),
        ("status train", [OPEN], "train", {}),
        ("status w-0", [OPEN], "train", {"run": "train"}),
        ("cp train w-0:", [OPEN], "train", {"run": "train"}),
        ("status", [OPEN, OPEN], None, {}),
        ("status", [replace(OPEN, names=("train", "earlier"))], None, {}),
        ("apply train b.toml", [OPEN], "train", {"run": "train"}),
    ],
)
def test_the_controller_is_told_a_name_that_was_given_or_is_the_only_one(
    line, runs, name, overrides
):
    command = command_of(line, *runs)

    assert (command.name, command.build_request([]).options) == (name, overrides)


def test_no_name_is_added_inside_the_project_of_the_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (file := tmp_path / "cluster.toml").touch()

    assert command_of("status", replace(OPEN, file=str(file))).name is None


@pytest.mark.parametrize(
    ("line", "run", "file"),
    [
        ("apply train b.toml", OPEN, "b.toml"),
        ("apply train", OPEN, OPEN.file),
        ("restart w-0", OPEN, OPEN.file),
        ("restart w-0", replace(OPEN, file=""), None),
        ("stop w-0", OPEN, None),
    ],
)
def test_a_shape_file_is_loaded_only_if_the_reconciler_will_read_it(line, run, file):
    assert command_of(line, run).shape_file_for_upload == file


@pytest.mark.parametrize(
    ("line", "run", "code", "downloads"),
    [
        ("wait", OPEN, 1, True),
        ("down", OPEN, INTERRUPTED, False),
        ("cancel w-0", ENDED, 0, True),
        ("start w-0", ENDED, 2, False),
        ("cancel w-0", OPEN, 0, False),
        ("cancel w-0", UNRECORDED, 0, False),
        ("status", ENDED, 0, False),
    ],
)
def test_a_download_follows_a_wait_or_a_change_to_an_ended_run(line, run, code, downloads):
    assert command_of(line, run).ends_with_download(code) is downloads


def test_ps_lists_a_recorded_run_as_not_answering_if_its_controller_cannot_be_asked():
    found = ControllerRuns("lab1", [OPEN], NoAnswer("lab1 is off\ntry later"))

    assert [(row.name, row.state) for row in found.ps_rows_started_here()] == [
        ("train", "not answering")
    ]
    assert found.footer_messages() == ["lab1 is off", "try later"]


def test_ps_advises_a_fetch_for_an_ended_run_and_tells_own_runs_from_others():
    answer = [listed("train", datetime(2030, 1, 1, tzinfo=UTC)), listed("other")]

    found = ControllerRuns("lab1", [OPEN], answer)

    assert [row.name for row in found.all_ps_rows()] == ["train", "other"]
    assert [(row.name, row.other_host) for row in found.ps_rows_started_here()] == [
        ("train", "lab1")
    ]
    assert found.footer_messages() == [
        "run train has ended on lab1; `fetch -r train` downloads its outputs"
    ]
