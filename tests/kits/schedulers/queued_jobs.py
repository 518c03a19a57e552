"""Steps for Slurm jobs that are held in the queue, and then run without a reconciler."""

import json
import sys

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.idle_timer import LIFT_IDLE_TIMER
from tests.kits.waiting import until

SECRET = "hf_4fJk29xQz81LmPw0"
HELD = 'sbatch = "--hold"'


def write(alice, group, top=""):
    alice.write(f'name = "t"\n{top}\n[groups.job]\nprovider = "cluster"\n{group}')


def stored(alice):
    """The nodes that start alone, by the status that outlasts the reconciler."""
    files = paths_under(alice.cluster.home, "status.json")
    return [n for one in files for n in json.loads(one.read_text())["nodes"] if n["starts_alone"]]


def submit(alice, count=1):
    up = alice.up()
    until(lambda: len(stored(alice)) == count, "the starts are stored")
    return up


def submit_and_leave(alice, count=1):
    """Returns the ids of the jobs, which are held."""
    submit(alice, count).kill()
    return alice.machines()


def run_to_the_end(alice, jobs):
    """Returns Slurm's states and exit codes."""
    alice.cluster.admin("scontrol", "release", ",".join(jobs))
    until(lambda: not alice.machines(), "the jobs have ended")
    return ends(alice, jobs)


def ends(alice, jobs):
    shown = (alice.cluster.admin("scontrol", "-o", "show", "job", job) for job in jobs)
    fields = (dict(word.partition("=")[::2] for word in text.split()) for text in shown)
    return [(one["JobState"], one["ExitCode"]) for one in fields]


def watched_states(alice):
    """The nodes' states if a reconciler gives them.  Without one, `status` would ask Slurm."""
    status = json.loads(alice("status --json", code=None) or "{}")
    return [node["state"] for node in status["nodes"]] if status.get("run", {}).get("pid") else []


def runs(alice):
    path = alice.cluster.home / "runs"
    return path.read_text().split() if path.exists() else []


def results(alice, code=0):
    alice("wait", code=code)
    return alice.nodes()


def up_with(patch=""):
    """The words for an `up` without the idle timer, in which this Python has run first."""
    main = "import runpy; runpy.run_module('cluster_reconciler', run_name='__main__')"
    return sys.executable, "-c", f"{LIFT_IDLE_TIMER}{patch}\n{main}", "up"
