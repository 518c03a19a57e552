"""Which connections are granted under a limit of 128 processes and threads."""

from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.providers.remote.batch import connection_budget
from cluster_reconciler.executors.providers.remote.batch.connection_budget import (
    PER_CONNECTION,
    PER_RECONCILER,
    ConnectionBudget,
    Purpose,
)
from cluster_reconciler.executors.providers.remote.batch.queue_poller import BatchMachineRecord
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.clouds.machines_kit import attempt
from tests.kits.decider.lives_kit import gang, job

LIMIT = "this computer allows you only 128 processes and threads (ulimit)"
SERVICE = AttemptIdentity(1, "web-0", 99)


class LoginNode:
    """A budget whose clock, and whose number of free processes, the test sets."""

    def __init__(self, monkeypatch):
        self.now, self.free, self.nodes = 0.0, 128 - PER_RECONCILER, {}
        monkeypatch.setattr(connection_budget, "monotonic", lambda: self.now)
        monkeypatch.setattr(
            connection_budget, "tightest_process_limit", lambda: (self.free, 128, "ulimit")
        )
        machines = SimpleNamespace(traits=SimpleNamespace(shared_disk=None))
        runner = SimpleNamespace(links=None, nodes=self.nodes)
        self.records = LeaseRecords(BatchMachineRecord, machines, runner)
        self.budget = ConnectionBudget(self.records)

    def connect(self, identity):
        self.records[identity] = self.records.new(identity, machine="7", starter_tag="tag")
        self.nodes[identity] = SimpleNamespace(
            link=SimpleNamespace(up=SimpleNamespace(is_set=lambda: True))
        )
        self.free -= PER_CONNECTION

    def gang_waits(self, count):
        """Let each member of a gang ask for its start, and return what each must wait for."""
        self.budget.demands[1] = SimpleNamespace(groups=lambda: [gang("w", count)])
        return [self.budget.reserve_for_start(attempt(n), is_gang=True) for n in range(count)]


@pytest.fixture
def login(monkeypatch):
    return LoginNode(monkeypatch)


def test_the_first_member_of_a_gang_reserves_the_connections_of_all(login):
    login.budget.demands[1] = SimpleNamespace(groups=lambda: [gang("w", 9)])

    assert login.budget.reserve_for_start(attempt(0), is_gang=True) is None

    assert login.budget.refusal(SERVICE, Purpose.START) == LIMIT
    assert login.gang_waits(9) == [None] * 9


def test_a_gang_waits_as_a_whole_and_reserves_nothing_until_every_member_fits(login):
    login.free = 60

    [wait] = set(login.gang_waits(4))

    assert (LIMIT in wait.what, wait.needs_user) == (True, False)
    assert not login.budget.refusal(SERVICE, Purpose.START)
    login.free, login.now = 64, 60
    assert login.gang_waits(4) == [None] * 4


def test_a_gang_needs_a_free_connection_only_for_the_member_that_is_replaced(login):
    for index in range(1, 9):
        login.connect(attempt(index))

    assert login.gang_waits(9) == [None] * 9


def test_a_gang_that_can_never_fit_says_so_in_the_status_and_in_doctor(login):
    [wait] = set(login.gang_waits(10))
    [finding] = login.budget.diagnose([gang("w", 10)], starts_alone=lambda _group: False)

    assert (wait.needs_user, finding.level) == (True, "error")
    for text in wait.what, f"{finding.text}; {finding.advice}":
        assert "at most 9 members; lower the gang's `count`, or raise that limit" in text


@pytest.mark.parametrize("group", [gang("w", 16), job("w", 16)])
def test_doctor_only_warns_of_nodes_that_start_by_themselves(login, group):
    login.free = 128  # No reconciler runs yet.

    [finding] = login.budget.diagnose([group], starts_alone=lambda _group: True)

    assert (finding.level, "about 4 of 16 nodes" in finding.text) == ("warning", True)


@pytest.mark.parametrize(
    ("purpose", "refusal"), [(Purpose.FOLLOW, LIMIT), (Purpose.START, ""), (Purpose.STOP, "")]
)
def test_a_first_connection_is_forced_only_if_it_is_necessary(login, purpose, refusal):
    login.free = 10

    assert login.budget.refusal(attempt(0), purpose) == refusal
    assert login.budget.refusal(attempt(1), purpose) == LIMIT


def test_following_leaves_enough_for_another_reconciler_to_start_a_node(login):
    refusals = [login.budget.refusal(attempt(n), Purpose.FOLLOW) for n in range(20)]

    left = login.free - refusals.count("") * PER_CONNECTION
    assert 0 < refusals.count("") < 20
    assert left >= PER_RECONCILER + PER_CONNECTION + Purpose.START


def test_a_job_that_is_connected_already_is_never_refused(login):
    login.connect(attempt(0))
    login.free = 10

    assert not login.budget.refusal(attempt(0), Purpose.FOLLOW)
