"""Real jobs outlast kills of their nodes and of their reconciler.  All goes through `up`.

    python -m tests.proofs.real_jobs training [--local] [--quick] [--torch FOLDER]
    python -m tests.proofs.real_jobs sweep [--ssh] [--tasks 100] [--kills 100] [--seed 0]

`training` runs examples/train on three SSH hosts, which as root have their own networks.  A rank is
killed, then the reconciler, and then rank 0 loses its machine with its checkpoint.  The weights must
be those of an undisturbed training without a reconciler.

`sweep` kills the reconciler at random moments.  Each task adds a line to a witness file when it
starts and when it is done.  It waits at a gate in between, so that work is left at every kill.
"""

import hashlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cluster_reconciler import list_runs
from cluster_reconciler.executors.node.machine import proc_stat_fields, read_proc
from tests.kits.ports import free_port
from tests.kits.ssh.hosts import IP, Lab
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "train"
PROGRAM = (sys.executable, "-m", "cluster_reconciler")
PATIENCE = 600


class Project:
    """A folder with a shape file, and the `up` that runs it.  `hosts` are SSH hosts, or none."""

    def __init__(self, folder, lab):
        self.folder, self.lab, self.hosts = folder, lab, lab.hosts if lab else []
        self.log, self.process = folder.with_suffix(".log"), None

    def write(self, text, slots=1):
        """The text ends in its group, which gets the provider and a mark for its processes."""
        text += f"\nenv.PROJECT = '{self.folder}'\n"
        if self.hosts:
            text += (
                f"provider = 'ssh'\n[providers.ssh]\nhosts = {[host.name for host in self.hosts]}\n"
                f"slots = {slots}\nssh_config = '{self.lab.config}'\n"
            )
        (self.folder / "cluster.toml").write_text(text)

    def up(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*PROGRAM, "up", "--logs"], cwd=self.folder, stdout=log, stderr=log,
                stdin=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip
        self.until(lambda: self.process.pid in {run.pid for run in list_runs()}, "it has the run")

    def until(self, holds, what):
        until(lambda: self.process.poll() is not None or holds(), what, takes_s=PATIENCE)
        assert self.process.returncode is None, f"`up` ended before: {what}"

    def kill(self):
        self.process.kill()
        assert self.process.wait() == -signal.SIGKILL, "`up` ended before its kill"

    def finish(self):
        code = self.process.wait(PATIENCE)
        assert code == 0, f"`up` exited with {code}"

    def processes(self):
        mark = f"PROJECT={self.folder}".encode()
        pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
        return [pid for pid in pids if mark in read_proc(pid, "environ").split(b"\0")]

    def left(self):
        """Runs, processes and node folders, also those that were kept for their outputs."""
        homes = [Path(os.environ["XDG_STATE_HOME"]), *(host.home for host in self.hosts)]
        patterns = ("**/run-*/*/identity.json", "**/unfetched/*", "**/kept/*", "**/host-*/cr-*")
        patterns += ("**/cluster-reconciler/job-*",)
        folders = [str(path) for home in homes for one in patterns for path in home.glob(one)]
        return [*(run.name for run in list_runs()), *self.processes(), *folders]


@contextmanager
def project_in(folder, lab):
    """After a failure it shows the end of the log.  No node stays behind."""
    folder.mkdir()
    project = Project(folder, lab)
    try:
        yield project
    except Exception:
        print(*project.log.read_text().splitlines()[-60:], sep="\n")
        raise
    finally:
        if list_runs():
            subprocess.run([*PROGRAM, "down"], cwd=folder, check=False, timeout=PATIENCE)
        if project.process is not None:
            project.process.kill()
            project.process.wait()


# -- training -------------------------------------------------------------------------------------


def start_training(project, torch, steps):
    """The example as it is, but its packages are on PYTHONPATH, so it downloads nothing."""
    shutil.copy(EXAMPLE / "train.py", project.folder)
    (project.folder / "requirements.txt").touch()
    project.write(
        f"{(EXAMPLE / 'cluster.toml').read_text()}\nargs = ['--steps', '{steps}']\n"
        f"env.PYTHONPATH = '{torch}'\nenv.PIP_NO_INDEX = '1'"
    )
    project.up()


def rank_of(project, rank):
    """Its pid and its checkpoint, as seen from here; None if it does not run."""
    for pid in project.processes():
        is_it = f"RANK={rank}".encode() in read_proc(pid, "environ").split(b"\0")
        if is_it and read_proc(pid, "cmdline").split(b"\0")[1:2] == [b"train.py"]:
            with suppress(OSError):
                return pid, Path(os.readlink(f"/proc/{pid}/cwd"), f"checkpoint-{rank}.pt")
    return None


