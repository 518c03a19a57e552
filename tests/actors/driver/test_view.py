"""What other threads see of the driver."""

import gc
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.events import EventKind
from tests.kits.decider.lives_kit import World, gang, job
from tests.kits.decider.queueing import Queue
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.usefixtures("quiet_log")

COPIES = "nodes", "nodes_removed_by_shutdown", "restarts", "event_counts_by_group", "waiting_gangs"


def view_of(world):
    return DriverView(world.cluster._driver)


def tables_of(view):
    return {name: getattr(view, name)() for name in COPIES} | {"state": view.state().nodes}


def test_the_view_follows_the_driver():
    world = World(job(restart_on="new-machine", retries=1))
    view = view_of(world)

    world.exit("g-0", code=1)
    world.run_until(lambda: world.running, 600)

    assert view.node("g-0") is world.node("g-0")
    assert view.state() == world.cluster.state
    assert (view.restarts_of("g-0"), view.restarts()) == (1, {"g-0": 1})
    assert view.event_counts_by_group()["g", EventKind.RESTARTED] == 1
    assert view.final_status() == world.cluster.status()


def test_an_unknown_node_has_no_state_restarts_cost_or_avoided_hosts():
    view = view_of(World(job()))

    assert (view.node("x-0"), view.cost_of("x-0")) == (None, None)
    assert (view.restarts_of("x-0"), view.hosts_avoided_by("x-0")) == (0, frozenset())


def test_what_was_read_stays_as_it_was_while_the_driver_goes_on():
    world = Queue(gang(retries=0), slots=2)
    world.run(60)
    view = view_of(world)
    read = view.state(), view.desired, tables_of(view)
    expected = deepcopy(read)
    assert view.waiting_gangs()

    world.change(job("other"))

    assert (view.waiting_gangs(), [*view.desired.nodes]) == ({}, ["other-0"])
    assert read == expected


def test_changing_a_table_that_was_read_does_not_change_the_driver():
    world = Queue(gang(retries=0), slots=2)
    world.run(60)
    view = view_of(world)
    expected = deepcopy(tables_of(view))

    for table in (*tables_of(view).values(), view.state().gatherings):
        table["new"] = None

    assert tables_of(view) == expected


def test_the_backlogs_and_the_attributes_of_the_view_cannot_be_set():
    view = view_of(World(job()))

    with pytest.raises(TypeError):
        view.backlogs["g"] = None
    for name in (name for name in dir(view) if not name.startswith("_")):
        with pytest.raises(AttributeError):
            setattr(view, name, None)


class Garbage:
    """Lets another thread run whenever the collector does, which an allocation can cause."""

    def __init__(self):
        self.itself = self

    def __del__(self):
        time.sleep(0)


@pytest.fixture
def frequent_switches():
    interval, thresholds = sys.getswitchinterval(), gc.get_threshold()
    sys.setswitchinterval(1e-6)
    gc.set_threshold(1, 10**6, 10**6)
    yield
    sys.setswitchinterval(interval)
    gc.set_threshold(*thresholds)


def test_a_copy_shows_one_instant_while_another_thread_adds_and_removes_nodes(frequent_switches):
    # given a table that always holds 100 or 101 consecutive numbers
    world = World(job())
    view, node = view_of(world), world.node("g-0")
    nodes = world.cluster._driver.state.nodes
    nodes.clear()
    nodes.update({str(number): node for number in range(100)})
    is_over = threading.Event()

    def slide():
        first = 0
        while not is_over.is_set():
            nodes[str(first + 100)] = node
            del nodes[str(first)]
            first += 1

    # when it is copied until the copies have met it at many places
    copies, deadline = {}, time.monotonic() + DEADLINE_S
    with ThreadPoolExecutor(1) as pool:
        sliding = pool.submit(slide)
        try:
            while len(copies) < 50 and time.monotonic() < deadline:
                Garbage()
                for copy in (view.nodes(), view.state().nodes):
                    copies[tuple(copy)] = len(copy)
        finally:
            is_over.set()
    sliding.result()

    # then
    assert len(copies) >= 50
    for names, size in copies.items():
        first = int(names[0])
        assert size in {100, 101}
        assert names == tuple(map(str, range(first, first + size)))
