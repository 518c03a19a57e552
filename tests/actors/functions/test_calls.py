"""A call's file runs on a bare Python, and its outcome comes back as a value or an exception."""

import dataclasses
import enum
import json
import logging
import multiprocessing
import os
import random
import shlex
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.functions import call_files, errors
from cluster_reconciler.actors.functions.calls import CallPacker, call_group_settings
from cluster_reconciler.actors.functions.outcomes import FAILED, read_outcome
from cluster_reconciler.executors.node import call as program
from tests.kits.waiting import until

pytestmark = pytest.mark.process


class Ran:
    """One call, after a Python without any installed package has run it."""

    def __init__(self, folder, function, *args, env=None):
        self.folder, self.call = folder, CallPacker().pack(function, args, {})
        self.call.save(folder / "file")
        command = [sys.executable, "-E", "-S", "file"]
        ended = subprocess.run(
            command, cwd=folder, env=env, capture_output=True, text=True, check=False
        )
        self.code, self.log = ended.returncode, ended.stdout + ended.stderr

    def read(self, *, trust=True):
        return read_outcome(self.folder, self.call.key, self.call.classes, trust=trust)


def test_plain_data_arrives_with_or_without_trust_and_its_numbers_make_the_summary(tmp_path):
    value = {"loss": 0.5, "val": {"n": 3}, (1, None): [b"\xff", {2}, 1j, "\udc80", 1 << 20_000]}

    ran = Ran(tmp_path, lambda given: os.chdir("/") or given, value)

    assert (ran.code, ran.log) == (0, "")
    assert ran.read() == ran.read(trust=False) == value
    assert json.loads((tmp_path / "call.json").read_text()) == {"loss": 0.5, "val.n": 3}


def test_a_simple_call_does_not_pay_for_the_import_of_cloudpickle_or_json(tmp_path):
    modules = Ran(tmp_path, lambda: [*sys.modules]).read()

    assert not {"cloudpickle", "pickle", "json"}.intersection(modules)


@pytest.mark.parametrize("missing", ["json", "_json"])
def test_an_outcome_is_the_same_json_with_either_encoder(monkeypatch, missing):
    value = {'"é\n': [1, -0.0, 1e300, float("nan"), float("-inf"), None, True, "\udc80", {}]}

    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, missing, None)
        written = program.as_json(value)

    assert written == json.dumps(value)


def test_an_object_is_refused_without_trust_and_then_loads_as_the_callers_own_class(tmp_path):
    @dataclasses.dataclass
    class Score:
        loss: float

    ran = Ran(tmp_path, lambda loss: os.chdir("/") or Score(loss), 0.5)

    with pytest.raises(errors.UntrustedValue, match="trust=True") as refused:
        ran.read(trust=False)
    assert refused.value.load() == Score(0.5)


@pytest.mark.parametrize("trust", [True, False])
def test_an_exception_arrives_with_its_traceback_and_the_log_has_no_argument(tmp_path, trust):
    class Diverged(Exception):
        def __init__(self, name):
            super().__init__(f"{name} has diverged")
            self.name = name

    def train(name):
        raise Diverged(name)

    ran = Ran(tmp_path, train, "hunter2")

    with pytest.raises(Diverged, match=r"^hunter2 has diverged$") as raised:
        ran.read(trust=trust)
    assert raised.value.name == "hunter2"
    assert "raise Diverged(name)" in str(raised.value.__cause__)
    assert ran.code == FAILED
    assert "raise Diverged(name)" in ran.log and "hunter2" not in ran.log
    assert (tmp_path / program.OUTCOME).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("function", "kind", "text"),
    [
        (lambda: sys.exit(0), errors.CallExited, r"sys.exit\(0\)"),
        (lambda: [threading.Lock()], errors.NotPicklable, "returned value.*lock"),
        (lambda: {}[threading.Lock()], errors.RemoteError, "KeyError"),
        (lambda: pytest.__version__, errors.MissingModule, "'pytest'.* on the node"),
        (lambda: os.stat("absent"), FileNotFoundError, "'absent'"),
    ],
)
def test_each_way_to_fail_is_final_and_has_its_exception(tmp_path, function, kind, text):
    ran = Ran(tmp_path, function)

    assert ran.code == FAILED
    for trust in (True, False):
        with pytest.raises(kind, match=text):
            ran.read(trust=trust)


def test_another_python_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(program, "PYTHON", "cpython 3.2")

    with pytest.raises(errors.PythonMismatch, match=r"made with cpython 3\.2, but"):
        Ran(tmp_path, abs, -1).read()


def test_a_call_never_gets_the_outcome_of_another(tmp_path):
    first, _ = Ran(tmp_path, abs, -1), Ran(tmp_path, abs, -2)
    with pytest.raises(errors.CallLost, match="another call"):
        first.read()

    with pytest.raises(errors.CallLost, match="cannot read the call's return value"):
        Ran(tmp_path, os._exit, 0).read()


