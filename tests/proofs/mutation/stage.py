"""Runs mutants: the tests are imported and collected once, and each mutant is a fork.

First every test runs once under coverage: that tells which test executes which line, how long each
takes, and which fail without any mutant. A mutant inside a function then replaces the code of the
living function, and the tests run that execute its lines, the fastest first. A mutant that runs
while its module is imported needs a pytest session of its own. One that uses up its processor time is
killed, and counts as noticed.
"""

import enum
import gc
import importlib.util
import os
import pickle
import resource
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType

import coverage
import hypothesis
import pytest
from _pytest.runner import runtestprotocol

from tests.proofs.mutation.operators import mutants_of
from tests.proofs.mutation.sets import SOURCES

SURVIVED, KILLED, TIMEOUT, NO_TESTS = "survived", "killed", "timeout", "no tests"
OPTIONS = (
    *("-q", "-n0", "--assert=plain", "--tb=no", "-W", "ignore::pytest.PytestAssertRewriteWarning"),
    *(f"-pno:{name}" for name in ("cacheprovider", "cov", "timeout")),
)
NEAREST = 4
"""So many files of tests are tried first on a mutant that runs at import: most need no more."""
SLOWER = 4.0
"""The tests of a mutant may take so many times as long as without it, and `patience` seconds."""
SESSION_MAX = 120.0


def verdicts_of(files, tests, deselect=(), wanted=list, workers=1, patience=5.0):
    """What became of each mutant of the files that is `wanted`."""
    members, options = _enumerations(), [*OPTIONS, *(f"--deselect={name}" for name in deselect)]
    mutants = []
    for module in files:
        path = SOURCES / module
        checks = module.startswith("decider/invariants")
        mutants += mutants_of(module, path.read_text(), str(path), members, assertions=checks)
    mutants = wanted(mutants)
    inside = [mutant for mutant in mutants if mutant.function is not None]

    def run_inside():
        stage = _Stage(inside, workers, patience)
        code = pytest.main([*options, *tests], plugins=[stage])
        assert stage.verdicts, f"no mutant was run: pytest ended with {code!r}"
        return [(mutant.key, result) for mutant, result in stage.verdicts.items()]

    # In a process of its own, so that this one never imports what is mutated.
    found = dict(_in_a_fork(run_inside)) if inside else {}
    at_import = [mutant for mutant in mutants if mutant.function is None]
    with ThreadPoolExecutor(workers) as pool:
        results = pool.map(partial(_run_imported, tests, options), at_import)
        found.update(zip((mutant.key for mutant in at_import), results, strict=True))
    return {mutant: found[mutant.key] for mutant in mutants}


def _enumerations():
    """The members of every enumeration that a mutant may exchange, read from what is not mutated."""
    from cluster_reconciler import messages

    exported = (getattr(messages, name) for name in messages.__all__)
    kinds = (one for one in exported if isinstance(one, enum.EnumMeta))
    members = {one.__name__: tuple(one.__members__) for one in kinds}
    return {**members, "ProgressWait": ("ENDPOINT", "JOIN")}


def _say(mutant, result, test):
    print(f"{result:9} {mutant.line:4} {mutant.key}  {test.rpartition('/')[2]}", flush=True)
    return result


class _Stage:
    """A pytest plugin: every mutant is run, instead of every test."""

    def __init__(self, mutants, workers, patience):
        self._mutants, self._workers, self._patience = mutants, workers, patience
        self.verdicts = {}

    def pytest_collection(self):
        """That an example fails is enough: it needs no shrinking."""
        settings, phase = hypothesis.settings, hypothesis.Phase
        phases = (phase.explicit, phase.generate)
        settings.register_profile("mutants", settings.get_profile("seeded"), phases=phases)
        settings.load_profile("mutants")

    def pytest_runtestloop(self, session):
        files = sorted({mutant.code.co_filename for mutant in self._mutants})
        lines, seconds = _in_a_fork(lambda: _run_without_mutant(session.items, files))
        print(f"the tests alone take {sum(seconds.values()):.1f} s")
        gc.unfreeze()  # `get_objects` leaves out what tests/conftest.py has frozen.
        living = [one for one in gc.get_objects() if isinstance(one, FunctionType)]
        living = [function for function in living if function.__code__.co_filename in files]
        gc.freeze()
        running = {}
        for mutant in self._mutants:
            chosen = self._chosen(lines[mutant.code.co_filename], seconds, mutant)
            if not chosen:
                self.verdicts[mutant] = _say(mutant, NO_TESTS, "")
                continue
            if len(running) >= self._workers:
                self._wait(running)
            limit = self._patience + SLOWER * sum(seconds[name] for name in chosen)
            items = [item for name in chosen for item in session.items if item.nodeid == name]
            pid, read = _fork(partial(_run_with, mutant, living, items), limit)
            running[pid] = mutant, read
        while running:
            self._wait(running)
        return True

    def _wait(self, running):
        pid, status = os.wait()
        mutant, read = running.pop(pid)
        result, test = _result(status, read)
        self.verdicts[mutant] = _say(mutant, result, test)

    def _chosen(self, lines, seconds, mutant):
        """The tests that execute the mutant's lines, or else its function."""

        def executing(first, last):
            found = set().union(*(lines.get(line, ()) for line in range(first, last + 1)))
            return found & seconds.keys()

        found = executing(mutant.line, mutant.end_line) or executing(*mutant.span)
        return sorted(found, key=lambda name: (seconds[name], name))


