"""Each method of a provider hangs, raises and gets no thread, in a real cluster.

`CASES` says who calls each method.  A *scene* is a generator: up to its `yield` it makes the cluster
call the method, and after the `yield` it waits until the cluster has recovered.
"""

import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Protocol, get_args, get_origin

import loguru
import pytest
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler import Cluster, EventKind, StartFailed, messages
from cluster_reconciler.actors.reports import details
from cluster_reconciler.actors.runtime import input_conflicts
from cluster_reconciler.actors.runtime.monitors import host_drain, leases, live, usage
from cluster_reconciler.actors.runtime.takeover import from_store
from cluster_reconciler.actors.system import threads
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors import Executors, MemoryProvider
from cluster_reconciler.executors.capabilities import PROTOCOLS, Capabilities
from cluster_reconciler.executors.live import SourceListing
from cluster_reconciler.executors.outages import HostSilence
from cluster_reconciler.executors.provider import Provider, SwarmTicket
from cluster_reconciler.executors.providers import memory_world
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.executors.providers.memory_rentals import MemoryRentals
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.watchdog import TICK_S, WATCHDOG
from cluster_reconciler.messages.money import STARTS_ALONE, UNTIL_SPENT
from tests.kits.background import refusing_threads
from tests.kits.clocks import SteppedClock
from tests.kits.decider.lives_kit import job, service
from tests.kits.decider.queueing import Scheduler
from tests.kits.decider.several_providers import sweep
from tests.kits.runtime.cluster_kit import QUICK
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = pytest.mark.slow

HANGS, RAISES, NO_THREAD = FAULTS = "hangs", "raises", "gets no thread"
INJECTED, EARLIER = "the injected fault", "an earlier fault that the scene needs"
RETRY = replace(QUICK, max_delay=QUICK.initial_delay, endpoint_probe_interval=QUICK.initial_delay)
LONGEST_DEADLINE_S = 300
BAD_NEWS = {EventKind.WARNING, EventKind.FAILED, EventKind.RETRY, EventKind.REFUSED}
SHORT_PAUSES = {
    host_drain: ["CHECK_INTERVAL_S"],
    leases: ["COLLISION_CHECK_S"],
    live: ["FIRST_S", "EVERY_S", "TICK_S"],
    usage: ["TICK_S", "WATCHED_S", "OTHERS_S"],
}


def members_of(protocol):
    classes = protocol.__mro__[: protocol.__mro__.index(Protocol)]
    names = (name for one in classes for name in (*vars(one), *one.__annotations__))
    return {name for name in names if not name.startswith("_")}


INTERFACES = [members_of(protocol) for protocol in (Provider, *PROTOCOLS.values())] + [
    {name}
    for name, annotation in Capabilities.__annotations__.items()
    if Callable in map(get_origin, get_args(annotation))
]
PROPERTIES = {"kind", "settle_time", "unattended", "finishes_jobs"}
ANSWERS = {
    "copy_checkpoints": lambda _identity, order: messages.Saved(order.life, order.home),
    "describe_node": lambda _identity: {"log": "there"},
    "has_new_checkpoints": lambda *_: True,
    "kept_of": lambda _run: (),
    "list_hosts": lambda _run: (),
    "list_namesakes": lambda _shape: (),
    "live_source_of": lambda _identity: SimpleNamespace(listing=lambda _: SourceListing(0, [])),
    "lock_run": lambda _run: ExitStack(),
    "marks": lambda _run: {},
    "measure_nodes": lambda _identities: {},
    "removed_hosts": tuple,
    "silent_nodes": dict,
    "unattended": lambda: NEVER,
    "unchecked": lambda _run: (),
    "with_capacity": lambda nodes: [identity.node for identity in nodes],
}
"""What the methods that `MemoryProvider` lacks do while they work.  The others return None."""


class Swarm:
    """A swarm without a thread.  The listener's idle wait would outlast a stepped watchdog."""

    def start(self, joined, lost):
        self._joined, self.lost = joined, lost

    def admit(self, *node):
        self._joined(*node)

    def ticket(self, _identity):
        return SwarmTicket("127.0.0.1:1", "token")

    def is_alive(self, _identity):
        return False

    def retire(self, _identity):
        pass

    def close(self, _timeout):
        pass


