"""The recipes of docs/guides/frameworks.md, as they are, with the real libraries.

    python -m tests.proofs.recipes [NAME ...] [--venv FOLDER] [--mistakes]

The members of a gang must each see their share of the batches, and still end with the same weights.
`--mistakes` also runs them as the guide says not to, and then each must fail.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import venv
from collections import Counter
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from tests.kits.gpus.kit import A100, Machine
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import EXAMPLE, PATIENCE, PROGRAM, project_in

RECIPES = EXAMPLE.with_name("recipes")
BATCHES = 32
AS_ON_A_GPU = "cpu=not torch.cuda.is_available()", "cpu='LOCAL_RANK' in os.environ"
"""With `cpu=True` the members join under any launcher.  On GPUs they need this variable from it."""


def call(project, *words):
    return subprocess.check_output(words, cwd=project.folder, text=True, timeout=PATIENCE)


def copy_recipe(name, folder):
    left_out = shutil.ignore_patterns("outputs", ".venv", "uv.lock")
    shutil.copytree(RECIPES / name, folder, ignore=left_out, dirs_exist_ok=True)


@contextmanager
def recipe(name, folder):
    with project_in(folder, None) as project:
        copy_recipe(name, project.folder)
        project.log.touch()
        yield project


def edit(file, old, new):
    assert old in file.read_text(), f"{file} lacks {old}"
    file.write_text(file.read_text().replace(old, new))


def run(project):
    """The rows of `results`."""
    project.up()
    project.finish()
    return json.loads(call(project, *PROGRAM, "results", "--json"))["rows"]


def gang(project, model):
    rows = run(project)

    assert [(row["world_size"], row["steps"]) for row in rows] == [(2, BATCHES / 2)] * 2, rows
    assert [*project.folder.glob(f"outputs/rank-0/{model}")], f"{model} has not arrived"
    assert rows[0]["norm"] == rows[1]["norm"], rows
    return f"a world of 2, half of the batches each, and both norms are {rows[0]['norm']}"


def trainer(project):
    return gang(project, "model/model.safetensors")


def accelerate(project):
    edit(project.folder / "train.py", *AS_ON_A_GPU)
    return gang(project, "model/model.safetensors")


def lightning(project):
    return gang(project, "lightning_logs/*/checkpoints/*.ckpt")


def hydra(project):
    rows = run(project)

    for row in rows:
        used = (project.folder / "outputs" / row["node"] / "run/.hydra/config.yaml").read_text()
        assert f"seed: {row['seed']}\n" in used and f"lr: {float(row['lr'])}\n" in used, used
    assert len({(row["lr"], row["seed"]) for row in rows}) == 4, rows
    assert len({row["error"] for row in rows}) == 4, rows
    return "4 settings, each with its own configuration and error"


KILLED_IN_A_TRIAL = """
import os, signal

