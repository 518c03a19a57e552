"""The futures of `ClusterExecutor`, on a run in memory and a clock that the test moves."""

import json
import os
import pickle
import random
import sys
import threading
import time
from concurrent.futures import wait
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    CallLost,
    ClusterExecutor,
    ControlError,
    NoAnswer,
    NotPicklable,
    RequestRefused,
    RunEnded,
)
from cluster_reconciler.actors.functions import executor, follower, outcomes
from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.errors import UntrustedValue
from cluster_reconciler.actors.functions.reuse import ReuseSummary
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.actors.runs.control.api.reports import (
    NodeView,
    RunEvent,
    RunInfo,
    RunStatus,
    SpendView,
)
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import InputChanged, Stale
from tests.kits.background import refusing_threads
from tests.kits.baseline import Baseline
from tests.kits.breaking import await_warning, broken
from tests.kits.waiting import DEADLINE_S, until

AT = datetime(2026, 1, 1, tzinfo=UTC)
RESULTS = {"succeeded", "failed", "skipped", "cancelled"}


class Memory:
    """Stands for the `CallRun`, with its `Run`, folders and clock."""

    name, copy, is_rented, rented_calls, mode = "t", "", False, (), Mode.RESUME
    keeps_stale = False
    outdated, earlier_calls = (), ()

    def __init__(self, path):
        self.path, self.run, self.folder, self.files = path, self, self, self
        self.surroundings = ScriptSurroundings({}, is_local=True)
        self.views, self.nodes, self.events, self.warnings = {}, {}, [], []
        self.info = RunInfo("t", "t", "", "running", 1)
        self.now = self.steps = self.asked = self.takeovers = 0
        self.remove = lambda _: None
        self.hint = self.release = self.mark_ending = self.close_matrix = lambda *_: ""
        self.is_ending = self.has_ended = lambda: self.info.state == "ended"
        self.monotonic = lambda: self.now
        self.pid, self.news = lambda: self.info.pid, lambda: self
        self.rerun_failed = self.restart = self.start
        self.rerun_reason = lambda _: ("env has changed",)

    def pause(self):
        self.steps += 1
        time.sleep(0.002)

    def advance(self, seconds):
        """Move the clock, and let the follower take a whole step."""
        self.now += seconds
        steps = self.steps
        until(lambda: self.steps > steps + 1 or self.has_ended())

    def set(self, node, state, **fields):
        result = state if state in RESULTS else None
        outputs = str(self.path) if state == "succeeded" else None
        view = replace(self.views[node], state=state, result=result, outputs=outputs)
        self.views[node] = replace(view, **fields)
        self.events.append(RunEvent(AT, "result" if result else "ready", node, 1, ""))

    def earlier(self, number, state, **fields):
        [node] = self.add_rows("t", [{"call": CallPacker().pack(abs, [number], {}).key}])
        self.set(node, state, **{"values": {"function": "abs"}} | fields)

    def states(self):
        return [view.state for view in self.found]

    @property
    def found(self):
        return [*self.views.values()]

    def read(self):
        return [self.events.pop(0) for _ in range(len(self.events))]

    def add_rows(self, _, rows):
        if not self.info.pid:
            raise NoAnswer("no reconciler")
        nodes = [self.nodes.setdefault(row["call"], f"t-{len(self.nodes)}") for row in rows]
        for node in nodes:
            self.views.setdefault(node, NodeView(node, "t", "p", "queued", is_job=True))
        return nodes

    def jobs(self, nodes):
        self.asked += len(nodes)
        return [self.views[node] for node in nodes]

    def status(self, **_):
        return RunStatus(self.info, AT, nodes=self.jobs([*self.views]))

    def cancel_waiting(self, nodes):
        waiting = [node for node in nodes if self.views[node].state == "queued"]
        self.cancel(*waiting)
        return waiting

    def cancel(self, *nodes, **_):
        for node in nodes:
            self.set(node, "cancelled")

    def start(self, *nodes, **_):
        for node in nodes:
            self.set(node, "queued")

    def take_over(self):
        self.takeovers += 1

    def end(self):
        self.info = replace(self.info, state="ended")


