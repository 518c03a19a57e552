"""A user's script maps a function with `ClusterExecutor`, on real nodes of each kind."""

import json
import os
import random
import shutil
import signal
import site
import subprocess
import sys
import time
import tomllib
import venv
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager
from fractions import Fraction
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster_reconciler import (
    CallLost,
    ClusterExecutor,
    RequestRefused,
    RunEnded,
    UntrustedValue,
    connect,
    list_runs,
)
from cluster_reconciler.actors.functions import call_run
from cluster_reconciler.actors.functions.call_run import CallRun, call_ids_from_rented_machines
from cluster_reconciler.actors.runs.start import background
from tests.kits.exec_kit import provider_table
from tests.kits.releases import released_build
from tests.kits.schedulers.alice import alice_on
from tests.kits.seeds import SEED
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.web.web_kit import dashboard

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

TUNE = """
import json, os, sys
from cluster_reconciler import ClusterExecutor

def train(lr, data=b""):
    return {"loss": 1 / lr, "size": len(data), "token": os.urandom(4).hex()}

keys = dict(provider=sys.argv[1], accept_price=True, time_limit="10m")
with ClusterExecutor(name="tune", parallel=1, resume=True, **keys) as pool:
    print(json.dumps(list(pool.map(train, [2, 4], [b"", bytes(2**21)]))))
    error = pool.submit(train, 0).exception()
    assert isinstance(error, ZeroDivisionError) and "1 / lr" in str(error.__cause__), error
"""
GATED = """
import os, sys, time
from cluster_reconciler import ClusterExecutor

def train(n, here, password):
    with open(f"{here}/begun", "a") as file:
        print(n, file=file)
    print("training", n)
    while not os.path.exists(f"{here}/gate-{n}"):
        time.sleep(0.05)
    return {"loss": n + 0.5}

with ClusterExecutor(name="tune", parallel=2, resume=True) as pool:
    calls = [pool.submit(train, n, os.getcwd(), "hunter" + "2") for n in range(int(sys.argv[1]))]
    for call in calls:
        print(call.result()["loss"], flush=True)
"""


@contextmanager
def script(text, *arguments, python=sys.executable):
    Path("tune.py").write_text(text)
    command = [python, "tune.py", *map(str, arguments)]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(text, *arguments, python=sys.executable):
    with script(text, *arguments, python=python) as process:
        output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0
    return output


def begun():
    return sorted(map(int, Path("begun").read_text().split())) if Path("begun").exists() else []


def let_finish(*numbers):
    for number in numbers:
        Path(f"gate-{number}").touch()


@pytest.fixture
def tune(kind, user, tmp_path, request):
    """Runs the script `TUNE` on this kind, and returns what it prints."""
    with ExitStack() as stack:
        if kind == "slurm":
            alice = stack.enter_context(alice_on(kind, tmp_path))
            alice.write("", "reconciler = 'job'")
            text = TUNE.replace("**keys)", "python=sys.executable, **keys)")
            (alice.folder / "tune.py").write_text(text)
            yield lambda: alice.run(sys.executable, "tune.py", "cluster")
            until(lambda: not alice.machines())
            return
        if kind == "vast":
            request.getfixturevalue("vast")
        else:
            Path("cluster.toml").write_text(
                provider_table(kind, tmp_path, stack) or "[providers.process]"
            )
        yield lambda: output_of(TUNE, kind)
        assert not list_runs()


@pytest.mark.server
@pytest.mark.parametrize("kind", ["ssh", *proofs("process", "slurm", "vast")])
def test_one_script_runs_on_each_kind_and_its_second_start_repeats_no_success(tune):
    first = json.loads(tune())

    assert [(result["loss"], result["size"]) for result in first] == [(0.5, 0), (0.25, 2**21)]
    assert json.loads(tune()) == first


LAZY = """
lazy import os, xml.dom.minidom
import sys, model, rates
from cluster_reconciler import ClusterExecutor

rates.RATE = int(sys.argv[1])

def train():
    return model.fit(), xml.dom.minidom.Node.TEXT_NODE, os.urandom(4).hex()

with ClusterExecutor(name="tune", resume=True) as pool:
    print(*pool.submit(train).result())
"""


