"""A long build shows its time so far and the installer's last line."""

import json
import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.runtime.monitors.notices import ProviderNotices
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.providers.common.reporter import (
    KeeperReporter,
    environment_build_status,
    startup_status,
)
from cluster_reconciler.messages import AttemptIdentity, WaitKind
from tests.kits.cli.in_process import printed_by
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

HELD_UV = rf"""#!/bin/sh
if [ "$1" = pip ]; then
  printf '\033[1mGetting\033[0m\t%s from https://me:word@index/x?key=1\n\n' "$TOKEN"
  until [ -e ~/go ]; do sleep 0.1; done
fi
exec {UV} "$@"
"""
SHAPE = """
[groups.w]
count = 2
requirements = "requirements.txt"
env.TOKEN = "env:TOKEN"
setup = "sleep 300"
command = "true"
restart = "never"
"""


def state_after(seconds, line="Getting torch"):
    progress = {"builds_for": 3600 - seconds, "built_for": seconds, "build_line": line}
    return {"t": "state", "stage": "verifying", "lines": {"stdout": 1, "stderr": 0}, **progress}


@pytest.mark.process
def test_the_building_and_the_waiting_node_show_the_last_line_without_secrets(user, monkeypatch):
    # given an installer that stops after a line with colours and secrets
    write_requirements(user.folder)
    (user.folder / "uv").write_text(HELD_UV)
    (user.folder / "uv").chmod(0o755)
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("PATH", f"{user.folder}:/usr/bin:/bin")
    monkeypatch.setenv("TOKEN", "a-secret-token")
    (user.folder / "cluster.toml").write_text(SHAPE)

    def waits():
        nodes = json.loads(printed_by("status", "--json", folder=user.folder)[0])["nodes"]
        return {re.sub(r"\(\d[\dms ]* so", "(TIME so", str(node["waits_for"])) for node in nodes}

    # when
    user("up -d --no-wait")

    # then both show it, until the build ends
    line = "Getting *** from https://***@index/x?***"
    shown = {f"its Python environment (TIME so far: {who}{line})" for who in ("", "another node: ")}
    until(lambda: waits() == shown, waits)
    (user.folder / "go").touch()
    until(lambda: waits() == {"its Python environment and its setup"}, waits)


def test_a_long_build_of_many_nodes_prints_few_lines():
    began, events, seconds = datetime.now(UTC), [], 0
    clock = SimpleNamespace(now=lambda: began + timedelta(seconds=seconds))
    notices = ProviderNotices(clock, print, events.append)

    for seconds in range(0, 1000, 2):
        for index in range(3):
            notices.waits(
                AttemptIdentity(1, f"w-{index}", 1), environment_build_status(state_after(seconds))
            )

    assert [(event.at - began).seconds for event in events] == [10, 20, 40, 80, 160, 320, 620, 920]
    assert events[0].text == "waits for its Python environment (10s so far: Getting torch)"


@pytest.mark.parametrize("kind", [WaitKind.SLOT, WaitKind.CORDONED_SLOT])
def test_a_long_wait_of_many_nodes_for_a_slot_prints_one_line(kind):
    began, events, seconds = datetime.now(UTC), [], 0
    clock = SimpleNamespace(now=lambda: began + timedelta(seconds=seconds))
    notices = ProviderNotices(clock, print, events.append)

    for seconds in range(0, 1000, 2):
        wait = Wait(f"a free place ({seconds})", in_line=True, kind=kind)
        for index in range(3):
            notices.waits(AttemptIdentity(1, f"w-{index}", 1), wait)

    lines = [event.text for event in events if event.kind == "progress"]
    assert lines == ["waits for a free place (10)"]


def test_progress_does_not_reach_the_driver():
    reports = []
    keeper = KeeperReporter(SimpleNamespace(session_id=1, report=reports.append))

    for seconds in 0, 2, 4:
        keeper.handle_report(state_after(seconds))

    assert len(reports) == 1


def test_answers_of_a_failing_check_become_events_and_do_not_reach_the_driver():
    reports, events = [], []
    keeper = KeeperReporter(SimpleNamespace(session_id=1, report=reports.append))
    notices = ProviderNotices(SimpleNamespace(now=lambda: datetime.now(UTC)), print, events.append)
    running = {"t": "state", "stage": "running", "lines": {"stdout": 0, "stderr": 0}}

    for seconds, answer in (1, "connection refused"), (10, "500 Internal Server Error"):
        state = running | {"not_ready": f"`ready.http`: {answer}", "not_ready_for": seconds}
        keeper.handle_report(state)
        notices.waits(AttemptIdentity(1, "w-0", 1), startup_status(state))

    assert len(reports) == 1
    assert [event.text for event in events] == [
        "waits for its `ready` check to pass (last check: 500 Internal Server Error)"
    ]


def test_the_last_line_is_short_and_has_no_control_characters():
    what = environment_build_status(state_after(5, "\x1b]0;title\x07" + "x" * 300)).what

    assert what.isprintable() and len(what) < 150