@pytest.fixture
def run(tmp_path, monkeypatch):
    memory = Memory(tmp_path)
    log = SimpleNamespace(warning=lambda *words: memory.warnings.append(words[-1]))
    monkeypatch.setattr(executor, "CallRun", lambda _: memory)
    monkeypatch.setattr(executor, "read_outcome", lambda *_, **__: "value")
    monkeypatch.setattr(follower, "time", memory)
    monkeypatch.setattr(follower.CallFollower, "_wait_for_next_poll", memory.pause)
    monkeypatch.setattr(follower, "logger", log)
    yield memory
    memory.end()
    executor._shut_down_executors_at_exit()


def taken(pool, *numbers):
    futures = [pool.submit(abs, number) for number in numbers]
    until(lambda: all(future.node for future in futures))
    pool.run.advance(0)
    return futures


def test_equal_calls_are_numbered_jobs(run):
    taken(ClusterExecutor(), 1, 1, 1)

    [key, *others] = run.nodes
    assert others == [f"{key}-2", f"{key}-3"]


def test_the_run_decides_a_cancel_even_before_the_news_of_the_start(run):
    begun, waiting = taken(ClusterExecutor(), 1, 2)
    run.views["t-0"] = replace(run.views["t-0"], state="running")

    assert not begun.cancel() and waiting.cancel()
    assert wait([begun, waiting], 0).done == {waiting}
    until(begun.running)


def test_a_map_that_times_out_cancels_its_calls(run):
    values = ClusterExecutor().map(abs, range(3), timeout=0)
    until(lambda: len(run.views) == 3)

    with pytest.raises(TimeoutError):
        next(values)
    assert run.states() == ["cancelled"] * 3


def test_shutdown_without_wait_ends_the_run_after_its_running_call(run):
    pool = ClusterExecutor()
    running, waiting = taken(pool, 1, 2)
    run.set("t-0", "running")

    pool.shutdown(wait=False, cancel_futures=True)
    run.advance(0)

    assert waiting.cancelled() and not run.has_ended()
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 3)
    run.set("t-0", "succeeded")
    pool.shutdown()
    assert running.result(0) == "value" and run.has_ended()


def test_an_exception_in_the_block_cancels_waiting_calls_and_lets_the_others_finish(run):
    pool = ClusterExecutor()
    running, waiting = taken(pool, 1, 2)
    run.set("t-0", "running")
    waiting.add_done_callback(lambda _: run.set("t-0", "succeeded"))

    with pytest.raises(KeyError), pool:
        raise KeyError

    assert running.result(0) == "value" and waiting.cancelled() and run.has_ended()


def test_callbacks_that_block_or_exit_stop_neither_new_calls_nor_later_results(run):
    pool = ClusterExecutor()
    [first] = taken(pool, 1)
    gate = threading.Event()
    first.add_done_callback(lambda _: sys.exit(gate.wait(DEADLINE_S)))
    run.set("t-0", "succeeded")
    until(first.done)

    [second] = taken(pool, 2)
    gate.set()
    run.set("t-1", "succeeded")

    assert second.result(DEADLINE_S) == "value"


@pytest.mark.parametrize("earlier", [100, 10_000])
def test_a_call_asks_about_two_jobs_however_many_came_before(run, earlier):
    for node in run.add_rows("t", [{"call": number} for number in range(earlier)]):
        run.set(node, "succeeded")
    pool = ClusterExecutor()

    [future] = taken(pool, 1)
    run.set(future.node, "succeeded")

    assert future.result(DEADLINE_S) == "value" and run.asked == 2


def test_a_result_whose_event_is_lost_still_arrives(run):
    [future] = taken(ClusterExecutor(), 1)
    run.views["t-0"] = replace(run.views["t-0"], state="skipped", result="skipped", error="setup")

    run.advance(follower.QUIET_S)

    with pytest.raises(CallLost, match="abs in t-0: setup"):
        future.result(DEADLINE_S)


@pytest.mark.parametrize("state", ["failed", "skipped", "cancelled", "stopped"])
def test_an_earlier_call_without_a_value_runs_again(run, state):
    run.earlier(1, state)

    [future] = taken(ClusterExecutor("t", resume=True), 1)

    assert run.states() == ["queued"] and not future.done()