def test_a_call_that_uses_lazy_imports_is_reused_until_such_a_module_changes(user):
    Path("model.py").write_text("lazy from rates import rate\ndef fit(): return rate()")
    Path("rates.py").write_text("RATE = 1\ndef rate(): return RATE")
    first = output_of(LAZY, 2)
    assert first.startswith("2 3 ") and output_of(LAZY, 2) == first

    assert output_of(LAZY, 5).startswith("5 ")

    Path("rates.py").write_text("RATE = 1\ndef rate(): return 10 * RATE")
    assert output_of(LAZY, 5).startswith("50 ")


def test_a_killed_script_gets_its_finished_calls_back_and_attaches_to_the_others(user):
    for kill in range(2):
        let_finish(kill)
        with script(GATED, 4) as process:
            assert [float(process.stdout.readline()) for _ in range(kill + 1)][-1] == kill + 0.5
            until(lambda count=kill + 3: len(begun()) == count)
            with pytest.raises(RequestRefused, match=r"using the name tune.*shutdown.*`with`"):
                ClusterExecutor("tune", resume=True)
    with pytest.raises(RequestRefused, match=r"2 unfinished calls.*resume=True"):
        ClusterExecutor("tune")

    assert "function=train" in user("status -r tune")
    with dashboard() as site:
        shown = json.dumps(site.get(site.run("tune")))
    assert '"tune-3"' in shown and '"function": "train"' in shown
    let_finish(2, 3)

    assert output_of(GATED, 4).split() == ["0.5", "1.5", "2.5", "3.5"]
    assert begun() == [0, 1, 2, 3] and not list_runs()
    assert "training 2" in user("logs -r tune tune-2")
    assert [row["loss"] for row in user.json("results -r tune")["rows"]] == [0.5, 1.5, 2.5, 3.5]
    assert not [p for p in user.folder.rglob("*") if p.is_file() and b"hunter2" in p.read_bytes()]


@pytest.mark.proof
def test_twenty_kills_at_random_moments_repeat_no_call(user):
    dice = random.Random(SEED)
    for kill in range(20):
        with script(GATED, 21) as process:
            let_finish(kill)
            if kill % 2:
                assert all(process.stdout.readline() for _ in range(kill))
            time.sleep(dice.uniform(0, 0.5 if kill % 2 else 3))
            assert process.poll() is None
        if kill % 6 == 5:
            user.kill(name="tune")
    let_finish(20)

    assert output_of(GATED, 21).split() == [f"{n}.5" for n in range(21)]
    assert begun() == [*range(21)] and not list_runs()


WITH_MODULES = """
import os, sys, time
from fractions import Fraction
import model
from cluster_reconciler import ClusterExecutor

def train(n, here, data):
    with open(f"{here}/begun", "a") as file:
        print(n, file=file)
    while not os.path.exists(f"{here}/gate-{n}"):
        time.sleep(0.05)
    return Fraction(model.scaled(data[n]))

data = bytes(range(256)) * 2**14
with ClusterExecutor(name="tune", parallel=1, resume=True) as pool:
    for call in [pool.submit(train, n, os.getcwd(), data) for n in range(int(sys.argv[1]))]:
        print(call.result(), flush=True)
"""
MODEL = """
import pathlib, time
ROOT, BEGAN, OPTIONS = pathlib.Path(__file__).parent, time.time(), {"scale": [2]}
def scaled(n): return ROOT and BEGAN and n * OPTIONS["scale"][0]
"""


def test_the_calls_of_0_5_0_keep_their_keys_beside_large_arguments_and_module_variables(user):
    Path("model.py").write_text(MODEL)
    let_finish(0, 1, 2)
    with scripts_of_release("9567853"):
        output_of(WITH_MODULES, 2)

    assert output_of(WITH_MODULES, 3).split() == ["0", "2", "4"]
    assert begun() == [0, 1, 2]


def new_environment(folder, *, symlinks=True):
    """Make a virtual environment that has our packages, and return its folder of programs."""
    venv.create(folder, symlinks=symlinks)
    lines = (f"import site; site.addsitedir({path!r})\n" for path in site.getsitepackages())
    (next(folder.glob("lib/*/site-packages")) / "ours.pth").write_text("".join(lines))
    return folder / "bin"


@contextmanager
def scripts_of_release(commit):
    """Let the scripts in the block import this release, or the present code if it is None."""
    with pytest.MonkeyPatch.context() as patch:
        if commit:
            patch.setenv("PYTHONPATH", str(released_build(commit)))
        yield