def train(lr, really=train, calls=[]):
    calls.append(lr)
    mark = os.environ["STUDY"] + os.environ["CLUSTER_RECONCILER_NODE"]
    is_killed = len(calls) == 4 and not os.path.exists(mark)
    with open(os.environ["STUDY"] + (".killed" if is_killed else ".done"), "a") as witness:
        print(lr, file=witness)
    if is_killed:
        open(mark, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    return really(lr)
"""


def optuna(project):
    # Given workers that are each killed in their fourth trial
    study = os.environ["STUDY"] = str(project.folder.with_name("study"))
    with (project.folder / "model.py").open("a") as model:
        model.write(KILLED_IN_A_TRIAL)

    run(project)

    # Then each setting, also of those three, was trained to its end once, and is in the study
    listing = "trials", "--study-name=tune", f"--storage={study}", "--format=json"
    trials = json.loads(call(project, "optuna", *listing))
    killed, done = (Path(f"{study}.{end}").read_text().split() for end in ("killed", "done"))
    complete = [str(one["params"]["lr"]) for one in trials if one["state"] == "COMPLETE"]
    assert Counter(one["state"] for one in trials) == {"COMPLETE": 30, "FAIL": 3}, trials
    assert sorted(complete) == sorted(done) == sorted({*done, *killed}), (trials, killed, done)
    return "30 trials in one study, none lost or doubled by 3 kills"


def uv(project):
    # This machine may reach its package index only with a proxy or a certificate.
    edit(project.folder / "cluster.toml", "command =", "inherit_env = true\ncommand =")
    call(project, "uv", "lock", "--quiet")

    [row] = run(project)

    assert round(row["slope"], 6) == 3, row
    [said] = (line for line in project.log.read_text().splitlines() if "NumPy is in" in line)
    assert os.environ["XDG_STATE_HOME"] in said and "/environments/" in said, said
    return "NumPy came from the node's own environment"


def event_loop(project):
    assert call(project, "python", "gather.py") == "[0, 1, 4, 9]\n"
    return "run_in_executor gave 4 values in order"


EACH_TRIAL_HAS_ITS_VALUE = """
assert [t.value for t in study.trials] == [train(t.params["lr"]) for t in study.trials]
assert len(study.trials) == pool.run.status().run.succeeded == 8
"""


def ask_tell(project):
    with (project.folder / "ask_tell.py").open("a") as script:
        script.write(EACH_TRIAL_HAS_ITS_VALUE)

    call(project, "python", "ask_tell.py")
    return "8 trials, each a job with its own value"


DRAWS = """
from numpy.random import rand
from torch import default_generator, randn
from cluster_reconciler import ClusterExecutor

def draw(_):
    return rand(), randn(1, generator=default_generator).item()

with ClusterExecutor() as pool:
    print(len({number for pair in pool.map(draw, range(2)) for number in pair}))
"""


def draws(project):
    (project.folder / "draws.py").write_text(DRAWS)

    assert call(project, "python", "draws.py") == "4\n"
    return "two calls drew different numbers from the global generators of NumPy and PyTorch"


ON_ITS_OWN_GPU = """
    import os, time
    witness = Path(config.witness)
    with witness.open("a") as file:
        print(os.environ["CUDA_VISIBLE_DEVICES"], file=file)
    while len(witness.read_text().splitlines()) < 2:
        time.sleep(0.05)
    assert config.seed == 1 or witness.with_name("mended").exists(), "a bad seed"
    random.seed("""
"""The first two jobs run at the same time.  Those with the second seed fail at first."""


def multirun(project):
    # Given two GPUs
    machine, witness = Machine(project.folder / "gpus", (A100,) * 2), project.folder / "witness"
    edit(project.folder / "train.py", "\n    random.seed(", ON_ITS_OWN_GPU)
    settings = "gpu=1", "parallel=2", "name=sweep", "resume=true", "summary=metrics.json"
    command = ["env", f"PATH={machine.bin}:{os.environ['PATH']}", "python", "train.py", "-m"]
    command += ["optimizer.lr=0.1,0.01", "seed=1,2", f"+witness={witness}"]
    command += ["hydra/launcher=cluster_reconciler", *(f"++hydra.launcher.{s}" for s in settings)]

    # When two jobs fail, and the sweep is started again in two batches
    first = subprocess.run(
        command, cwd=project.folder, text=True, timeout=PATIENCE, capture_output=True, check=False
    )
    assert first.returncode == 1 and "a bad seed" in first.stderr, first
    witness.with_name("mended").touch()
    call(project, *command, "hydra.sweep.dir=second", "hydra.sweeper.max_batch_size=2")

    # Then only those two ran again, and all four have their folders and numbers
    devices = witness.read_text().splitlines()
    assert len(devices) == 6 and sorted(devices[:2]) == sorted({*devices}), devices
    assert {*devices} in ({"0", "1"}, {*machine.uuids}), devices
    for number, (lr, seed) in enumerate(product((0.1, 0.01), (1, 2))):
        used = (project.folder / f"second/{number}/.hydra/config.yaml").read_text()
        assert f"seed: {seed}\n" in used and f"lr: {lr}\n" in used, used
    rows = json.loads(call(project, *PROGRAM, "results", "-r", "sweep", "--json"))["rows"]
    assert len({row["error"] for row in rows}) == 4, rows
    return "4 jobs with one GPU each, and a second start ran only the 2 that had failed"


CHECKS = {one.__name__: one for one in (trainer, accelerate, lightning, hydra, optuna, uv)}
CHECKS |= {check.__name__: check for check in (event_loop, ask_tell, multirun, draws)}
FOLDERS = {"ask_tell": "optuna", "multirun": "hydra", "draws": "event_loop"}
ALONE = "the members of the gang have not joined"
MISTAKES = {
    "trainer": ("train.py", "use_cpu=on_cpu", "", ALONE),
    "accelerate": ("cluster.toml", "--multi_gpu", "", ALONE),
    "lightning": ("train.py", "num_nodes=members,", "", ALONE),
    "optuna": ("cluster.toml", "env:STUDY", "a-relative-path", "Record does not exist"),
}


def mistake(name, folder, file, old, new, cause):
    with recipe(name, folder) as project:
        edit(folder / file, old, new)
        shape = (folder / "cluster.toml").read_text().replace('restart = "on-failure"\n', "")
        (folder / "cluster.toml").write_text(
            shape.replace("\ncopy =", '\nrestart = "never"\ncopy =')
        )
        if name == "accelerate":
            edit(folder / "train.py", *AS_ON_A_GPU)

        project.up()

        assert project.process.wait(PATIENCE) == 5 and cause in project.log.read_text()
    print(f"{'':11} and it fails without {old}", flush=True)


def options_of(parser, names):
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(names))
    parser.add_argument(
        "--venv",
        type=Path,
        metavar="FOLDER",
        help="has them and this package; default: install them",
    )
    options = parser.parse_args()
    if unknown := {*options.names} - {*names}:
        parser.error(f"no such name: {', '.join(sorted(unknown))}")
    return options


@contextmanager
def libraries(installed):
    """Put the libraries' Python on the PATH, and yield a temporary home."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        programs = (installed or folder / "venv").absolute() / "bin"
        if installed is None:
            venv.create(programs.parent, symlinks=True, with_pip=True)
            pip = programs / "pip", "install", "-q", "-r", RECIPES / "requirements.txt"
            subprocess.run([*pip, "-e", f"{RECIPES.parents[1]}[functions]"], check=True)
        os.environ.update(PATH=f"{programs}:{os.environ['PATH']}", HOME=temporary, TMPDIR=temporary)
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        yield folder


def main():
    parser = parser_of(".recipes", __doc__)
    parser.add_argument("--mistakes", action="store_true", help="also run the wrong forms")
    options = options_of(parser, CHECKS)
    with libraries(options.venv) as folder:
        for name in options.names or CHECKS:
            with recipe(FOLDERS.get(name, name), folder / name) as project:
                print(f"{name:11} {CHECKS[name](project)}", flush=True)
                assert not project.left(), project.left()
            if options.mistakes and name in MISTAKES:
                mistake(name, folder / f"{name}-mistake", *MISTAKES[name])


if __name__ == "__main__":
    sys.exit(main())