class Rig(ExitStack):
    """A cluster whose provider has the interface of one method, with a fault in that method."""

    def __init__(self, method, folder, monkeypatch):
        super().__init__()
        self.method, self.folder, self.monkeypatch = method, folder, monkeypatch
        self.answers, self.fault, self.cluster, self.events = dict(ANSWERS), None, None, []
        self.is_meant = lambda _effect: True
        """Picks the operation that gets no thread, among several with the same command."""
        self.struck = []
        """The threads that have met the fault, or the names of those that were refused."""
        self.good_calls, self.log = 0, []
        self._ended, self._refusal = threading.Event(), self.enter_context(ExitStack())
        self.clock, self.swarm = SteppedClock(), Swarm()
        self.clock.drive_clusters(monkeypatch)
        self.provider = self._make_provider()
        self.callback(self.end_fault)
        self.callback(loguru.logger.remove, loguru.logger.add(self.log.append, level="WARNING"))
        for module, names in SHORT_PAUSES.items():
            for name in names:
                monkeypatch.setattr(module, name, 0.02)

    def _make_provider(self):
        names = next(names for names in INTERFACES if self.method in names)
        members = {name: self._make_member(name) for name in names}
        # Keep the machine of a hung call, so that the warning about that call lasts.
        members["destroys_at_any_time"] = False
        return type("Faulty", (MemoryProvider,), members)(now=self.clock.for_actors().now)

    def _make_member(self, name):
        inherited = getattr(MemoryProvider, name, None)

        def call(provider, *arguments):
            if name == self.method:
                self._strike()
            if inherited:
                return getattr(inherited, "fget", inherited)(provider, *arguments)
            return self.answers.get(name, lambda *_: None)(*arguments)

        return property(call) if name in PROPERTIES else call

    def _strike(self):
        if (fault := self.fault) in (HANGS, RAISES):
            self.struck.append(threading.current_thread())
            if fault == RAISES:
                raise RuntimeError(INJECTED)
            self._ended.wait()
        else:
            self.good_calls += 1

    def begin_fault(self, fault, thread=None):
        """`thread` is the prefix of a thread's name, or the command of an operation."""
        self.fault = fault
        if fault == NO_THREAD and isinstance(thread, str):
            self.struck = self._refusal.enter_context(refusing_threads(thread))
        elif fault == NO_THREAD:
            self._refuse_executors(thread)

    def _refuse_executors(self, command):
        submit, earlier = Executors.submit, set(threading.enumerate())

        def has_executor():
            return any(t.name.startswith("executor-") for t in {*threading.enumerate()} - earlier)

        def submit_without_thread(executors, effect):
            if not (self.fault and type(effect.command) is command and self.is_meant(effect)):
                return submit(executors, effect)
            until(lambda: not has_executor(), "no thread is left to reuse")
            with refusing_threads("executor-") as self.struck:
                return submit(executors, effect)

        self.monkeypatch.setattr(threads, "LINGER_S", 0)
        self.monkeypatch.setattr(Executors, "submit", submit_without_thread)

    def end_fault(self):
        self.fault, self.good_calls = None, 0
        self._refusal.close()
        self._ended.set()

    def start(self, wanted=None, others=(), **options):
        options = {"retry": RETRY, "lease_check": NEVER, "swarm": self.swarm, **options}
        providers = [self.provider, *others]
        for provider in providers:
            provider.joined = self.swarm.admit
        self.cluster = Cluster.start(shape(wanted or group()), providers=providers, **options)
        self.callback(self.cluster.close, drain=False)
        self.callback(self.end_fault)

    def start_without_fault(self, wanted=None, **options):
        fault, self.fault = self.fault, None
        self.start(wanted, **options)
        self.fault = fault

    def job(self, **keys):
        return job(outputs=("out",), outputs_to=str(self.folder), fetch_timeout=240, **keys)

    def await_running(self):
        return until(lambda: self.provider.lives.running, "the command runs")[0].identity

    def await_machines(self, count):
        until(lambda: self.cluster.status(details=False).converged, self.cluster.status)
        until(lambda: self.provider.world.size == count, f"{count} machines exist")

    def await_good_call(self):
        until(lambda: self.good_calls, "the method is called again")

    def pass_deadlines(self):
        """Time out the operation whose call hangs, if any, and step the watchdog."""
        if executor := re.match(r"executor-(g-\d)", self.struck[0].name):
            deadline = self.cluster.internals.node(executor[1]).pending.deadline
            self.clock.advance((deadline - self.cluster.status().at).total_seconds())
        for _ in range(round(LONGEST_DEADLINE_S / TICK_S)):
            WATCHDOG.tick()

    def shown(self):
        """Return the warnings and the nodes' errors.  Only a driver that answers gives a status."""
        status = self.cluster.status(details=False)
        texts = *status.warnings, *(node.last_error for node in status.nodes)
        return [text for text in texts if text and EARLIER not in text]

    def published(self, kinds=BAD_NEWS):
        return [e.text for e in self.events if e.kind in kinds and EARLIER not in e.text]

    def follow_events(self):
        events = self.cluster.events(past=True)
        threading.Thread(target=self.events.extend, args=[events], daemon=True).start()

    def has_logged_fault(self):
        logger.complete()
        return any(INJECTED in line for line in self.log)


