"""Compares the cost of Bayesian and random search on recorded learning curves.  It needs Optuna.

    python -m tests.proofs.search_costs CURVES SETTINGS [--searches N]

CURVES is as for `prune_costs`.  SETTINGS maps each task to the hyperparameters of the same trainings,
each a list of indexes into the sorted values of the hyperparameters.  A proposal gets the nearest
training, and each search breaks ties at random.

A search runs 32 trials, four at once, with the first rung at a fifth of the median length.  Its gap
is how much worse its winner is than the task's best training.  Its cost is its steps, divided by
those after which random search, without pruning or repeated rows, has the same mean gap or has
tried the whole grid.  Standard errors come from resampling the searches.
"""

import json
import math
import random
import runpy
from functools import cache
from itertools import accumulate, product
from pathlib import Path
from statistics import fmean, median, stdev

from tests.proofs.command_line import parser_of
from tests.proofs.prune_costs import AT_ONCE, TRIALS, Ours

RECIPE = Path(__file__).parents[2] / "examples/recipes/optuna/search.py"
RANDOM_SEARCHES = 1000
RESAMPLES = 300


class Task:
    def __init__(self, curves, settings):
        self.curves, self.settings = curves, settings
        self.sizes = [max(column) + 1 for column in zip(*settings, strict=True)]
        self.after = max(1, round(median(map(len, curves)) / 5))
        best = min(map(min, curves))
        self.gaps = [min(curve) / best - 1 for curve in curves]
        self.nearest = {point: self._nearest(point) for point in product(*map(range, self.sizes))}

    def _nearest(self, point):
        distances = [math.dist(point, setting) for setting in self.settings]
        least = min(distances)
        return [index for index, distance in enumerate(distances) if distance - least < 1e-9]

    def space(self):
        from optuna.distributions import IntDistribution

        return {f"x{n}": IntDistribution(0, size - 1) for n, size in enumerate(self.sizes)}


class Recipe:
    """The recipe's own `propose`, with the decider's pruning."""

    def __init__(self, task, seed):
        recipe = runpy.run_path(str(RECIPE))
        recipe["SPACE"].clear()
        recipe["SPACE"].update(task.space())
        self.propose, self.seeds, self.tried = recipe["propose"], random.Random(seed), []
        self.report = Ours(task.after).report

    def ask(self):
        [row] = self.propose(self.tried, 1, self.seeds.getrandbits(32))
        self.tried.append((row, None))
        return tuple(map(int, row.values()))

    def tell(self, trial, value, _is_pruned):
        self.tried[trial] = self.tried[trial][0], value


class Optuna:
    """One study with TPE, and Optuna's successive halving at the same rungs."""

    def __init__(self, task, seed):
        import optuna

        self.study = optuna.create_study(
            sampler=optuna.samplers.TPESampler(constant_liar=True, seed=seed),
            pruner=optuna.pruners.SuccessiveHalvingPruner(
                min_resource=task.after, reduction_factor=2
            ),
        )
        self.task, self.trials, self.pruned = task, [], optuna.trial.TrialState.PRUNED

    def ask(self):
        self.trials.append(self.study.ask(self.task.space()))
        return tuple(self.trials[-1].params.values())

    def report(self, trial, curve, running):
        rung, rest = divmod(len(curve), self.task.after)
        if rest or rung.bit_count() != 1:
            return ()
        self.trials[trial].report(min(curve), len(curve))
        return {trial} & running if self.trials[trial].should_prune() else ()

    def tell(self, trial, value, is_pruned):
        if is_pruned:
            self.study.tell(trial, state=self.pruned)
        else:
            self.study.tell(trial, value)


def search(task, kind, seed):
    """Return the steps that one search uses, and the gap of its winner."""
    searcher, ties = kind(task, seed), random.Random(f"ties {seed}")
    training_at = cache(lambda point: ties.choice(task.nearest[point]))
    trainings, so_far, running, gaps = [], [], set(), []
    while running or len(trainings) < TRIALS:
        while len(running) < AT_ONCE and len(trainings) < TRIALS:
            running.add(len(trainings))
            trainings.append(training_at(searcher.ask()))
            so_far.append([])
        for trial in sorted(running):
            if trial not in running:
                continue
            curve = task.curves[trainings[trial]]
            so_far[trial].append(curve[len(so_far[trial])])
            if is_done := len(so_far[trial]) == len(curve):
                running.remove(trial)
            for loser in sorted(searcher.report(trial, so_far[trial], running)):
                running.remove(loser)
                searcher.tell(loser, min(so_far[loser]), True)
            if is_done:
                gaps.append(task.gaps[trainings[trial]])
                searcher.tell(trial, min(curve), False)
    return sum(map(len, so_far)), min(gaps)


class RandomSearch:
    """The mean gap of plain random search after each number of trials."""

    def __init__(self, task):
        draw, grid, searches = random.Random(0), [*task.nearest.values()], []
        for _ in range(RANDOM_SEARCHES):
            draw.shuffle(grid)
            searches.append([*accumulate((task.gaps[draw.choice(tied)] for tied in grid), min)])
        self.gaps = [fmean(column) for column in zip(*searches, strict=True)]
        self.steps = fmean(fmean(len(task.curves[index]) for index in tied) for tied in grid)

    def trials_for(self, gap):
        """Return the trials that reach this mean gap, at most the whole grid."""
        return min(1 + sum(mean > gap for mean in self.gaps), len(self.gaps))

    def cost_of(self, searches):
        steps, gap = map(fmean, zip(*searches, strict=True))
        return steps / (self.trials_for(gap) * self.steps)


def compare(tasks, count):
    baselines = {name: RandomSearch(task) for name, task in tasks.items()}
    print(f"{'task':26}{'search':8}{'gap, %':>14}{'trainings':>11}{'random':>8}{'cost':>14}")
    for kind in (Recipe, Optuna):
        costs, errors, draw = [], [], random.Random(0)
        for number, (name, task) in enumerate(tasks.items()):
            found = [search(task, kind, number * count + seed) for seed in range(count)]
            baseline, (steps, gaps) = baselines[name], zip(*found, strict=True)
            resampled = (draw.choices(found, k=count) for _ in range(RESAMPLES))
            costs.append(baseline.cost_of(found))
            errors.append(stdev(map(baseline.cost_of, resampled)))
            print(
                f"{name:26}{kind.__name__:8}"
                f"{100 * fmean(gaps):7.2f} ± {100 * stdev(gaps) / math.sqrt(count):.2f}"
                f"{fmean(steps) / baseline.steps:11.1f}{baseline.trials_for(fmean(gaps)):8}"
                f"{costs[-1]:7.2f} ± {errors[-1]:.2f}",
                flush=True,
            )
        error = math.hypot(*errors) / len(errors)
        print(f"{'mean':26}{kind.__name__:41}{fmean(costs):7.2f} ± {error:.2f}")


def main():
    parser = parser_of(".search_costs", __doc__)
    parser.add_argument("curves", type=Path)
    parser.add_argument("settings", type=Path)
    parser.add_argument("--searches", type=int, default=50)
    options = parser.parse_args()
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    curves, settings = (json.loads(file.read_text()) for file in (options.curves, options.settings))
    compare({name: Task(curves[name], settings[name]) for name in curves}, options.searches)


if __name__ == "__main__":
    main()