def after_a_checkpoint(project, rank, not_pid=None):
    """Wait until the rank has saved once more."""
    project.until(lambda: (one := rank_of(project, rank)) and one[0] != not_pid, "the rank runs")
    pid, checkpoint = rank_of(project, rank)

    def written():
        return checkpoint.exists() and checkpoint.stat().st_mtime_ns

    before = written()
    project.until(lambda: written() != before, "it saves a checkpoint")
    return pid, checkpoint


def disturb_once(project):
    """Each start of the gang imports torch three times, so a build has time for one restart."""
    pid, checkpoint = after_a_checkpoint(project, 0)
    os.kill(pid, signal.SIGKILL)
    until(lambda: not read_proc(pid, "cmdline"), "rank 0 ends")
    checkpoint.unlink()
    print("killed rank 0, and deleted its checkpoint", flush=True)


def disturb(project):
    killed, _ = after_a_checkpoint(project, 1)
    os.kill(killed, signal.SIGKILL)
    print("killed rank 1", flush=True)
    after_a_checkpoint(project, 1, not_pid=killed)
    project.kill()
    print("killed the reconciler", flush=True)
    wipe_machine(project, 0)
    print("wiped the machine of rank 0", flush=True)
    project.up()


def wipe_machine(project, rank):
    """Its processes and its folder are gone.  An SSH host comes back empty."""
    pid, checkpoint = rank_of(project, rank)
    host = next((host for host in project.hosts if checkpoint.is_relative_to(host.home)), None)
    if host is None:
        keeper = int(proc_stat_fields(pid)[1])
        os.kill(pid, signal.SIGKILL)
        until(lambda: not read_proc(keeper, "cmdline"), "nothing writes to its folder")
    else:
        host.power_off()
    shutil.rmtree((checkpoint.parents[1] / ".node").resolve())
    shutil.rmtree(checkpoint.parents[1])
    if host is not None:
        host.power_on()


def weights_of(project):
    """The hash of each rank's fetched model."""
    models = (project.folder / f"outputs/rank-{rank}/model.pt" for rank in range(3))
    return [hashlib.sha256(model.read_bytes()).hexdigest()[:16] for model in models]


FORKED_RANKS = """
import multiprocessing, os, runpy, sys
import torch._dynamo  # Most of a rank's time is this import, so they share it.

def rank(number):
    os.environ["RANK"] = str(number)
    runpy.run_path(sys.argv.pop(1), run_name="__main__")

ranks = [multiprocessing.get_context("fork").Process(target=rank, args=[n]) for n in range(3)]
for one in ranks:
    one.start()
for one in ranks:
    one.join()
sys.exit(any(one.exitcode for one in ranks))
"""


def undisturbed_weights(folder, torch, steps):
    folder.mkdir()
    gang = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    subprocess.run(
        [sys.executable, "-c", FORKED_RANKS, EXAMPLE / "train.py", f"--steps={steps}"], cwd=folder,
        env={**gang, "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": torch, "TMPDIR": folder},
        stdout=subprocess.DEVNULL, check=True, timeout=PATIENCE,
    )  # fmt: skip
    return [hashlib.sha256((folder / "model.pt").read_bytes()).hexdigest()[:16]]


def install_torch(folder):
    pip = [sys.executable, "-m", "pip", "install", "-q", "--target", folder]
    subprocess.run([*pip, "-r", EXAMPLE / "requirements.txt"], check=True)


def training(folder, lab, options):
    torch = (options.torch or folder / "torch").resolve()
    if options.torch is None:
        install_torch(torch)
    steps, disturbance, restarts = (400, disturb_once, 1) if options.quick else (1500, disturb, 2)
    weights = {"undisturbed": undisturbed_weights(folder / "undisturbed", torch, steps)}
    with project_in(folder / "disturbed", lab) as project:
        start_training(project, torch, steps)
        disturbance(project)
        project.finish()
        weights["disturbed"], said = weights_of(project), project.log.read_text()
        left = project.left()
    resumed = list(dict.fromkeys(re.findall(r"resuming after step.*", said)))
    print(*resumed, sep="\n")
    for name, hashes in weights.items():
        print(f"{name:12}", *hashes)
    is_same = len({*weights["undisturbed"], *weights["disturbed"]}) == 1
    print(f"{'the same' if is_same else 'DIFFERENT'} weights; left behind: {left or 'nothing'}")
    return is_same and len(resumed) == restarts and not left


# -- sweep ----------------------------------------------------------------------------------------

TASK = """
me="$CLUSTER_RECONCILER_NODE $(od -An -N8 -tx8 /dev/urandom | tr -d ' ')"
echo "start $me" >> "$PROJECT/witness"
until [ -e "$PROJECT/gates/$CLUSTER_RECONCILER_NODE" ]; do sleep 0.02; done
echo "$me" > result
echo "done $me" >> "$PROJECT/witness"
"""