# -- scenes ---------------------------------------------------------------------------------------


def node_starts(rig):
    rig.start()
    yield
    rig.await_machines(1)


def endpoint_comes_late(rig):
    rig.provider.script.lookup().not_yet()
    yield from node_starts(rig)


def answer_is_lost(call, rig):
    rig.is_meant = lambda _effect: rig.provider.world.calls(call)
    script = rig.provider.script
    calls = script.create if call is CallKind.CREATE_LEASE else script.start
    calls().fail_after_effect(RuntimeError(EARLIER))
    yield from node_starts(rig)


def starting_node_is_removed(rig):
    rig.provider.auto_join = False
    rig.start()
    until(lambda: any(node.session_id for node in rig.cluster.status().nodes), "it starts")
    rig.cluster.scale(g=0)
    yield
    rig.await_machines(0)


def running_command_is_removed(rig):
    rig.start(service())
    rig.await_machines(1)
    rig.cluster.scale(g=0)
    yield
    rig.await_machines(0)


def job_ends(rig):
    rig.start(rig.job())
    rig.await_machines(1)
    rig.provider.exit(rig.await_running())
    yield
    [node] = rig.cluster.wait_finished(DEADLINE_S).nodes
    assert (node.result, len(rig.provider.lives.fetched)) == ("succeeded", 1)


def task_borrows_a_machine(rig):
    rig.is_meant = lambda effect: effect.command.place
    rig.start(job(reuse=True))
    rig.provider.exit(rig.await_running())
    yield
    until(lambda: any(life.identity.node == "g-0" for life in rig.provider.lives.running))


def machines_are_listed(rig):
    rig.start_without_fault(lease_check=0.02)
    yield
    rig.await_good_call()


def is_polled(rig, wanted=None):
    rig.start(wanted)
    yield
    rig.await_good_call()


def job_runs(rig, **keys):
    yield from is_polled(rig, rig.job(**keys))


def machines_cost_money(rig):
    rig.provider.machine_prices, answered = "known", []
    rig.answers["list_namesakes"] = lambda _shape: answered.append(True) or ()
    rig.start()
    yield
    until(lambda: answered, "the check has an answer")


def host_is_silent(rig):
    silence = HostSilence("h0", NEVER.total_seconds())
    rig.answers["silent_nodes"] = lambda: dict.fromkeys([*rig.provider.world.live], silence)
    yield from is_polled(rig, replace(group(), replace_after=timedelta(seconds=1)))


def host_is_drained(rig):
    def on_a_host(name):
        return f"{'h1' if rig.provider.world.creations() > 1 else 'h0'}/{name}"

    rig.answers["marks"] = lambda _run: {"h0": "drained"}
    rig.monkeypatch.setattr(memory_world, "ProviderLeaseId", on_a_host)
    rig.start()
    yield
    until(lambda: rig.provider.world.creations() > 1, "the node has moved")


