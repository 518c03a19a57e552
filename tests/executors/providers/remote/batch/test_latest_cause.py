"""A lasting warning about a scheduler names the latest cause."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster_reconciler import EventKind, ProviderError
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.remote.agent.link import LinkSettings
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.batch import queue_poller
from cluster_reconciler.executors.providers.remote.machines import listing
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.transport.login_backoff import ON_PROMPT
from tests.kits.clouds.machines_kit import Told
from tests.kits.clouds.queue_kit import Scheduler, running, waits
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S, until


class Failing(Scheduler):
    """Its listings fail with `cause` and a varying detail, once `may_answer` is released."""

    cause, prompt, may_answer = "", "", None

    def list(self, tags):
        listed = super().list(tags)
        if self.prompt:
            ON_PROMPT.get()(self.prompt)
        if self.may_answer:
            self.may_answer.acquire(timeout=DEADLINE_S)
        if self.cause:
            raise ProviderError(f"{self.cause} (request {self.calls['list']})")
        return listed


def test_the_listing_warning_changes_with_its_cause_and_gives_one_event_for_each(
    own_state, tmp_path, monkeypatch
):
    for name in "GAP_MIN_S", "GAP_MAX_S", "TICK_S":
        monkeypatch.setattr(queue_poller, name, 0.03)
    monkeypatch.setattr(listing, "GAP_S", 0.01)
    scheduler = Failing(tmp_path, is_full=True)
    with running(scheduler, workers(1)) as cluster:
        until(lambda: waits(cluster) == {"the scheduler: Resources"}, "it is queued")

        for scheduler.cause in "the network is away", "the token has expired":
            enough = scheduler.calls["list"] + 5
            until(lambda enough=enough: scheduler.calls["list"] >= enough, "five more listings")
            until(lambda: scheduler.cause in str(cluster.status().warnings), "the cause shows")
        scheduler.cause = ""
        until(lambda: not cluster.status().warnings, "the warning ends")

    assert sum(event.kind is EventKind.WARNING for event in cluster.events(past=True)) == 2


def test_the_warning_about_silent_machines_changes_with_its_cause():
    with closing(LinkPool(LinkSettings("python3", None, None, 120, 0), "k")) as links:
        links.notices, texts = Told(), []
        links.notices.warn = lambda _topic, text: texts.append(text)
        reporter = queue_poller.QueueReporter("k", links)

        for cause in "reset after 3 s", "reset after 4 s", "log in again":
            reporter.update_outage_warning("", {"w-0": cause})
        reporter.update_outage_warning("", {})

    assert texts == [
        "no answer from w-0: reset after 3 s",
        "no answer from w-0: log in again",
        None,
    ]


@pytest.fixture
def slow(paused_clock, own_state, tmp_path):
    scheduler = Failing(tmp_path)
    scheduler.may_answer = threading.Semaphore(0)
    with closing(CheckedMachines(scheduler)) as machines:
        yield (
            scheduler,
            listing.SchedulerMachineLister(machines, Ownership("k"), lambda _listed: None),
        )
        scheduler.may_answer.release(5)


def test_a_listing_that_fails_after_a_newer_one_has_begun_still_gives_the_cause(slow, paused_clock):
    scheduler, lister = slow
    scheduler.cause = "the network is away"
    first = lister.request_listing(1)
    until(lambda: scheduler.calls["list"] == 1, "the first listing hangs")
    paused_clock.advance(listing.HANG_TIMEOUT_S + 1)
    lister.request_listing(1)
    until(lambda: scheduler.calls["list"] == 2, "the second listing hangs")
    assert "does not return" in lister.last_error(1)

    scheduler.may_answer.release()
    first.exception(DEADLINE_S)

    assert "the network is away" in lister.last_error(1)
    paused_clock.advance(3 * listing.HANG_TIMEOUT_S)
    assert "does not return" in lister.last_error(1)


def test_a_listing_that_waits_for_a_login_says_so_before_it_ends(slow, paused_clock):
    scheduler, lister = slow
    scheduler.prompt = "it waits for a login"
    with ThreadPoolExecutor() as threads:
        fresh = threads.submit(lister.fresh_listing, 1)
        until(lambda: lister.last_error(1) == scheduler.prompt, "the prompt shows")

        paused_clock.advance_until(fresh.done, 0.5)

    assert str(fresh.exception()) == scheduler.prompt