@pytest.mark.parametrize("trust", [False, True])
def test_an_earlier_result_of_a_rented_machine_needs_trust_on_any_provider(run, monkeypatch, trust):
    monkeypatch.setattr(executor, "read_outcome", lambda *_, trust, **__: trust)
    (run.path / "call.outcome").touch()
    run.earlier(1, "succeeded")
    run.rented_calls = {*run.nodes}
    run.earlier(2, "succeeded")

    pool = ClusterExecutor("t", resume=True, trust=trust)

    assert [*pool.map(abs, [1, 2], timeout=DEADLINE_S)] == [trust, True]


@pytest.mark.parametrize("state", ["running", "succeeded"])
def test_a_call_with_another_env_counts_as_a_new_call(run, state):
    run.earlier(1, state, has_old_command=True)
    run.earlier(2, "running")

    taken(ClusterExecutor("t", resume=True), 1)
    run.advance(follower.CLAIM_S)

    assert run.states() == ["queued", "cancelled"]


def test_an_outdated_result_in_a_killed_scripts_run_is_made_again(run):
    run.earlier(1, "succeeded")
    run.earlier(2, "succeeded")
    run.outdated = {"t-0"}

    taken(ClusterExecutor("t", resume=True), 1, 2)

    assert run.states() == ["queued", "succeeded"]


def test_a_fetch_that_keeps_failing_brings_a_warning(run):
    taken(ClusterExecutor(), 1)
    run.set("t-0", "finishing", error="the disk is full")

    run.advance(follower.QUIET_S)

    assert run.warnings == ["t-0: the disk is full"]


def test_a_stale_result_comes_after_a_warning(run):
    run.earlier(1, "succeeded", stale=("train.py has changed",))

    ClusterExecutor("t", resume=True).submit(abs, 1).result(DEADLINE_S)

    assert 'resume="stale" runs again: t-0 (train.py has changed)' in run.warnings[0]


@pytest.mark.parametrize(
    ("submitted", "state", "function", "then"),
    [
        pytest.param([1], "queued", "abs", "queued", id="no new call"),
        pytest.param([1, 3], "queued", "abs", "cancelled", id="not begun"),
        pytest.param([1, 3], "running", "abs", "running", id="slow loop"),
        pytest.param([3], "running", "train", "running", id="another function"),
        pytest.param([3], "running", "abs", "cancelled", id="edited function"),
    ],
)
def test_new_calls_cancel_an_earlier_call_only_if_it_waits_or_its_function_seems_edited(
    run, submitted, state, function, then
):
    run.earlier(1, "running")
    run.earlier(2, state, values={"function": function})
    taken(ClusterExecutor("t", resume=True), *submitted)

    run.advance(follower.CLAIM_S)

    assert run.views["t-1"].state == then


def test_a_full_disk_delays_new_calls_and_fails_no_future(run):
    pool = ClusterExecutor()
    [first] = taken(pool, 1)
    run.add_rows = Mock(side_effect=ControlError("the disk is full"))
    second = pool.submit(abs, 2)
    until(lambda: run.warnings)

    run.set("t-0", "succeeded")
    assert first.result(DEADLINE_S) == "value"
    del run.add_rows

    until(lambda: second.node)
    assert not second.done() and run.warnings == ["the disk is full"]


def test_a_script_that_fails_before_its_calls_leaves_the_earlier_calls_running(run):
    run.earlier(1, "running")

    with pytest.raises(NameError), ClusterExecutor("t", resume=True):
        raise NameError

    assert run.states() == ["running"] and not run.has_ended()
    assert "stops them" in run.warnings[-1]


@pytest.mark.parametrize(
    ("state", "fields", "start_timeout", "ends"),
    [
        ("starting", {"error": "no offer"}, None, True),
        ("starting", {"wait_kind": "never_starts", "machine": "m"}, None, True),
        ("starting", {"wait_kind": "queue", "machine": "m"}, None, False),
        ("starting", {"wait_kind": "queue", "machine": "m"}, "1m", True),
        ("starting", {"wait_kind": "gpus", "error": "busy"}, None, False),
        ("unreachable", {}, None, False),
        ("setup", {}, 60, False),
        ("running", {}, 60, False),
    ],
)
def test_only_a_hopeless_or_limited_wait_ends_the_run(run, state, fields, start_timeout, ends):
    [future] = taken(ClusterExecutor(start_timeout=start_timeout), 1)
    run.set("t-0", state, **fields)

    run.advance(follower.QUIET_S)
    run.advance(follower.FAULT_S)

    assert run.has_ended() == ends
    assert not ends or "start_timeout" in str(future.exception(DEADLINE_S))