def task_waits_in_a_queue(rig):
    rig.provider.capacity = 0
    rig.start(sweep(1, "batch", "memory"), [Scheduler(rig.clock.for_actors().now, 0, "batch")])
    rig.clock.advance_until(lambda: rig.struck or rig.good_calls, step=5)
    yield
    rig.provider.capacity = None
    rig.clock.advance_until(lambda: rig.provider.lives.running, step=5)


def outputs_are_changed(rig):
    rig.start(wanted := rig.job())
    rig.await_machines(1)

    def change(generation):
        lifecycle = replace(wanted.boot.lifecycle, outputs=(f"out{generation}",))
        changed = replace(wanted, boot=replace(wanted.boot, lifecycle=lifecycle))
        rig.cluster.update_desired(shape(changed, generation=generation))

    change(2)
    yield
    change(3)
    rig.await_good_call()


def group_fails_too_often(rig):
    build = rig.provider._build_lease_created

    def starting_alone(lease):
        lease.facts.provider_metadata[STARTS_ALONE] = "true"
        return build(lease)

    rig.provider._build_lease_created, rig.provider.auto_join = starting_alone, False
    rig.start(job(count=2, restart="never", max_failures=1))
    until(lambda: len(rig.provider.lives.running) == 2, "both tasks are submitted")
    first, second = (life.identity for life in rig.provider.lives.running)
    rig.provider.join(first)
    rig.provider.exit(first, 1)
    yield
    rig.provider.exit(second, 1)
    until(lambda: rig.cluster.status().finished, rig.cluster.status)


def node_is_lost(rig):
    rig.start()
    rig.await_machines(1)
    [first] = rig.provider.world.live
    lose = partial(rig.swarm.lost, first, "it sends no heartbeat")
    threading.Thread(target=lose, daemon=True).start()
    yield
    [second] = until(lambda: {*rig.provider.world.live} - {first}, "it is replaced")
    rig.await_machines(1)
    rig.swarm.lost(second, "it sends no heartbeat")


# -- what a program calls -------------------------------------------------------------------------


def start(rig):
    rig.start(rig.job())


def start_with_a_list(rig):
    rig.start(sweep(1, "memory", "other"), [MemoryProvider("other")], store=rig.folder / "state")


def take_over(rig, between=None):
    rig.start_without_fault(job(), store=rig.folder / "state")
    running = rig.await_running()
    rig.await_machines(1)
    rig.cluster.close(drain=False)
    if between:
        between(running)
    rig.start(job(), store=rig.folder / "state")


def take_over_a_vanished_rental(rig):
    rig.provider.machine_prices, rig.provider._rentals = "known", MemoryRentals(1.0)
    take_over(rig, rig.provider.remove)


def take_over_a_vanished_rental_without_a_limit(rig):
    rig.provider.ends_after = lambda _spec: UNTIL_SPENT
    for name in members_of(PROTOCOLS["renting"]) - {*dir(rig.provider)}:
        setattr(rig.provider, name, lambda *_: None)
    take_over_a_vanished_rental(rig)


def look_for_edits(rig):
    rig.start()
    rig.cluster.edited_code()


def drain(rig):
    rig.start()
    rig.cluster.drain(DEADLINE_S)


def close(rig):
    rig.start()
    rig.cluster.close()


# -- the cases ------------------------------------------------------------------------------------


class Background(Struct):
    """The cluster calls the method on `thread`.  An operation's thread is named by its command."""

    scene: Callable
    thread: str | type


class Borrowed(Struct):
    """The method must not block, so the cluster starts no thread for it."""

    scene: Callable


class Caller(Struct):
    """The method runs in the thread of a program that does `act`, so the program gets the fault."""

    act: Callable


class Awaited(Struct):
    """A program's call waits a limited time for the method, and has a test of its own below."""

    thread: str


class Commands(Struct):
    """The cluster never calls the method.  This module of `actors` does, for a subcommand or for
    the service behind `up`.  Only that is checked here.
    """

    module: str


