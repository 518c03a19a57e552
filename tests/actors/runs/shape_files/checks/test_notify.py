"""The forms of `notify`, and its faults."""

from datetime import timedelta

import msgspec
import pytest

from cluster_reconciler.actors.runs.shape_files.comparison import plan_shape_file_changes
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import NotifyTarget
from tests.kits.cli.shape_file_kit import read, told

GROUP = '\n[groups.w]\ncommand = "sleep 1"\n'
URL = "https://hooks.invalid/T0-letmein"


@pytest.mark.parametrize(
    ("written", "targets"),
    [
        ('notify = "env:HOOK"', [NotifyTarget(url="env:HOOK")]),
        (f'notify = ["{URL}", "./tell"]', [NotifyTarget(url=URL), NotifyTarget(command="./tell")]),
        ('[notify]\ncommand = "x"\non = ["idle"]', [NotifyTarget(command="x", on=("idle",))]),
        (
            '[[notify]]\nurl = "file:hook"\ntimeout = "3s"',
            [NotifyTarget(url="file:hook", timeout=timedelta(seconds=3))],
        ),
    ],
)
def test_adding_the_notify_setting_in_any_supported_syntax_leaves_the_nodes_unchanged(
    written, targets
):
    old, new = read(GROUP), read(written + GROUP)
    plan = plan_shape_file_changes(old, new)
    assert [*new.loaded.notify] == targets
    assert new.loaded.shape == old.loaded.shape
    assert (plan.changed, plan.summary) == (True, "1 kept")
    assert {change.takes_effect for change in plan.settings} == {"at_once"}
    assert b"letmein" not in msgspec.json.encode(plan)


@pytest.mark.parametrize(
    ("written", "fault"),
    [
        ('""', "notify: expected a webhook or a command"),
        ("true", "notify: expected a list, found true"),
        ("[1]", "notify[0]: expected a string"),
        (f'"h{URL}"', "notify: expected a URL that begins with https://"),
        ('"env:$HOOK"', "notify: expected a URL that begins with https://"),
        ('"hooks.invalid/T0-letmein"', "notify: expected a URL that begins with https://"),
        ('"localhost:8080/letmein"', 'for a command, write { command = "..." }'),
        ('"https:/hooks/letmein"', "notify: expected a URL"),
        ('["./tell", "$HOOK"]', "notify[1]: expected a URL"),
        ('"${HOOK}"', 'or "env:NAME"'),
        ('"WEBHOOK_URL"', 'or "env:NAME"'),
        (f'{{ url = "{URL}", command = "x" }}', "cannot have both url and command"),
        (f'{{ urll = "{URL}" }}', 'did you mean "url"'),
        (f'{{ url = "{URL}", on = ["faild"] }}', 'did you mean "failed"'),
        (f'{{ url = "{URL}", on = [] }}', "notify.on: expected an event"),
        (f'{{ command = "x", timeout = "{URL}" }}', "notify.timeout: expected"),
        ('{ command = "x", timeout = "2m" }', "at most 1m"),
        (f'["{URL}", "{URL}"]', "this target is listed twice"),
        (str([*"abcdefghijk"]), "at most 10 targets"),
        (f'"{URL}', "expected"),
    ],
)
def test_an_invalid_notify_value_is_reported_once_without_the_url(written, fault):
    text = f"notify = {written}{GROUP}"
    [found] = told(text)
    assert fault in found
    assert b"letmein" not in msgspec.json.encode(read(text).faults)


@pytest.mark.parametrize(
    "line",
    ["tell.sh", "bin/tell.sh", "../a.b/tell", "$HOME/tell", "$MAIL ada", "http :80/a", "A_B=1 x"],
)
def test_a_notify_command_is_not_mistaken_for_a_webhook(line):
    assert read(f'notify = "{line}"{GROUP}').loaded.notify == (NotifyTarget(command=line),)


def test_validation_warns_when_the_environment_variable_named_in_the_notify_setting_holds_no_url(
    monkeypatch,
):
    monkeypatch.setenv("HOOK", "letmein")
    [warning] = read(f'notify = "env:HOOK"{GROUP}').cautions
    assert "env:HOOK holds no URL" in warning.text
    assert "letmein" not in warning.text


def test_notify_inside_a_group_is_refused_with_advice_to_move_it_to_the_top():
    [found] = told(f'{GROUP}notify = "x"')
    assert "move it to the top of the file" in found