def test_a_spent_budget_fails_the_open_calls_but_not_a_last_success(run):
    done, cut = taken(ClusterExecutor(), 1, 2)
    success = {"state": "succeeded", "result": "succeeded", "outputs": str(run.path)}
    run.views["t-0"] = replace(run.views["t-0"], **success)

    spend = SpendView(5, 0, 0, budget_total=5, is_spent=True)
    run.info = replace(run.info, state="ended", spend=spend)

    assert done.result(DEADLINE_S) == "value"
    with pytest.raises(RunEnded, match="budget"):
        cut.result(DEADLINE_S)


def test_a_reconciler_that_keeps_dying_fails_the_calls_and_the_shutdown(run):
    pool = ClusterExecutor()
    [future] = taken(pool, 1)

    run.info = replace(run.info, pid=None)

    assert isinstance(future.exception(DEADLINE_S), RunEnded) and run.takeovers == 3
    with pytest.raises(ControlError, match="may go on"):
        pool.shutdown()


def test_an_unpicklable_argument_fails_only_its_future(run):
    with ClusterExecutor() as pool:
        assert isinstance(pool.submit(abs, threading.Lock()).exception(0), NotPicklable)


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ({"name": 4}, "parallel="),
        ({"max_workers": 0}, "greater than 0"),
        ({"max_workers": 4, "parallel": 2}, "only one"),
        ({"trust": "false"}, "trust: .*True or False"),
        ({"python": 3}, "python: "),
        ({"copy": ["a"]}, "copy: "),
        ({"outputs": 3}, "outputs: "),
        ({"initializer": print}, "initializer: .*in the function"),
        ({"start_timeout": "soon"}, "start_timeout: "),
        ({"resume": True}, "name="),
        ({"provider": {"hosts": ["a"]}}, "a table with a kind"),
    ],
)
def test_a_wrong_argument_is_refused_with_its_remedy(keys, remedy):
    with pytest.raises((TypeError, ValueError), match=remedy):
        ClusterExecutor(**keys)


def test_a_call_that_a_running_reconciler_refuses_fails_alone_and_at_once(run):
    def refuse(*_):
        raise RequestRefused("too many nodes")

    pool = ClusterExecutor()
    [earlier] = taken(pool, 1)
    run.add_rows, run.info = refuse, replace(run.info, state="starting")
    refused = pool.submit(abs, 2)
    run.advance(1)
    run.advance(1)
    assert not refused.done()

    run.info = replace(run.info, state="running")

    assert isinstance(refused.exception(DEADLINE_S), RequestRefused)
    run.set("t-0", "succeeded")
    assert earlier.result(DEADLINE_S) == "value"


@pytest.mark.parametrize(("owner", "mode"), [(-1, 0o666), (54321, 0o644)])
def test_a_foreign_earlier_outcome_needs_trust(run, monkeypatch, owner, mode):
    if owner != -1 and os.geteuid() != 0:
        pytest.skip("only root can give files away")
    monkeypatch.setattr(executor, "read_outcome", outcomes.read_outcome)
    head = {"key": CallPacker().pack(abs, [1], {}).key, "kind": "returned"}
    (run.path / "call.outcome").write_bytes(f"{json.dumps(head)}\n".encode() + pickle.dumps(1))
    (run.path / "call.outcome").chmod(mode)
    os.chown(run.path / "call.outcome", owner, -1)
    run.earlier(1, "succeeded")

    error = ClusterExecutor("t", resume=True).submit(abs, 1).exception(DEADLINE_S)

    assert isinstance(error, UntrustedValue)
    assert error.load() == 1


