"""The log: nobody waits for a sink, and a sink sees each message as it happened."""

import os
import subprocess
import sys
import threading
from datetime import datetime, timedelta

import loguru
import pytest

from cluster_reconciler.executors.support.backlog import BackgroundQueue
from cluster_reconciler.executors.support.log import logger
from tests.kits.log_kit import logged
from tests.kits.waiting import DEADLINE, DEADLINE_S


class Blocked:
    """A sink that takes no message until it is freed."""

    def __init__(self):
        self.lines, self.reached, self.free = [], threading.Event(), threading.Event()

    def __call__(self, line):
        self.reached.set()
        assert self.free.wait(DEADLINE_S)
        self.lines.append(line.strip())


@pytest.fixture
def blocked():
    sink = Blocked()
    number = loguru.logger.add(sink, format="{message}", level="INFO")
    yield sink
    sink.free.set()
    assert logger.complete(DEADLINE_S)
    loguru.logger.remove(number)


def test_a_blocked_log_sink_does_not_block_callers_and_dropped_messages_are_counted(
    blocked, monkeypatch
):
    # given a sink that has blocked with the first message
    monkeypatch.setattr(logger._messages, "_capacity", 2)
    logger.info("first")
    assert blocked.reached.wait(DEADLINE_S)

    # when more is logged than there is room for
    for number in range(5):
        logger.info("message {}", number)
    assert not logger.complete(0.01)

    # then it gets what there was room for, and the number of the others
    blocked.free.set()
    assert logger.complete(DEADLINE_S)
    missing = "3 messages are missing here: a sink of the log blocked for too long"
    assert blocked.lines == ["first", "message 0", "message 1", missing]


def test_batches_for_a_blocked_sink_are_bounded_too(monkeypatch):
    sink = Blocked()
    number = loguru.logger.add(sink, format="{message}", level="TRACE")
    monkeypatch.setattr(logger._messages, "_capacity", 2)
    logger.info("first")
    assert sink.reached.wait(DEADLINE_S)

    logger.trace_batch((str(line), {}) for line in range(25))

    sink.free.set()
    assert logger.complete(DEADLINE_S)
    loguru.logger.remove(number)
    assert sink.lines[1:-1] == [str(line) for line in range(20)]
    assert sink.lines[-1].startswith("5 messages are missing")


def test_the_exit_goes_on_waiting_while_the_sinks_make_progress(monkeypatch):
    is_complete = [False, False, True]

    def write_for_a_second():
        logger._written += 1000
        return is_complete.pop(0)

    with monkeypatch.context() as patched:
        patched.setattr(logger, "complete", write_for_a_second)
        logger._flush_at_exit()

    assert is_complete == []


def test_a_delayed_log_record_keeps_its_source_location_time_thread_and_context(blocked):
    # given a message that waits for another sink
    text = "{name} {function} {line} {file} {thread.name} {extra} {message}"
    records = []

    def tell():
        with loguru.logger.contextualize(request=5):
            logger.warning("said {}", [1], node="w-0")

    with logged(text=text) as lines:
        number = loguru.logger.add(lambda line: records.append(line.record))
        thread = threading.Thread(target=tell, name="theirs")
        thread.start()
        thread.join()
        told = datetime.now().astimezone()
        assert blocked.reached.wait(DEADLINE_S)

        # when that sink goes on
        blocked.free.set()

        # then
        line = tell.__code__.co_firstlineno + 2
        extra = {"request": 5, "node": "w-0"}
        assert lines == [f"{__name__} tell {line} test_log.py theirs {extra} said [1]"]
        loguru.logger.remove(number)
    [record] = records
    assert timedelta(0) <= told - record["time"] < DEADLINE
    assert record["time"] <= told


def test_loguru_disable_silences_the_messages_of_a_module():
    with logged() as lines:
        loguru.logger.disable(__name__)
        logger.info("first")  # loguru knows the module after this one
        assert lines == []
        logger.info("second")
        loguru.logger.enable(__name__)
        logger.info("third")
        assert lines == ["INFO third"]


def test_a_log_sink_exception_does_not_affect_later_messages(monkeypatch):
    raised = []
    monkeypatch.setattr(threading, "excepthook", lambda hook: raised.append(repr(hook.exc_value)))

    def full(line):
        if "first" in line:
            raise OSError("no space left")

    number = loguru.logger.add(full, catch=False)
    with logged() as lines:
        logger.info("first")
        logger.info("second")
        assert lines[-1] == "INFO second"
    loguru.logger.remove(number)
    assert raised == ["OSError('no space left')"]


def test_the_log_thread_exits_when_no_messages_are_pending():
    with logged() as lines:
        logger.info("said")
        assert lines == ["INFO said"]
        assert "log" not in [thread.name for thread in threading.enumerate()]


ENDS = """\
import os, sys, threading
from loguru import logger as theirs
from cluster_reconciler.executors.support.log import logger
theirs.remove()
theirs.add({sink}, format="{{message}}")
logger.info("parent")
{then}
"""
FORKED = """\
if os.fork() == 0:
    logger.info("child")
    sys.exit()
os.wait()
"""


@pytest.mark.smoke  # The exit differs between versions of Python.
@pytest.mark.parametrize(
    ("sink", "then", "told"),
    [
        ("sys.stderr", "", ["parent"]),
        ("sys.stderr", FORKED, ["child", "parent"]),
        ("lambda line: threading.Event().wait()", "", []),
    ],
    ids=["end", "fork", "blocked"],
)
def test_process_exit_flushes_the_log_but_does_not_hang_on_a_blocked_sink(sink, then, told):
    program = ENDS.format(sink=sink, then=then)
    done = subprocess.run(
        [sys.executable, "-Wignore:This process:DeprecationWarning", "-c", program],
        capture_output=True, text=True, check=True, timeout=DEADLINE_S, env={**os.environ},
    )  # fmt: skip
    assert sorted(done.stderr.split()) == told


def test_a_log_queue_whose_thread_fails_to_start_retries_at_the_next_item_and_delivers_both_items(
    monkeypatch,
):
    taken = []
    backlog = BackgroundQueue("test", taken.extend, 10)

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        assert backlog.put("first")
        assert not backlog.flush(0)
    assert backlog.put("second")
    assert backlog.flush(DEADLINE_S)
    assert taken == ["first", "second"]