SCRIPT = """
import abc, collections, dataclasses, enum, functools, logging, pathlib, pickle, re, sys, typing
import project.model
from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.outcomes import read_outcome

log, T = logging.getLogger(__name__), typing.TypeVar("T")
class Mode(enum.Enum):
    FAST = 1
    SLOW = 2
class Pair(typing.NamedTuple):
    left: int
class Base(abc.ABC, typing.Generic[T]):
    @functools.cached_property
    def one(self): return 1
@dataclasses.dataclass(frozen=True)
class Config(Base[int]):
    tags: frozenset[str] = frozenset("abcdef")
    mode: Mode | None = Mode.FAST
    path: pathlib.Path = dataclasses.field(default_factory=pathlib.Path)
@functools.cache
def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
def train(config, *others):
    import late
    class Inner: pass
    log.debug("x" in {"x", "y", "z"})
    return pickle.loads(pickle.dumps(config)), fib(9) + config.one, project.model.WORDS, late.N

others = {Config(), Config(mode=Mode.SLOW), "a", Pair(1)}, re.compile("a"), collections.Counter("ab")
call = CallPacker().pack(train, (Config(), *others), {})
if sys.argv[1] == "save":
    call.save("node/file")
else:
    assert read_outcome("node", call.key, call.classes, trust=True) == (Config(), 35, "data", 7)
assert CallPacker().pack(train, (Config(), *others), {}).key == call.key, call.why_no_key
"""


def test_a_script_with_its_own_modules_gets_its_value_after_a_restart_with_moved_lines(tmp_path):
    def python(*words, seed, folder=tmp_path):
        env = os.environ | {"PYTHONHASHSEED": seed}
        subprocess.run([sys.executable, *words], cwd=folder, env=env, check=True)

    (tmp_path / "project").mkdir()
    (tmp_path / "project/model.txt").write_text("data")
    (tmp_path / "project/model.py").write_text("WORDS = open(__file__[:-2] + 'txt').read()")
    (tmp_path / "late.py").write_text("N = 7")
    (tmp_path / "first.py").write_text(SCRIPT)
    (tmp_path / "second.py").write_text(f"UNUSED = 1\n\n{SCRIPT}")

    python("first.py", "save", seed="1")
    python("-S", "file", seed="2", folder=tmp_path / "node")
    python("second.py", "read", seed="3")

    # Any other file would be reported as a lost result.
    left = {p.name for p in (tmp_path / "node").rglob("*") if p.is_file() and p.suffix != ".pyc"}
    assert left == {
        "file",
        *call_group_settings("calls", "python", {"summary": "own.json"})["outputs"],
    }


def test_an_idle_thread_does_not_hold_back_the_value(tmp_path):
    def leave_a_thread():
        sys._getframe(1).f_globals["IDLE_S"] = 0.01
        threading.Thread(target=threading.Event().wait, name="left").start()
        return 1

    ran = Ran(tmp_path, leave_a_thread)

    assert (ran.code, ran.read()) == (0, 1) and "end too: left" in ran.log


SPAWNS = """
import concurrent.futures, multiprocessing, os

def main(methods):
    if not methods:
        return 9
    os.chdir("/")
    context = multiprocessing.get_context(methods[0])
    with concurrent.futures.ProcessPoolExecutor(1, context) as pool:
        return pool.submit(main, methods[1:]).result()
"""


def test_children_and_grandchildren_of_a_call_find_the_scripts_functions(tmp_path, monkeypatch):
    script = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    exec(SPAWNS, vars(script))

    assert Ran(tmp_path, script.main, ["forkserver", "spawn"]).read() == 9


@pytest.mark.parametrize(("function", "code"), [(abs, 0), (os._exit, 1), (sys.exit, FAILED)])
def test_the_job_succeeds_only_if_the_function_has_returned(tmp_path, function, code):
    CallPacker().pack(function, [0], {}).save(tmp_path / program.FILE)
    command = call_group_settings("calls", shlex.quote(sys.executable), {})["command"]

    assert subprocess.run(["sh", "-c", command], cwd=tmp_path, check=False).returncode == code


