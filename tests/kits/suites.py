"""A pytest plug-in that sorts the tests into suites, and checks what each test starts.

Every test is in exactly one suite, which its markers choose.  A test fails if it starts a process
or a server that its markers do not allow.  docs/tests.md describes the suites.
"""

import os
import re
import sys
import traceback
from collections import Counter
from functools import cache

import pytest
from hypothesis import is_hypothesis_test

SUITE_OF_MARKER = {
    "proof": "proof",
    "server": "server",
    "smoke": "default",
    "process": "process",
    "slow": "slow",
}
"""If a test has several of these markers, the first in this table decides."""
ALLOWED_BY = {
    "server": {"proof", "server"},
    "process": {"proof", "server", "smoke", "process"},
}
"""The markers that allow a test to start a server, or another process."""
CORES_MAX = 8
"""The most cores to use.  Each worker collects all tests, which takes time and memory."""
PORTABLE = (
    "actors/driver/",
    "actors/results/logs/",
    "actors/results/series/",
    "actors/reports/",
    "actors/runs/shape_files/syntax/",
    "actors/store/",
    "decider/",
    "executors/operations/",
    "executors/providers/ssh/test_like_macos.py",
    "executors/redaction/",
    "messages/",
)
"""The tests that also run on other systems.  Elsewhere, fixtures read /proc or make local nodes."""

_PROCESS_EVENTS = {"subprocess.Popen", "os.posix_spawn", "os.system", "os.fork", "os.forkpty"}
_PROBING_MODULES = {"ctypes.util", "platform"}
"""Dependencies inspect the machine through these modules, in whichever test uses them first."""

_MARKS_ANY_TEST = re.compile(r"mark\.(slow|process|server|proof)\b|\bproofs\(")
_MARKS_ALL_TESTS = re.compile(
    r"^pytestmark = \[?pytest\.mark\.(slow|process|server|proof)\b", re.MULTILINE
)

_started = {}
"""The name of the first "server" and of the first "process" that the current test has started."""


def starts_server(name):
    """Record that the current test starts a server.

    Kits call this, because many servers start in namespaces, out of sight of the audit hook.
    """
    _started.setdefault("server", name)


def _record_process(event, arguments, events=_PROCESS_EVENTS):
    """Note a new process.  `events` is bound early, since the hook outlives this module's globals."""
    if event in events and "process" not in _started:
        stack = traceback.walk_stack(sys._getframe())
        if _PROBING_MODULES.isdisjoint(frame.f_globals.get("__name__") for frame, _ in stack):
            _started["process"] = arguments[0] if arguments else event


def _deciding_marker(item):
    return next((name for name in SUITE_OF_MARKER if item.get_closest_marker(name)), None)


def suite_of(item):
    return SUITE_OF_MARKER.get(_deciding_marker(item), "default")


def lacks_linux(item):
    """Return whether the test cannot run here.  The kits for processes and servers need Linux."""
    if sys.platform == "linux":
        return False
    is_portable = item.nodeid.removeprefix("tests/").startswith(PORTABLE)
    return not is_portable or _deciding_marker(item) in ALLOWED_BY["process"]


def _is_example_of_the_decider(item):
    """Return whether it counts for coverage.  The walk and property tests reach branches by chance."""
    file = item.nodeid.partition("::")[0]
    if not file.startswith("tests/decider/") or file.endswith("/test_walk.py"):
        return False
    return not is_hypothesis_test(item.obj)


def _chosen_suites(config):
    """Return the suites in an option like `-m 'slow or server'`, and none for other expressions."""
    without_exceptions = re.sub(r"( and not \w+)+$", "", config.option.markexpr)
    names = set(without_exceptions.split(" or "))
    return names if names <= set(SUITE_OF_MARKER.values()) else set()


def _runs_servers(config):
    return bool(_chosen_suites(config) & ALLOWED_BY["server"])


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    sys.addaudithook(_record_process)
    if _runs_servers(config) and config.option.dist == "load":
        # Otherwise each worker would start the servers of a file again.
        config.option.dist = "loadfile"
        config.option.loadscopereorder = False


def pytest_xdist_auto_num_workers(config):
    """Use more workers than cores, because tests wait: with servers, two thirds of the time."""
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return None
    usable = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()
    cores = min(usable, CORES_MAX)
    return cores + (4 if _runs_servers(config) else 1)


def pytest_ignore_collect(collection_path, config):
    """Import no file whose text shows that it has no test of the chosen suites."""
    chosen = _chosen_suites(config)
    if chosen and collection_path.match("test_*.py") and not chosen & _suites_in(collection_path):
        return True
    return None


@cache
def _suites_in(file):
    """Return the suites that the file's tests may be in, judging by its text."""
    text = file.read_text(encoding="utf-8")
    if not _MARKS_ANY_TEST.search(text):
        return {"default"}
    suites = set(SUITE_OF_MARKER.values())
    if _MARKS_ALL_TESTS.search(text) and "mark.smoke" not in text:
        suites.remove("default")
    return suites


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Keep the tests of the chosen suites.  pytest alone would also match overruled markers."""
    for item in items:
        if suite_of(item) not in _suites_in(item.path):
            raise pytest.UsageError(
                f"the suite {suite_of(item)} would miss {item.nodeid}; write its marker in that file"
            )
        if lacks_linux(item):
            item.add_marker(pytest.mark.skip(reason="needs Linux"))
        if suite_of(item) == "default":
            item.add_marker("default")
        if suite_of(item) in {"default", "slow"} and _is_example_of_the_decider(item):
            item.add_marker("covering")
    if chosen := _chosen_suites(config):
        config.hook.pytest_deselected(
            items=[item for item in items if suite_of(item) not in chosen]
        )
        items[:] = [item for item in items if suite_of(item) in chosen]
    if _runs_servers(config):
        _put_longest_files_first(items)


def _put_longest_files_first(items):
    """Sort by the estimated time of each file, so that no long file runs alone at the end."""
    seconds = Counter()
    for item in items:
        timeout = item.get_closest_marker("timeout")
        usual_seconds = 3 if suite_of(item) == "server" else 1
        seconds[item.path] += timeout.args[0] / 10 if timeout else usual_seconds
    items.sort(key=lambda item: -seconds[item.path])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup():
    _started.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fail a test that has started more than its markers allow.

    The teardown itself is not checked, because it also stops the shared fixtures of earlier tests.
    """
    started = dict(_started)
    yield
    for kind, markers in ALLOWED_BY.items():
        if kind in started and _deciding_marker(item) not in markers:
            message = f"the test starts {started[kind]}; add @pytest.mark.{kind}"
            pytest.fail(message, pytrace=False)
