"""How long a node waits for a machine whose connections keep ending at once."""

import math
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.agent import outage_timeout
from cluster_reconciler.executors.providers.remote.agent.flapping import ShortConnections
from cluster_reconciler.executors.providers.remote.agent.link import Link, LinkSettings
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase

BEGAN, GAP_S = 1000.0, 4.0


class Machine:
    """A link that is dialled every few seconds unless it is held, and a node's timeout on it."""

    def __init__(self, monkeypatch, *, shares_hosts):
        self.now, self.waits = BEGAN, []
        monkeypatch.setattr(outage_timeout, "monotonic", lambda: self.now)
        self.link = link = Link.__new__(Link)
        vars(link).update(name="n1", machine={"root": "/"}, silence=10.0, is_relayed=False)
        link.settings = LinkSettings("python3", None, None, 120.0, 0.0, shares_hosts=shares_hosts)
        link.short_connections, link.holds, link.down_since = ShortConnections(), set(), BEGAN
        link.up, link.fault = SimpleNamespace(is_set=bool), Fault(ReachPhase.CONNECTION, "closed")
        self.timeout = outage_timeout.OutageTimeout(link, self.waits.append)

    def flap_until_given_up(self, *, may_run, each_time=lambda: None):
        """Return the deadlines that the status has shown while the machine counted as flapping."""
        promised = []
        while self.now < BEGAN + 3600:
            if not self.link.holds:
                self.link.short_connections.add(self.now, None)
                self.link.down_since = self.now
                each_time()
            try:
                self.timeout.report_outage(None, may_run=may_run)
            except ProviderError:
                break
            if self.link.short_connections.flapping_since:
                promised.append(self.now + self.waits[-1].seconds)
            self.now += GAP_S
        return promised


def outage_seconds(machine):
    return machine.timeout.self_stop_deadline() - BEGAN


def test_a_machine_of_its_own_is_given_up_like_a_silent_one_and_its_stop_is_never_assumed(
    monkeypatch,
):
    machine = Machine(monkeypatch, shares_hosts=False)
    span = outage_seconds(machine)

    promised = machine.flap_until_given_up(may_run=True)

    assert {*promised} == {BEGAN + span} and machine.now < BEGAN + span + GAP_S
    assert machine.timeout.self_stop_deadline() == math.inf and not machine.link.holds


def test_an_ssh_host_is_left_undialled_until_its_keeper_has_stopped_the_command(monkeypatch):
    machine = Machine(monkeypatch, shares_hosts=True)
    span = outage_seconds(machine)

    promised = machine.flap_until_given_up(may_run=True)

    assert machine.link.down_since >= BEGAN + span
    assert machine.link.down_since + span <= machine.now < min(promised) + GAP_S
    machine.timeout.resume_dialling()
    assert all(hold.is_set() for hold in machine.link.holds)


@pytest.mark.parametrize(("shares_hosts", "seconds"), [(True, 10), (False, 120)])
def test_before_the_start_only_a_machine_of_its_own_gets_lost_after(
    monkeypatch, shares_hosts, seconds
):
    machine = Machine(monkeypatch, shares_hosts=shares_hosts)

    assert machine.timeout.report_outage(None, may_run=False) == seconds


def test_an_upload_that_advances_is_not_given_up(monkeypatch):
    stuck = Machine(monkeypatch, shares_hosts=True)
    stuck.flap_until_given_up(may_run=False)
    advancing = Machine(monkeypatch, shares_hosts=True)

    advancing.flap_until_given_up(may_run=False, each_time=advancing.timeout.record_progress)

    assert stuck.now < BEGAN + 20 and advancing.now == BEGAN + 3600


@pytest.mark.parametrize(("codes", "is_memory"), [([137] * 3, True), ([137, 137, 1], False)])
def test_only_repeated_kills_are_blamed_on_memory(codes, is_memory):
    connections = ShortConnections()

    for code in codes:
        connections.add(BEGAN, code)

    assert ("run out of memory" in connections.explain("")) == is_memory