CASES = {
    "create_lease": Background(node_starts, messages.CreateLease),
    "prepare_lease": Background(node_starts, messages.CreateLease),
    "lend": Background(task_borrows_a_machine, messages.CreateLease),
    "find_lease": Background(partial(answer_is_lost, CallKind.CREATE_LEASE), messages.CreateLease),
    "lookup_endpoint": Background(endpoint_comes_late, messages.LookupEndpoint),
    "start_bootstrap": Background(node_starts, messages.StartBootstrap),
    "find_bootstrap": Background(
        partial(answer_is_lost, CallKind.START_BOOTSTRAP), messages.StartBootstrap
    ),
    "accept_convergence": Background(node_starts, messages.BootstrapConvergenceObserved),
    "cancel_bootstrap": Background(starting_node_is_removed, messages.CancelBootstrap),
    "stop_command": Background(running_command_is_removed, messages.StopCommand),
    "fetch_outputs": Background(job_ends, messages.FetchOutputs),
    "destroy_lease": Background(starting_node_is_removed, messages.DestroyLease),
    "list_leases": Background(machines_are_listed, "lease-check"),
    "list_namesakes": Background(machines_cost_money, "name-collisions"),
    "measure_nodes": Background(is_polled, "usage"),
    "room_for": Background(task_waits_in_a_queue, "room"),
    "live_source_of": Background(partial(job_runs, summary="out"), "live"),
    **dict.fromkeys(
        ["has_new_checkpoints", "copy_checkpoints"],
        Background(
            partial(job_runs, checkpoints=("out",), checkpoint_every=timedelta(seconds=0.05)),
            "checkpoints",
        ),
    ),
    **dict.fromkeys(["marks", "removed_hosts", "silent_nodes"], Background(is_polled, "hosts")),
    "with_capacity": Background(host_is_drained, "hosts"),
    "give_up": Background(host_is_silent, "hosts"),
    "amend_lifecycle": Borrowed(outputs_are_changed),
    "withdraw_start": Borrowed(group_fails_too_often),
    "exit_code_of": Borrowed(node_is_lost),
    **dict.fromkeys(["kind", "settle_time", "unattended", "lock_run", "refuses"], Caller(start)),
    **dict.fromkeys(["send_notices_to", "pin_images_in", "limit_stop_time"], Caller(start)),
    **dict.fromkeys(["watch_avoided_hosts", "watch_demand", "watch_spending"], Caller(start)),
    "finishes_jobs": Caller(start_with_a_list),
    **dict.fromkeys(["expect", "noted_turn", "doubts_loss"], Caller(take_over)),
    "ends_after": Caller(take_over_a_vanished_rental),
    "left_alone": Caller(take_over_a_vanished_rental_without_a_limit),
    "image_of": Caller(look_for_edits),
    "limit_rescues": Caller(drain),
    "unchecked": Caller(close),
    "describe_node": Awaited("describe"),
    "input_conflicts": Awaited("takeover"),
    "kept_of": Awaited("last-listing"),
    "list_hosts": Awaited("takeover"),
    "close": Awaited("close"),
    "diagnose": Commands("runs/doctor/doctor.py"),
    **dict.fromkeys(["list_runs", "destroy_namesake"], Commands("runs/doctor/orphans.py")),
    **dict.fromkeys(
        ["list_offers", "first_offers", "shape_to_rent"], Commands("runs/prices/offers.py")
    ),
    "read_ends": Commands("runs/start/waiting_results.py"),
    "credit": Commands("runs/manager/costs/quotes.py"),
    **dict.fromkeys(["open_node", "sync_node"], Commands("runs/manager/exec.py")),
    **dict.fromkeys(["mark_host", "kept_outputs"], Commands("runs/manager/hosts.py")),
    **dict.fromkeys(["owns", "tries"], Commands("runs/manager/given_up.py")),
    **dict.fromkeys(
        ["finish_jobs", "change_settings"], Commands("runs/manager/changes/live_settings.py")
    ),
    **dict.fromkeys(
        ["why_never_starts", "why_never_starts_unwatched"], Commands("runs/manager/later_steps.py")
    ),
    "work_on_login": Commands("runs/manager/changes/desired_shape.py"),
    "send_unread_to": Commands("runs/manager/run_service.py"),
}


def methods_called_by(kind):
    return [method for method, case in CASES.items() if type(case) is kind]


