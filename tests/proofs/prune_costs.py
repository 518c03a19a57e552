"""Measures what `prune` saves on recorded learning curves, and what it costs the reconciler.

    python -m tests.proofs.prune_costs [CURVES] [--sweeps N] [--trials N] [--seconds S]

CURVES is a JSON file that maps each task to its trainings, each a list of values of which lower is
better.  A sweep draws 32 trainings of a task and runs four at once, all at the same speed.  The
first rung is at a quarter of the task's median length.  The winner is the trial with the best value
among those that were not pruned.  A trial stops at once here; a real one takes a few seconds.  If
Optuna is installed, its successive halving, with the same rungs, gets the same sweeps.

The CPU time is that of the whole reconciler, while each local trial prints a line a second.  All
trials print the same numbers, so that none is pruned.  `--seconds 0` skips that part.
"""

import json
import os
import random
import statistics
import tempfile
import time
from pathlib import Path

from cluster_reconciler import Cluster
from cluster_reconciler.decider.pruning import rung_values, trains_beyond_rung, trials_to_prune
from cluster_reconciler.messages.lifecycle import Prune
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

TRIALS = 32
AT_ONCE = 4
SHAPE = """
[groups.t]
matrix.n = {rows}
parallel = {count}
scalars = {{ step = "step {{}}:", loss = "loss {{}}" }}
command = 's=0; while :; do s=$((s + 1)); echo "step $s: loss 0.5"; sleep 1; done'
{prune}
"""


class Ours:
    def __init__(self, after, last_step=None):
        self.prune = Prune(minimize="value", after=after, last_step=last_step)
        self.trials = {}
        self.going_on = set()

    def report(self, trial, curve, running):
        """Take a trial's curve so far, and return the running trials that must stop."""
        steps = range(1, len(curve) + 1)
        self.trials[trial] = rung_values(self.prune, steps, curve, {})
        self.going_on.discard(trial)
        if trains_beyond_rung(self.prune, self.trials[trial], steps, steps[-1]):
            self.going_on.add(trial)
        return trials_to_prune(self.prune, self.trials, running & self.trials.keys(), self.going_on)


class Optuna:
    def __init__(self, after):
        import optuna

        optuna.logging.set_verbosity(optuna.logging.ERROR)
        pruner = optuna.pruners.SuccessiveHalvingPruner(min_resource=after, reduction_factor=2)
        self.study = optuna.create_study(pruner=pruner, sampler=optuna.samplers.RandomSampler())
        self.after = after
        self.trials = {}

    def report(self, trial, curve, running):
        if trial not in self.trials:
            self.trials[trial] = self.study.ask()
        rung, rest = divmod(len(curve), self.after)
        if rest or rung.bit_count() != 1:  # It decides only at the rungs, and is slow to ask.
            return ()
        # Both rules get the best value so far, by which the winner is chosen too.
        self.trials[trial].report(min(curve), len(curve))
        return {trial} & running if self.trials[trial].should_prune() else ()


def sweep(curves, pruner):
    """Return the steps that the sweep uses, and the value of its winner."""
    steps = [0] * len(curves)
    waiting = [*range(len(curves))]
    running = set()
    finished = []
    while waiting or running:
        while waiting and len(running) < AT_ONCE:
            running.add(waiting.pop(0))
        for trial in sorted(running):
            if trial not in running:
                continue
            steps[trial] += 1
            if steps[trial] == len(curves[trial]):
                running.remove(trial)
                finished.append(min(curves[trial]))
            running.difference_update(pruner.report(trial, curves[trial][: steps[trial]], running))
    return sum(steps), min(finished)


def scores(trainings, kind, sweeps):
    """Yield each sweep's share of the steps, and whether its winner is near the best, or is it."""
    after = max(1, round(statistics.median(map(len, trainings)) / 4))
    for seed in range(sweeps):
        curves = random.Random(seed).sample(trainings, TRIALS)
        used, winner = sweep(curves, kind(after))
        best = min(map(min, curves))
        yield used / sum(map(len, curves)), winner <= 1.01 * best, winner == best


def compare(tasks, sweeps):
    kinds = [Ours]
    try:
        Optuna(1)
        kinds.append(Optuna)
    except ImportError:
        print("Optuna is not installed")
    print(f"{'task':26}{'rule':8}{'steps':>8}{'within 1 %':>12}{'the best':>10}")
    for kind in kinds:
        by_task = {task: [*scores(trainings, kind, sweeps)] for task, trainings in tasks.items()}
        by_task["all"] = [score for of_task in by_task.values() for score in of_task]
        for task, found in by_task.items():
            steps, near, best = map(statistics.mean, zip(*found, strict=True))
            print(f"{task:26}{kind.__name__:8}{steps:8.1%}{near:12.1%}{best:10.1%}")


def cpu_share(prune, trials, seconds):
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        file = Path(folder, "cluster.toml")
        file.write_text(SHAPE.format(rows=[*range(trials)], count=trials, prune=prune))
        with Cluster.from_file(file) as cluster:
            until(lambda: cluster.status().counts.ready == trials)
            time.sleep(3)
            spent = time.process_time()
            time.sleep(seconds)
            share = (time.process_time() - spent) / seconds
            compared = sum(
                bool(job.rungs) for job in cluster.internals.recorder.latest_job_records().values()
            )
    assert compared == (trials if prune else 0), f"{compared} trials have values at the rungs"
    return share


def main():
    parser = parser_of(".prune_costs", __doc__)
    parser.add_argument("curves", nargs="?", type=Path)
    parser.add_argument("--sweeps", type=int, default=100)
    parser.add_argument("--trials", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=45)
    options = parser.parse_args()
    if options.curves:
        compare(json.loads(options.curves.read_text()), options.sweeps)
    if options.seconds:
        for prune in ("", 'prune = { minimize = "loss", after = 2 }'):
            share = cpu_share(prune, options.trials, options.seconds)
            print(f"{options.trials} trials, {prune or 'no prune'}: {share:.2%} of a core")


if __name__ == "__main__":
    main()