def test_a_value_comes_with_a_warning_if_its_node_had_another_setting(tmp_path, monkeypatch):
    text = "import os\nN = os.getenv('N')\nSAME = {*os.getenv('PATH')}\ndef f(): return N"
    (tmp_path / "with_settings.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("N", "here")
    import with_settings as module

    monkeypatch.setitem(sys.modules, "with_settings", sys.modules.pop("with_settings"))

    ran = Ran(tmp_path, module.f, env={"PATH": os.environ["PATH"], "N": "there"})

    with pytest.warns(UserWarning, match=r"different value of with_settings\.N than"):
        assert ran.read(trust=False) == "there"


def test_a_thread_that_waits_for_a_subprocess_is_not_idle():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as upload:
        thread = threading.Thread(target=upload.wait)
        thread.start()

        until(program._awaits_outside_work)
    thread.join()


def test_calls_of_a_method_of_the_global_generator_draw_different_numbers(tmp_path):
    draw = random.random
    gauss = random.gauss

    first, second = (Ran(tmp_path, lambda: (draw(), gauss())).read() for _ in range(2))

    assert len({*first, *second}) == 4


def test_a_stopped_function_unwinds_once_and_what_it_returns_then_is_no_success(tmp_path):
    def train():
        try:
            os.kill(os.getpid(), signal.SIGTERM)
            signal.pause()
        except KeyboardInterrupt:
            return "half trained"
        finally:
            os.kill(os.getpid(), signal.SIGTERM)
            Path("last.pt").write_text("saved")

    ran = Ran(tmp_path, train)

    assert (tmp_path / "last.pt").read_text() == "saved"
    assert ran.code == -signal.SIGTERM
    with pytest.raises(errors.CallLost, match="cannot read the call's return value"):
        ran.read()


def test_a_function_can_terminate_workers_that_it_has_just_forked(tmp_path):
    def terminate_workers():
        codes = set()
        for _ in range(10):
            worker = multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True)
            worker.start()
            worker.terminate()
            worker.join()
            codes.add(worker.exitcode)
        return codes

    ran = Ran(tmp_path, terminate_workers)

    assert (ran.read(), ran.log) == ({-signal.SIGTERM}, "")


def test_a_call_logs_at_the_scripts_levels(tmp_path, caplog):
    def train():
        logging.getLogger("trainer").info("an epoch has ended")
        logging.getLogger("trainer").debug("a step has ended")
        logging.getLogger("trainer.loader").warning("a file is short")

    caplog.set_level(logging.INFO)
    caplog.set_level(enum.IntEnum("Level", {"ERROR": logging.ERROR}).ERROR, "trainer.loader")

    ran = Ran(tmp_path, train)

    assert ran.log == "INFO:trainer:an epoch has ended\n"


def bytes_in(folder):
    return sum(
        {f.stat().st_ino: f.stat().st_size for f in folder.rglob("*") if f.is_file()}.values()
    )


@pytest.mark.parametrize("kind", ["buffer", "small objects"])
@pytest.mark.parametrize("way", ["argument", "item", "attribute", "closure"])
def test_a_large_argument_is_stored_once_until_its_last_call_is_removed(tmp_path, kind, way):
    data = os.urandom(4 * 2**20) if kind == "buffer" else [os.urandom(999) for _ in range(4200)]
    packer, calls = CallPacker(), tmp_path / "calls"

    for label in ("a", "b" * 999, "c" * 70_000):
        function, args = {
            "argument": (lambda label, data: (label[0], len(data)), (label, data)),
            "item": (lambda job: (job["label"][0], len(job["in"])), [{"label": label, "in": data}]),
            "attribute": (lambda job: (job.a[0], len(job.b)), [SimpleNamespace(a=label, b=data)]),
            "closure": (lambda label=label: (label[0], len(data)), []),
        }[way]
        call = packer.pack(function, args, {})
        call.save(calls / label[0])

    assert 4 * 2**20 < bytes_in(calls) < 5 * 2**20
    call_files.remove(calls / "a")
    call_files.remove(calls / "b")
    subprocess.run([sys.executable, "-E", "-S", "calls/c"], cwd=tmp_path, check=True)
    assert read_outcome(tmp_path, call.key, {}, trust=False) == ("c", len(data))
    call_files.remove(calls / "c")
    assert bytes_in(calls) == 0


def test_a_large_call_keeps_its_objects_shared_and_can_spawn_workers(tmp_path, monkeypatch):
    script = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    exec(f"{SPAWNS}\ndef f(data, item): return data[0] is item, main(['spawn'])", vars(script))
    data = [[os.urandom(999)] for _ in range(1100)]

    assert Ran(tmp_path, script.f, data, data[0]).read() == (True, 9)


@pytest.mark.parametrize(
    ("script", "remedy"),
    [
        ("def f(x: Absent): pass", "put the annotation in quotes"),
        (
            "lazy import absent\ndef f(): return absent.x",
            "'absent'; install that module here, or import it inside the function",
        ),
    ],
    ids=["annotation", "lazy import"],
)
def test_a_name_that_the_script_has_deferred_and_cannot_resolve_gets_a_remedy(script, remedy):
    exec(script, scope := {"__name__": "__main__"})

    with pytest.raises(errors.NotPicklable, match=remedy):
        CallPacker().pack(scope["f"], (), {})
