"""`plan`: its exit codes, what it hides, and what it says of nodes and settings.

More plans, with all that they print, are in `tests/actors/interfaces/cli/goldens/plan_*.txt`.
"""

import json
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main

SECRET = "tomato-3-and-more"
OLD = f"""\
run_id: 7
groups:
- group_id: w
  role: r
  count: 2
  provider: process
  boot:
    start_swactor_command: "run --password {SECRET}"
    env: {{API_TOKEN: {SECRET}, T: "env:A"}}
"""


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("broken.yaml").write_text("run_id: 7\n")


@pytest.fixture
def planned(capsys):
    """The exit code, and what is printed, for a change from one text to another."""

    def plan(new, *options, old=OLD):
        Path("old.yaml").write_text(old)
        Path("new.yaml").write_text(new)
        return main(["plan", "new.yaml", "--from", "old.yaml", *options]), capsys.readouterr().out

    return plan


@pytest.mark.parametrize(
    ("new", "options", "expected"),
    [
        (OLD, ["--exit-code"], 0),
        (OLD.replace("count: 2", "count: 3"), [], 0),
        (OLD.replace("count: 2", "count: 3"), ["--exit-code"], 3),
        (f"{OLD}retry: {{jitter: 0.1}}\n", ["--exit-code"], 3),
        ("run_id: 7\n", ["--exit-code"], 2),
    ],
)
def test_plan_command_exits_with_the_same_code_that_its_json_output_reports(
    planned, new, options, expected
):
    assert planned(new, *options)[0] == expected
    code, document = planned(new, *options, "--json")
    assert (code, json.loads(document)["exit_code"]) == (expected, expected)


def test_plan_command_masks_a_secret_but_shows_the_rest_of_the_command(planned):
    new = OLD.replace(SECRET, f"{SECRET}er").replace("run", "go", 2).replace("env:A", "env:B")
    for options in ([], ["--json"]):
        _, out = planned(new.replace("go_id", "run_id"), *options)
        assert SECRET not in out
        assert "go --password ***" in out
        assert "env:B" in out


def test_plan_command_keeps_all_nodes_when_the_limit_on_concurrent_repairs_changes(planned):
    new = OLD.replace("count: 2", "count: 2\n  repair_share: 0.5")
    code, out = planned(
        new, "--exit-code", old=OLD.replace("count: 2", "count: 2\n  repair_share: 1")
    )
    expected = "run 7: 2 kept\n= w-0..w-1: kept\n    repair_share: 1.0 -> 0.5\n"
    assert (code, out) == (3, expected)


def test_plan_command_reports_no_change_when_log_sources_are_reordered(planned):
    old = f"{OLD}    stdout_sources: [a.log, b.log]\n"
    new = old.replace("a.log, b.log", "b.log, a.log")
    assert planned(new, "--exit-code", old=old) == (
        0,
        "run 7: 2 kept\n= w-0..w-1: kept\nno changes\n",
    )


def test_plan_command_shows_old_machines_being_destroyed_before_their_replacements_are_created(
    planned,
):
    new = OLD.replace("role: r", "role: s").replace("count: 2", "count: 3")
    waves = json.loads(planned(new, "--json")[1])["waves"]
    assert [[(step["action"], step["nodes"]) for step in wave["steps"]] for wave in waves] == [
        [("destroy_lease", ["w-0", "w-1"]), ("create_lease", ["w-2"])],
        [("create_lease", ["w-0", "w-1"])],
    ]


def test_plan_command_uses_the_new_shape_files_syntax_to_name_a_changed_setting(planned):
    in_short = "run_id: 7\ngroups: {w: {role: r, count: 2, command: go, env: {T: 'env:C', U: u}}}\n"
    _, out = planned(in_short, old=OLD)
    assert "    command: " in out
    assert '    env.T: "env:A" -> "env:C"' in out
    _, out = planned(OLD, old=in_short)
    assert '    boot.env.T: "env:C" -> "env:A"' in out


def test_plan_command_says_when_each_changed_setting_takes_effect(planned):
    new = f"{OLD}limits: {{process: {{in_flight: 3}}}}\nretry: {{max_delay: 61s}}\n"
    _, document = planned(f"{new}swarm: {{grace: 9s}}\n", "--json")
    names = "path", "old", "new", "takes_effect"
    settings = json.loads(document)["settings"]
    assert [tuple(setting[name] for name in names) for setting in settings] == [
        ("limits.process.in_flight", 64, 3, "at_once"),
        ("retry.max_delay", "1m", "1m1s", "at_once"),
        ("swarm.grace", "5s", "9s", "at_a_new_start"),
    ]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("name: a", "name: a", "run a: 2 kept"),
        ("name: a", "name: b", "name: expected run a, which runs now, found run b; a run cannot"),
        ("name: a", "run_id: 8", "run_id: expected run a, which runs now, found run 8"),
        ("run_id: 7", "name: b", "name: expected run 7, which runs now, found run b"),
        (
            "name: a\nrun_id: 7",
            "name: a\nrun_id: 8",
            "run_id: expected run 7, which runs now, found",
        ),
    ],
)
def test_plan_command_shows_the_run_name_and_refuses_to_change_it(planned, old, new, expected):
    _, told = planned(OLD.replace("run_id: 7", new), old=OLD.replace("run_id: 7", old))
    assert expected in told


@pytest.mark.parametrize(
    ("options", "no_color", "coloured"),
    [([], "", True), (["--no-color"], "", False), ([], "1", False)],
)
def test_plan_command_uses_colours_on_a_terminal_unless_disabled(
    planned, monkeypatch, options, no_color, coloured
):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("NO_COLOR", no_color)
    _, out = planned(OLD.replace("count: 2", "count: 3"), *options)
    assert ("w-2: added" in out, "\x1b[" in out) == (True, coloured)


def test_plan_command_shows_how_many_nodes_are_replaced_at_a_time_when_max_unavailable_is_set(
    planned,
):
    limited = OLD + "  max_unavailable: 1\n"

    assert "w-0..w-1: kept" in planned(limited)[1]
    assert "w-0..w-1: replaced, 1 at a time" in planned(limited.replace("role: r", "role: s"))[1]
    assert planned(OLD + "  max_unavailable: 0\n")[0] == 2