VERSIONED = f"python3.{sys.version_info.minor}"


@pytest.mark.parametrize(
    ("release", "names", "symlinks"),
    [
        ("7d3884cf", ("python3", "python", VERSIONED), True),
        *proofs(
            ("9567853", (VERSIONED, "python3", "python"), True),
            (None, ("python", "python3", VERSIONED), False),
        ),
    ],
)
def test_another_name_of_python_repeats_no_call_but_another_environment_does(
    user, tmp_path, release, names, symlinks
):
    programs = new_environment(tmp_path / "my env", symlinks=symlinks)
    first, second, third = (programs / name for name in names)
    let_finish(0)
    with scripts_of_release(release):
        output_of(GATED, 1, python=first)

    with script(GATED, 2, python=second) as process:
        assert process.stdout.readline() == "0.5\n"
        until(lambda: begun() == [0, 1])
    let_finish(1, 2)

    assert output_of(GATED, 3, python=third).split() == ["0.5", "1.5", "2.5"]
    assert begun() == [0, 1, 2]

    output_of(GATED, 1, python=new_environment(tmp_path / "other") / first.name)

    assert begun() == [0, 0, 1, 2]


@pytest.mark.proof
def test_a_running_call_goes_on_under_another_name_of_python_before_any_has_ended(user, tmp_path):
    programs = new_environment(tmp_path / "env")
    text = GATED.replace("resume=True", "resume='stale', outputs_to='elsewhere'")
    with script(text, 1, python=programs / "python"):
        until(lambda: begun() == [0])

    with script(text, 2, python=programs / "python3") as process:
        until(lambda: 1 in begun())
        let_finish(0, 1)
        assert process.wait(DEADLINE_S) == 0

    assert begun() == [0, 1]


@pytest.mark.proof
def test_the_calls_of_0_6_0_are_kept_after_it_has_run_others_by_another_name(user, tmp_path):
    programs = new_environment(tmp_path / "env")
    let_finish(0)
    with scripts_of_release("7d3884cf"):
        output_of(GATED, 1, python=programs / "python")
        output_of(GATED.replace("0.5}", "0.25}"), 1, python=programs / "python3")

    assert output_of(GATED, 1, python=programs / "python") == "0.5\n"
    assert begun() == [0, 0]


def test_an_edit_gets_no_old_result_and_deletes_none_and_ctrl_c_ends_the_run(user):
    let_finish(0)
    with script(GATED, 2) as process:
        assert process.stdout.readline() == "0.5\n"
        until(lambda: begun() == [0, 1])

    with script(GATED.replace("0.5}", "0.25}"), 2) as process:
        assert process.stdout.readline() == "0.25\n"
        # CPython overlooks a signal that arrives just before it begins to wait for a lock.
        until(lambda: ") S " in Path(f"/proc/{process.pid}/stat").read_text())
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == -signal.SIGINT

    assert not list_runs() and not user.processes()
    assert output_of(GATED, 1) == "0.5\n" and begun().count(0) == 2


def test_a_cancelled_call_continues_from_the_checkpoint_that_it_has_saved_in_finally(user):
    def train(begun):
        if Path("last.pt").exists():
            return Path("last.pt").read_text()
        try:
            Path(begun).touch()
            time.sleep(3600)
        finally:
            Path("last.pt").write_text("saved")

    begun = Path("begun").absolute()
    with ClusterExecutor("tune", checkpoints=["last.pt"]) as pool:
        first = pool.submit(train, begun)
        until(lambda: begun.exists() and first.running())
        pool.run.cancel(first.node)
        assert isinstance(first.exception(DEADLINE_S), CancelledError)

    with ClusterExecutor("tune", checkpoints=["last.pt"], resume=True) as pool:
        assert pool.submit(train, begun).result(DEADLINE_S) == "saved"


