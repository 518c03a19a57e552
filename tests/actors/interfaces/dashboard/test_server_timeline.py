"""The phases of nodes, from the events of real runs."""

from datetime import UTC, datetime
from itertools import pairwise

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.interfaces.dashboard import history
from cluster_reconciler.actors.results.logs import journal
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import Step, WaitKind
from tests.kits.control.customer import shop
from tests.kits.runtime.cluster_kit import identity, start
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.web.web_kit import simulated

__all__ = ["shop"]

JOBS = """
name = "job"
retry = { initial_delay = "20ms" }
[groups.sweep]
count = 2
parallel = 1
restart = "never"
setup = "true"
command = "until [ -e FOLDER/go ]; do sleep 0.02; done"
[groups.bad]
restart = "on-failure"
retries = 1
command = "until [ -e FOLDER/go ]; do sleep 0.02; done; echo no data; exit 4"
[groups.later]
restart = "never"
after = ["bad"]
command = "true"
[groups.unready]
restart = "never"
setup = "exit 7"
command = "true"
"""
GANG = """
name = "job"
retry = { initial_delay = "20ms" }
[groups.gang]
count = 2
together = true
restart = "on-failure"
command = '''
echo >> starts; echo up
if [ $(wc -l < starts) = 2 ]; then [ $RANK = 0 ] || until [ -e FOLDER/end ]; do sleep 0.02; done; exit 0; fi
until [ $RANK = 0 -a -e FOLDER/go ]; do sleep 0.02; done; exit 5'''
ready.output = "up"
"""


class Timeline:
    def __init__(self, site, name):
        self._site, self._path = site, f"{site.run(name)}/timeline"

    def spans(self, node):
        spans = self._site.get(self._path, node=node)["nodes"][node]
        assert all(a["end"] and a["start"] <= a["end"] <= b["start"] for a, b in pairwise(spans))
        return spans

    def phases(self, node):
        """Each with its outcome, and with dots while it lasts."""
        return " ".join(
            s["phase"] + (f":{s['outcome']}" if s["outcome"] else "") + "..." * (not s["end"])
            for s in self.spans(node)
        )

    def becomes(self, node, phases):
        """The texts of these phases."""
        until(lambda: self.phases(node) == phases, lambda: self.phases(node))
        return [span["text"] for span in self.spans(node)]


def served(user, text):
    (user.folder / "cluster.toml").write_text(text.replace("FOLDER", str(user.folder)))
    return Cluster.from_file("cluster.toml", serve=True)


@pytest.mark.process
def test_the_timeline_shows_each_jobs_phases_with_the_reasons_for_waits_and_failures(site, user):
    with served(user, JOBS):
        line = Timeline(site, "job")
        assert "parallel = 1" in line.becomes("sweep-1", "queued...")[0]
        assert "bad to succeed" in line.becomes("later-0", "queued...")[0]
        assert "(later-0)" in user("events -v later-0") and "queued:" not in user("events")

        (user.folder / "go").touch()

        line.becomes("sweep-1", "queued booting setup booting running:succeeded finishing")
        twice = "booting running:failed backoff booting running:failed finishing"
        assert line.becomes("bad-0", twice)[4] == "exited with code 4: no data"
        assert "bad has failed" in line.becomes("later-0", "queued:stopped")[0]
        once = "booting setup:failed finishing"
        assert "code 7" in line.becomes("unready-0", once)[1]
        site.post(f"{site.run('job')}/rerun", names=["unready"])
        line.becomes("unready-0", f"{once} {once}")


@pytest.mark.process
def test_the_timeline_distinguishes_a_failed_gang_member_from_a_member_stopped_because_of_it(
    site, user
):
    with served(user, GANG) as cluster:
        line = Timeline(site, "job")
        cluster.wait_converged(DEADLINE_S)
        (user.folder / "go").touch()

        first = "booting running:failed backoff booting running:succeeded finishing"
        assert "code 5" in line.becomes("gang-0", f"{first}...")[1]
        second = "booting running:stopped stopping booting running"
        assert "gang-0 has failed" in line.becomes("gang-1", f"{second}...")[1]
        (user.folder / "end").touch()
        line.becomes("gang-0", first)
        line.becomes("gang-1", f"{second}:succeeded finishing")


@pytest.mark.process
def test_the_timeline_of_a_service_keeps_its_earlier_phases_after_a_reconciler_restart(site, user):
    once = f"{user.folder}/once"
    user.write(count=1, command=f"[ -e {once} ] || {{ touch {once}; exit 3; }}; echo up; sleep 300")
    user("up -d")
    line, start = Timeline(site, "job"), "booting:failed backoff booting running"
    line.becomes("w-0", f"{start}...")

    user.kill()
    user("up -d")
    user("restart w")
    user("down")

    texts = line.becomes("w-0", f"{start}:stopped stopping booting running:stopped stopping")
    assert "code 3" in texts[0]


@pytest.mark.process
def test_the_timeline_shows_setup_and_run_phases_on_a_rented_machine(site, user, shop):
    shop.write('setup = "true"\ncommand = "true"\nrestart = "never"', count=1)
    user("up --yes")
    Timeline(site, "job").becomes("w-0", "booting setup booting running:succeeded finishing")


@pytest.mark.parametrize(
    ("kind", "details", "concluded"),
    [
        ("succeeded", {}, ("running", "succeeded")),
        ("stage", {"step": Step.DONE_BEFORE_GANG}, ("running", "succeeded")),
        ("failed", {"exit_code": 4}, ("running", "failed")),
        ("failed", {}, ("booting", "failed")),
    ],
)
def test_a_job_whose_command_exits_before_its_start_is_reported_has_run(kind, details, concluded):
    at = datetime(2026, 1, 1, tzinfo=UTC)
    events = [RunEvent(at, "inserted", "w-0", 1, ""), RunEvent(at, kind, "w-0", 1, "", **details)]

    spans = history.build_node_timeline(events, is_job=True)

    assert [(span.phase, span.outcome) for span in spans if span.outcome] == [concluded]


@pytest.mark.parametrize(
    "wait", [Wait("Priority", kind=WaitKind.QUEUE), Wait("2 free GPUs", in_line=True)]
)
def test_the_timeline_separates_queue_time_from_boot_time(site, wait):
    provider = MemoryProvider(auto_join=False)
    with start(provider, serve="sim") as cluster:
        line, notices = Timeline(site, "sim"), cluster.internals.assembly.notices
        site.until(site.run("sim"), lambda status: "connect" in str(status["nodes"]))

        for _ in range(3):
            notices.waits(identity("g-0", 1), wait)
        assert wait.what in line.becomes("g-0", "booting queued...")[1]
        notices.waits(identity("g-0", 1), Wait("the image", kind=WaitKind.SCHEDULER))
        line.becomes("g-0", "booting queued booting...")


@pytest.mark.parametrize("limit", [(journal, "EVENTS_PART", 512), (history, "EVENTS_MAX", 3)])
def test_the_timeline_shows_the_current_phase_when_old_events_were_dropped(
    site, monkeypatch, limit
):
    monkeypatch.setattr(*limit)
    with simulated(1) as cluster:
        run = site.run("sim")
        for _ in range(10):
            site.post(f"{run}/scale", counts={"g": 1})
        site.until(f"{run}/events", lambda answer: not answer["events"][1:], node="g-0")

        answer = site.until(f"{run}/timeline", lambda answer: answer["dropped"], node="g-0")
        assert [(span["phase"], span["end"]) for span in answer["nodes"]["g-0"]] == [
            ("running", None)
        ]
        assert cluster.status().nodes[0].ready