class Sweep:
    def __init__(self, project, options):
        self.project, self.chance = project, random.Random(options.seed)
        self.tasks = [f"task-{index}" for index in range(options.tasks)]
        self.witness, self.gates = project.folder / "witness", project.folder / "gates"
        self.opened = set()
        self.witness.touch()
        self.gates.mkdir()
        project.write(
            f"name = 'sweep'\nunattended = '{options.unattended}'\n[groups.task]\n"
            f"count = {options.tasks}\nparallel = 4\nrestart = 'on-failure'\nretries = 0\n"
            f"outputs = ['result']\ncommand = {json.dumps(TASK)}",
            slots=2,
        )

    def lines(self, word):
        """The node and the random name of each start that has written this word."""
        lines = (line.split() for line in self.witness.read_text().splitlines())
        return [tuple(line[1:]) for line in lines if line[0] == word]

    def waiting(self):
        return sorted({node for node, _ in self.lines("start")} - self.opened)

    def open_gate(self, node):
        self.opened.add(node)
        (self.gates / node).touch()

    def pause(self):
        """From 2 ms to 1 s, evenly by magnitude: steps of any length are hit."""
        time.sleep(0.002 * 500 ** self.chance.random())

    def round(self, may_end):
        """One reconciler, from its start to its kill.  `may_end`: the tasks that may be done then."""
        self.project.up()
        way = self.chance.choice(("takeover", "alive", "alive", "alive", "dead"))
        if way == "alive":
            self.pause()
            while len(self.opened) < may_end:
                self.project.until(self.waiting, "a task waits at its gate")
                self.open_gate(self.chance.choice(self.waiting()))
        self.pause()
        self.project.kill()
        assert len({node for node, _ in self.lines("done")}) < len(self.tasks), "no work was left"
        while way == "dead" and len(self.opened) < may_end and self.waiting():
            self.open_gate(self.chance.choice(self.waiting()))

    def judge(self, kills):
        done, outputs = self.lines("done"), self.project.folder / "outputs"
        times = Counter(node for node, _ in done)
        expected = {outputs / node / "result": f"{node} {name}\n" for node, name in done}
        paths = (path for path in outputs.rglob("*") if ".results" not in path.parts)
        found = {path: path.read_text() for path in paths if path.is_file()}
        faults = {
            "never done": [node for node in self.tasks if not times[node]],
            "done more than once": [node for node in self.tasks if times[node] > 1],
            "outputs missing or wrong": [str(p) for p in expected if found.get(p) != expected[p]],
            "other files among the outputs": [str(path) for path in found.keys() - expected],
            "left behind": self.project.left(),
        }
        starts = len(self.lines("start"))
        print(f"{len(self.tasks)} tasks, {kills} kills: {starts} starts, {len(done)} done")
        for what, which in faults.items():
            print(f"{what}: {len(which)}", *which)
        return not any(faults.values())


def sweep(folder, lab, options):
    with project_in(folder / "sweep", lab) as project:
        trial = Sweep(project, options)
        for kill in range(1, options.kills + 1):
            trial.round(may_end=kill * (options.tasks - 1) // options.kills)
            if kill % 20 == 0:
                print(f"kill {kill}: {len(trial.lines('done'))} done", flush=True)
        for node in trial.tasks:
            trial.open_gate(node)
        project.up()
        project.finish()
        return trial.judge(options.kills)


def arguments():
    parser = parser_of(".real_jobs", __doc__)
    parts = parser.add_subparsers(required=True, metavar="PART")
    one = parts.add_parser("training", help="the PyTorch example, disturbed and undisturbed")
    one.set_defaults(part=training)
    one.add_argument("--local", dest="ssh", action="store_false", help="without SSH hosts")
    one.add_argument("--quick", action="store_true", help="fewer steps, and one kill of a rank")
    one.add_argument(
        "--torch", type=Path, metavar="FOLDER",
        help="has the example's requirements, from `pip install --target`; default: install them",
    )  # fmt: skip
    one = parts.add_parser("sweep", help="many tasks under many kills")
    one.set_defaults(part=sweep)
    one.add_argument("--ssh", action="store_true", help="on three SSH hosts")
    one.add_argument("--tasks", type=int, default=100)
    one.add_argument("--kills", type=int, default=100)
    one.add_argument("--seed", type=int, default=0)
    one.add_argument("--unattended", default="5m", help="with 0s, each kill interrupts the tasks")
    return parser.parse_args()


def main():
    options = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        os.environ["XDG_STATE_HOME"], lab = f"{name}/state", None
        if options.ssh:
            lab = stack.enter_context(Lab(f"{name}/lab"))
            add = lab.isolated_host if os.getuid() == 0 and IP else lab.host
            print("SSH hosts:", *(f"{h.address}:{h.port}" for h in (add(), add(), add())))
        return int(not options.part(Path(name), lab, options))


if __name__ == "__main__":
    sys.exit(main())