def test_slurm_that_runs_the_projects_reconciler_gives_an_executor_one_that_stays(
    user, monkeypatch
):
    table = "[providers.slurm]\nreconciler = 'job'\nreconciler_sbatch = '-p cpu'\ntime = '1h'"
    Path("cluster.toml").write_text(f"[limits.slurm]\nin_flight = 3\n{table}")
    warnings = []
    monkeypatch.setattr(call_run, "log_warning", warnings.append)
    monkeypatch.setattr(
        background, "_start_background_run", start := Mock(side_effect=RequestRefused("stop"))
    )

    with pytest.raises(RequestRefused, match="stop"):
        ClusterExecutor("tune", provider="slurm")

    loaded = start.call_args.args[0].loaded
    assert loaded.shape.limits and not loaded.has_passes
    assert ["keep the script alive" in text for text in warnings] == [True]


COUNTS = """
import os, pathlib, sys
from cluster_reconciler import ClusterExecutor

def count(file):
    with open(file.with_name("begun"), "a") as witness:
        print(file.stem, file=witness)
    return len(file.read_text())

os.dup2(1, 2)
resume = {"True": True, "keep": "keep"}[sys.argv[1]]
with ClusterExecutor("tune", resume=resume, env={"SETTING": sys.argv[2]}) as pool:
    counts = list(pool.map(count, sorted(pathlib.Path.cwd().glob("*.txt"))))
print(counts)
"""


def test_after_an_edit_of_one_data_file_only_its_call_repeats_unless_it_is_to_be_kept(user):
    for number in range(3):
        Path(f"{number}.txt").write_text("old")
    assert output_of(COUNTS, True, 1) == "[3, 3, 3]\n"

    Path("1.txt").write_text("newer")

    kept = output_of(COUNTS, "keep", 1)
    assert '1 of them stale, which resume="stale" runs again: tune-1 (1.txt has changed)' in kept
    assert "[3, 3, 3]" in kept and begun() == [0, 1, 2]
    repeated = output_of(COUNTS, True, 1)
    assert "kept 2 results; 1 repeated (1.txt has changed)\n" in repeated
    assert "[3, 5, 3]" in repeated and begun() == [0, 1, 1, 2]
    assert "kept 0 results; 3 repeated (the command or env has" in output_of(COUNTS, True, 2)


def test_a_call_that_reads_the_outputs_of_another_executor_is_stale_when_they_change(user):
    def count(folder):
        return len(Path(folder, "words").read_text())

    counts = []
    for words in "old", "newer":
        with ClusterExecutor("make", outputs=["words"]) as pool:
            made = pool.submit(lambda text: Path("words").write_text(text), words)
        with ClusterExecutor("count", resume="stale") as pool:
            counts.append(pool.submit(count, made.outputs).result(DEADLINE_S))

    assert counts == [3, 5]


def test_ctrl_c_in_the_constructor_leaves_no_run(user, monkeypatch):
    monkeypatch.setattr(CallRun, "_find_outdated_nodes", Mock(side_effect=KeyboardInterrupt))

    with pytest.raises(KeyboardInterrupt):
        ClusterExecutor("tune")

    assert not list_runs()


@pytest.mark.proof
def test_a_live_run_repeats_only_the_call_whose_outcome_is_damaged(user):
    let_finish(0, 1)
    with script(GATED, 3) as process:
        assert [process.stdout.readline() for _ in range(2)] == ["0.5\n", "1.5\n"]
    let_finish(2)

    Path("outputs/tune-0/call.outcome").write_text("damaged")

    assert output_of(GATED, 3).split() == ["0.5", "1.5", "2.5"]
    assert begun() == [0, 0, 1, 2]


@pytest.mark.proof
@pytest.mark.parametrize("with_reconciler", [False, True], ids=["ctrl-z", "closed laptop"])
def test_a_script_suspended_beyond_idle_timeout_goes_on(user, with_reconciler):
    text = GATED.replace("parallel=2", "idle_timeout='15s'")
    with script(f"{text}    print(pool.submit(abs, -7).result())", 1) as process:
        until(begun)
        pids = [connect("tune").status().run.pid] * with_reconciler + [process.pid]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        let_finish(0)
        time.sleep(20)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

        assert process.communicate(timeout=DEADLINE_S)[0].split() == ["0.5", "7"]
    assert begun() == [0] and not list_runs()


@pytest.mark.proof
@pytest.mark.parametrize(
    "keys", ["resume=True, inputs={'a': 'src/a'}", "resume='stale', copy='src'"]
)
def test_a_killed_scripts_finished_call_runs_again_after_its_data_is_edited(user, keys):
    text = f"""
import os, pathlib
from cluster_reconciler import ClusterExecutor
pool = ClusterExecutor("tune", {keys})
print(pool.submit(lambda: pathlib.Path("a").read_text()).result(), flush=True)
os._exit(0)
"""
    Path("src").mkdir()
    for content in "old", "newer":
        Path("src/a").write_text(content)

        assert output_of(text).strip() == content
    user("down -r tune")