def _run_without_mutant(items, files):
    """Which tests execute each line of each file, and how long each test takes that passes."""
    seconds = {}
    measured = coverage.Coverage(data_file=None, include=files, config_file=False)
    measured.set_option("run:core", "ctrace")  # The default core cannot tell the tests apart.
    measured.start()
    for item, following in _with_next(items):
        measured.switch_context(item.nodeid)
        begun = time.process_time()
        reports = runtestprotocol(item, nextitem=following, log=False)
        if not any(report.failed for report in reports):
            seconds[item.nodeid] = time.process_time() - begun
    measured.stop()
    return {path: measured.get_data().contexts_by_lineno(path) for path in files}, seconds


def _with_next(items):
    return zip(items, [*items[1:], None], strict=True)


def _run_with(mutant, living, items):
    """The name of the first test that notices, or nothing."""
    if not _put_in(mutant, living):
        return NO_TESTS
    for item, following in _with_next(items):
        if any(report.failed for report in runtestprotocol(item, nextitem=following, log=False)):
            return item.nodeid
    return ""


def _put_in(mutant, living):
    """Replace the code of the living function; whether there was one."""
    mutated = [
        code
        for code in _functions(mutant.code)
        if code.co_firstlineno <= mutant.line <= max(_last_line(code), mutant.span[1])
    ]
    new = max(mutated, key=lambda code: code.co_firstlineno, default=None)
    found = [
        function
        for function in living
        if new is not None
        and (function.__code__.co_filename, function.__code__.co_qualname)
        == (new.co_filename, new.co_qualname)
        and function.__code__.co_firstlineno == new.co_firstlineno
    ]
    for function in found:
        function.__code__ = new
    return bool(found)


def _last_line(code):
    inner = [_last_line(const) for const in code.co_consts if isinstance(const, CodeType)]
    return max([line for _, _, line in code.co_lines() if line is not None] + inner)


def _functions(code):
    """The functions, methods and lambdas at the top of a module."""
    for const in code.co_consts:
        if isinstance(const, CodeType) and const.co_name != "__annotate__":
            is_class = not const.co_flags & 0x2
            yield from _functions(const) if is_class else (const,)


# -- mutants that run at import -------------------------------------------------------------------


def _run_imported(tests, options, mutant):
    result = SURVIVED
    for part in (tests[:NEAREST], tests[NEAREST:]):
        if part and result == SURVIVED:
            pid, read = _fork(partial(_session, mutant, [*options, *part, "-x"]), SESSION_MAX)
            result, test = _result(os.waitpid(pid, 0)[1], read)
    return _say(mutant, result, test)


def _session(mutant, arguments):
    """A whole pytest session with the mutant's code in the place of its module's."""
    first = _FirstFailure()
    for name in [name for name in sys.modules if name.startswith("cluster_reconciler")]:
        del sys.modules[name]  # `messages` is imported already, to read its enumerations.
    sys.meta_path.insert(0, _InItsPlace(mutant))
    ended = pytest.main(arguments, plugins=[first])
    return "" if ended == pytest.ExitCode.OK else first.test or f"(session: {int(ended)})"


class _FirstFailure:
    test = ""

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self.test = self.test or report.nodeid


class _InItsPlace:
    """Finds one module, and gives it other code."""

    def __init__(self, mutant):
        self._path, self._code = mutant.code.co_filename, mutant.code
        inner = mutant.module.removesuffix(".py").replace("/", ".").removesuffix(".__init__")
        self._name = f"cluster_reconciler.{inner}"

    def find_spec(self, fullname, path, target=None):
        if fullname != self._name:
            return None
        loader = SourceFileLoader(fullname, self._path)
        loader.get_code = lambda _fullname: self._code
        return importlib.util.spec_from_file_location(fullname, self._path, loader=loader)


# -- forks ----------------------------------------------------------------------------------------


def _in_a_fork(work):
    """What `work` answers, done in a process of its own."""
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            with os.fdopen(write, "wb") as pipe:
                pickle.dump(work(), pipe)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(write)
    with os.fdopen(read, "rb") as pipe:
        said = pipe.read()
    os.waitpid(pid, 0)
    return pickle.loads(said)


def _fork(work, seconds):
    """Do it in a process of its own, silently, with so much processor time and six times as much of
    real time. The process, and where it writes what `work` answers."""
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, 1)
            os.dup2(nowhere, 2)
            whole = int(seconds) + 1
            resource.setrlimit(resource.RLIMIT_CPU, (whole, whole + 2))
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, 6 * whole)
            said = work()
        except BaseException as error:
            said = f"{type(error).__name__}: {error}"
        finally:
            os.write(write, said.encode()[:400])
            os._exit(0)
    os.close(write)
    return pid, read


def _result(status, read):
    """What became of a mutant, and the test that noticed."""
    os.set_blocking(read, False)  # Another fork may hold the other end: it never closes.
    try:
        said = os.read(read, 1000).decode()
    except BlockingIOError:
        said = ""
    os.close(read)
    if os.WIFSIGNALED(status):
        return TIMEOUT, said
    if said == NO_TESTS:
        return NO_TESTS, ""
    return (KILLED if said else SURVIVED), said