@pytest.fixture
def rig(method, tmp_path, monkeypatch):
    with Rig(method, tmp_path, monkeypatch) as rig:
        yield rig


def test_every_method_of_a_provider_has_a_case():
    assert set(CASES) == set().union(*INTERFACES)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", methods_called_by(Background))
def test_a_fault_in_the_background_shows_until_it_ends_and_the_cluster_recovers(rig, method, fault):
    # given
    case = CASES[method]
    scene = case.scene(rig)

    # when
    rig.begin_fault(fault, case.thread)
    next(scene)
    rig.follow_events()
    until(lambda: rig.struck, "the fault strikes")
    if fault == HANGS:
        rig.pass_deadlines()

    # then
    cause = INJECTED if fault == RAISES else ""
    until(lambda: any(cause in text for text in rig.shown()), "the status shows it")
    until(lambda: any(cause in text for text in rig.published()), "an event shows it")
    if fault == HANGS:
        until(lambda: rig.cluster.status().warnings, "a hang gets a warning of its own")

    # when the fault ends, then
    rig.end_fault()
    next(scene, None)
    until(lambda: not rig.cluster.status().warnings, rig.shown)


@pytest.mark.parametrize("method", methods_called_by(Background) + methods_called_by(Borrowed))
def test_the_same_scene_without_a_fault_gives_no_warning(rig, method):
    for _ in CASES[method].scene(rig):
        rig.await_good_call()
    rig.cluster.close(drain=False)

    events = rig.cluster.events(past=True)
    assert [event.text for event in events if event.kind is EventKind.WARNING] == []


@pytest.mark.parametrize("fault", [HANGS, RAISES])
@pytest.mark.parametrize("method", methods_called_by(Borrowed))
def test_a_fault_in_a_method_that_must_not_block_is_published_and_the_cluster_recovers(
    rig, method, fault
):
    # given
    scene = CASES[method].scene(rig)

    # when
    rig.begin_fault(fault)
    next(scene)
    until(lambda: rig.struck, "the fault strikes")
    rig.follow_events()
    if fault == HANGS:
        rig.pass_deadlines()

    # then an event shows it, even if the call blocks the driver and with it the status
    cause = INJECTED if fault == RAISES else ""
    until(lambda: any(cause in text for text in rig.published({EventKind.WARNING})), "it shows")

    # when the fault ends, then
    rig.end_fault()
    next(scene, None)
    until(lambda: not rig.cluster.status().warnings, rig.shown)


@pytest.mark.parametrize("method", methods_called_by(Caller))
def test_a_method_in_the_callers_thread_holds_up_only_the_caller_until_it_returns(rig, method):
    # when
    rig.begin_fault(HANGS)
    with ThreadPoolExecutor(1, "program") as program:
        acting = program.submit(CASES[method].act, rig)
        try:
            until(lambda: rig.struck or acting.done(), "the method is called")
        finally:
            rig.end_fault()

    # then
    acting.result()
    assert [thread.name for thread in rig.struck] == ["program_0"]


@pytest.mark.parametrize("method", methods_called_by(Caller))
def test_an_exception_in_the_callers_thread_is_raised_or_logged(rig, method):
    # when
    rig.begin_fault(RAISES)
    raised = ""
    try:
        CASES[method].act(rig)
    except Exception as error:
        raised = str(error)

    # then
    assert rig.struck
    assert INJECTED in raised or rig.has_logged_fault()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["describe_node"])
def test_the_status_has_a_note_in_place_of_details_that_cannot_be_had(
    rig, method, fault, monkeypatch
):
    # given
    rig.start()
    rig.await_machines(1)
    monkeypatch.setattr(details.nodes_with_details, "__defaults__", (timedelta(seconds=0.05),))

    # when
    rig.begin_fault(fault, CASES[method].thread)
    [node] = rig.cluster.status().nodes

    # then
    assert [*node.details] == ["details"]
    until(lambda: rig.struck, "the fault strikes")
    rig.end_fault()
    until(lambda: rig.cluster.status().nodes[0].details == {"log": "there"}, "they are back")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["input_conflicts"])