def test_futures_end_after_cancel_a_crash_a_killed_reconciler_and_down(user):
    with ClusterExecutor("tune", parallel=1, retries=0) as pool:
        running, waiting = pool.submit(time.sleep, 3600), pool.submit(abs, -1)
        until(lambda: running.running() and waiting.node)
        assert waiting.cancel() and not running.cancel()

        os.kill(pool.run.status().run.pid, signal.SIGKILL)
        crashing = pool.submit(os._exit, 3)
        until(lambda: crashing.node)
        user(f"cancel -r tune {running.node}")
        assert isinstance(running.exception(DEADLINE_S), CancelledError)
        assert isinstance(crashing.exception(DEADLINE_S), CallLost)

        last = pool.submit(time.sleep, 3600)
        until(last.running)
        user("down -r tune")
        assert isinstance(last.exception(DEADLINE_S), RunEnded)
        with pytest.raises(RunEnded, match="`down`"):
            pool.submit(abs, 1)


@pytest.mark.proof
def test_a_live_run_repeats_the_calls_that_raised_were_cancelled_or_lost_their_folder(user):
    text = GATED.replace("    return {", "    open(f'{here}/gate-{n}').close()\n    return {")
    Path("gate-1").mkdir()
    let_finish(2)
    with script(text, 4):
        until(lambda: len(begun()) == 4)
    user("cancel -r tune tune-0")
    shutil.rmtree("outputs/tune-2")
    Path("gate-1").rmdir()
    let_finish(0, 1, 3)

    assert output_of(text, 4).split() == ["0.5", "1.5", "2.5", "3.5"]
    assert begun() == [0, 0, 1, 1, 2, 2, 3]


@pytest.mark.proof
def test_a_call_whose_folder_was_removed_runs_again(user):
    let_finish(0, 1)
    output_of(GATED, 2)
    shutil.rmtree("outputs/tune-1")

    assert output_of(GATED, 2).split() == ["0.5", "1.5"] and begun() == [0, 1, 1]


@pytest.mark.server
def test_renting_needs_consent_and_only_plain_answers_are_trusted(vast):
    table = tomllib.loads(Path("cluster.toml").read_text())["providers"]["vast"]
    keys = {"provider": {"kind": "vast", **table}, "budget": {"total": 9}}
    with pytest.raises(RequestRefused, match="accept_price=True"):
        ClusterExecutor("tune", **keys)

    with ClusterExecutor("tune", accept_price=True, **keys) as pool:
        plain, other = pool.submit(abs, -1), pool.submit(Fraction, 1, 2)
        assert connect("tune").status().run.spend.budget_total == 9

    assert plain.result() == 1 and isinstance(other.exception(), UntrustedValue)
    assert other.exception().load() == Fraction(1, 2)
    assert len(call_ids_from_rented_machines("tune", "process", pool.run.status())) == 2


@pytest.mark.proof
def test_calls_on_a_rented_machine_go_on_after_three_have_raised(vast):
    with ClusterExecutor("tune", provider="vast", accept_price=True, time_limit="1h") as pool:
        calls = [pool.submit(abs, value) for value in ("a", "b", "c", -1)]

    assert [bool(call.exception()) for call in calls] == [True, True, True, False]


@pytest.mark.proof
def test_a_failed_setup_on_a_rented_machine_fails_each_call(vast):
    keys = {"provider": "vast", "accept_price": True, "setup": "exit 7", "retries": 0}
    with ClusterExecutor("tune", time_limit="1h", **keys) as pool:
        for number in range(2):
            with pytest.raises(CallLost, match="setup"):
                pool.submit(abs, number).result(DEADLINE_S)


@pytest.mark.proof
def test_a_spent_budget_fails_the_running_call(vast):
    keys = {"provider": "vast", "accept_price": True}
    with ClusterExecutor("tune", budget={"total": 0.01}, **keys) as pool:
        error = pool.submit(time.sleep, 3600).exception()

    assert isinstance(error, RunEnded) and "budget" in str(error)