def test_a_resumed_start_says_in_one_line_what_it_keeps_and_why_calls_run(run):
    for number, state in enumerate(["succeeded", "succeeded", "running", "failed"]):
        run.earlier(number, state)
    run.earlier_calls = {*run.nodes}
    pool = ClusterExecutor("t", resume=True)
    taken(pool, 0, 1, 2, 3, 4)

    run.advance(follower.REPORT_S)
    taken(pool, 5)
    run.advance(2 * follower.REPORT_S)

    [line] = [text for text in run.warnings if "kept" in text]
    assert line == (
        "kept 2 results; attached to 1 unfinished call; 1 repeated (env has changed); "
        "1 with new code or arguments; not checked for changes: env, files, libraries"
    )
    assert "t: 1 running, 3 waiting, 2 succeeded; " in repr(pool)


@pytest.mark.parametrize("keeps", [True, False])
def test_an_attached_call_whose_data_was_edited_is_named_or_repeated_at_its_end(run, keeps):
    run.keeps_stale = keeps
    run.surroundings = Mock(
        settings_for_tracking_reads=lambda *_: None, missing_input_warnings=lambda _: ()
    )
    run.surroundings.assess_staleness.return_value = Stale((InputChanged("a.csv"),))
    run.earlier(1, "running")
    [future] = taken(ClusterExecutor("t", resume=True), 1)

    run.set("t-0", "succeeded")
    run.advance(0)

    if not keeps:
        assert run.states() == ["queued"] and not future.done()
        run.set("t-0", "succeeded")
    assert future.result(DEADLINE_S) == "value"
    assert ("t-0 (a.csv has changed)" in run.warnings[-1]) == keeps


def test_an_earlier_scripts_running_call_keeps_the_file_from_which_it_reads(run):
    key = CallPacker().pack(abs, [1], {}).key
    run.earlier(1, "running", values={"function": "abs", "call": key})
    (run.path / key).write_text("of an earlier version")

    taken(ClusterExecutor(), 1)

    assert (run.path / key).read_text() == "of an earlier version"


def test_the_line_on_reuse_names_the_module_variables_that_may_have_made_a_call_new():
    reuse = ReuseSummary()
    reuse.new, reuse.new_state = 2, {"conf.CACHE"}

    assert str(reuse) == "kept 0 results; 2 with new code, arguments or values of conf.CACHE"


def test_a_notebook_gets_the_line_on_reuse_before_its_cell_ends(run, monkeypatch):
    hooks = []
    shell = SimpleNamespace(events=SimpleNamespace(register=lambda _, hook: hooks.append(hook)))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    run.earlier(1, "succeeded")
    pool = ClusterExecutor("t", resume=True)
    pool.submit(abs, 1).result(DEADLINE_S)

    hooks[0]()

    assert run.warnings[-1].startswith("kept 1 result")


def test_a_notebook_gets_a_warning_once_in_each_cell_to_which_it_applies(run, monkeypatch):
    hooks = []
    shell = SimpleNamespace(events=SimpleNamespace(register=lambda _, hook: hooks.append(hook)))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    pool = ClusterExecutor("t")
    generator = random.Random(0)

    for _cell in range(2):
        for _call in range(3):
            pool.submit(id, generator)
        hooks[0]()

    assert sum("a copy of the generator" in text for text in run.warnings) == 2


@pytest.mark.parametrize("thread", ["calls", "call-results"])
def test_an_executor_that_gets_no_thread_undoes_its_start(run, thread):
    run.undo_failed_start = Mock()
    baseline = Baseline()

    with refusing_threads(thread), pytest.raises(RuntimeError, match="new thread"):
        ClusterExecutor()

    run.undo_failed_start.assert_called_once()
    until(lambda: not baseline.new_threads())


@pytest.mark.parametrize(
    ("function", "work"),
    [("_process_new_events", "the polling for results"), ("_complete_future", "completion")],
)
def test_a_stuck_thread_of_an_executor_is_reported_and_its_result_arrives_later(
    run, function, work
):
    [future] = taken(ClusterExecutor(), 1)

    with broken(follower.CallFollower, function, "hangs"):
        run.set(future.node, "succeeded")
        await_warning(lambda: run.warnings, work, "has been stuck")

    assert future.result(DEADLINE_S) == "value"


def test_a_result_arrives_even_if_the_file_of_its_call_cannot_be_deleted(run):
    [future] = taken(ClusterExecutor(), 1)

    with broken(run.files, "remove", "raises"):
        run.set(future.node, "succeeded")

        assert future.result(DEADLINE_S) == "value"