def test_a_machine_that_cannot_be_asked_has_no_input_conflicts(rig, method, fault, monkeypatch):
    # given
    rig.start()
    rig.await_machines(1)
    internals = rig.cluster.internals
    until(lambda: all(node.record.lease for node in internals.view.nodes().values()))
    monkeypatch.setattr(input_conflicts, "CONFLICTS_TIMEOUT_S", 0.05)

    # when
    rig.begin_fault(fault, CASES[method].thread)
    renewals = dict.fromkeys(internals.view.nodes(), ("data",))
    conflicts = input_conflicts.find_input_conflicts(internals.view, internals.providers, renewals)

    # then
    assert conflicts == {}
    until(lambda: rig.struck, "the fault strikes")


@pytest.mark.parametrize("method", ["input_conflicts"])
def test_a_provider_that_cannot_renew_inputs_differs_from_changed_files(rig, method):
    # given
    rig.start()
    view = rig.cluster.internals.view
    until(lambda: any(node.record.lease for node in view.nodes().values()))
    [(name, node)] = view.nodes().items()
    kind = node.record.desired.provider
    able = SimpleNamespace(kind=kind, input_conflicts=lambda *_: ["data/model"])
    unrecorded = SimpleNamespace(kind=kind, input_conflicts=lambda *_: ["."])

    def conflicts(provider):
        return input_conflicts.find_input_conflicts(view, [provider], {name: ["data"]})

    # then
    assert conflicts(able) == {name: f"{name} has itself changed data/model in its inputs"}
    assert conflicts(unrecorded) == {name: f"the machine of {name} has no record of its inputs"}
    assert conflicts(SimpleNamespace(kind=kind)) == {
        name: f"provider {kind} sends inputs only to a new machine"
    }


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["kept_of"])
def test_a_drain_ends_and_says_that_its_last_check_has_failed(rig, method, fault, monkeypatch):
    # given
    rig.start()
    rig.follow_events()
    if fault == HANGS:
        monkeypatch.setattr(leases, "LAST_LISTING_MIN_S", 0.05)
        monkeypatch.setattr(leases, "LAST_LISTING_MAX_S", 0.05)

    # when
    rig.begin_fault(fault, CASES[method].thread)
    rig.cluster.drain()

    # then
    assert rig.cluster.unchecked()
    assert rig.shown()
    until(lambda: rig.struck and rig.published(), "an event shows it")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["close"])
def test_the_cluster_closes_and_logs_that_its_provider_has_not(rig, method, fault):
    # given
    rig.start()

    # when
    rig.begin_fault(fault, CASES[method].thread)
    rig.cluster.close()

    # then
    until(lambda: rig.struck and rig.log, "it is logged")
    assert (rig.provider.closed, rig.provider.world.size) == (False, 0)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("method", ["list_hosts"])
def test_a_takeover_fails_if_it_cannot_check_the_hosts_and_the_next_one_works(
    rig, method, fault, monkeypatch
):
    def ask_with_fault(timeout, *question):
        if rig.provider.world.calls(CallKind.LIST_LEASES):
            rig.begin_fault(fault, CASES[method].thread)
            timeout = timedelta(seconds=0.05)
        return ask(timeout, *question)

    # given a run that has used the provider, and whose state file is lost
    (rig.folder / "state.providers").write_text('["memory"]')
    ask = from_store.start_call_in_thread

    # when
    with monkeypatch.context() as patch:
        patch.setattr(from_store, "start_call_in_thread", ask_with_fault)
        with pytest.raises(StartFailed):
            start_with_a_list(rig)
    until(lambda: rig.struck, "the fault strikes")

    # then
    rig.end_fault()
    start_with_a_list(rig)
    rig.await_machines(1)


@pytest.mark.parametrize("method", methods_called_by(Commands))
def test_a_method_for_the_command_line_is_used_there_and_not_by_the_cluster(method, repository):
    # Other objects have attributes of the same names.
    use = re.compile(rf"(?<!life|self|_can)\.{method}\b")
    of_cluster = (
        *repository.glob("actors/runtime/**/*.py"),
        *repository.glob("executors/operations/*.py"),
    )

    assert use.search((repository / "actors" / CASES[method].module).read_text())
    assert [file.name for file in of_cluster if use.search(file.read_text())] == []
