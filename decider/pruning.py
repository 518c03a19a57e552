"""Decides which running trials of a sweep are pruned: successive halving that only stops.

The rungs are at the steps `after`, twice that, four times, and so on.  A trial is compared only at
its latest rung, with every trial that has reached that rung so far.  So no trial waits for another.

A rung may be the last step, where stopping a trial would save nothing and lose its model.  So a
trial is pruned only once it, or another, has shown that the training goes on beyond the rung.
"""

from bisect import bisect_left
from collections.abc import Container, Iterable, Mapping, Sequence
from math import inf, isfinite

from cluster_reconciler.messages.lifecycle import Prune, Pruned
from cluster_reconciler.messages.records import RungValues

TRIALS_MIN = 3
"""How many trials must have reached a rung before any is pruned there."""


def rung_values(
    prune: Prune,
    steps: Sequence[float],
    values: Sequence[float],
    known: RungValues,
    since: float = -inf,
) -> RungValues:
    """Return a try's value at each rung: its best one up to its first report there.

    `steps` must increase.  A rung has no value if the try reported nothing before the next one.
    `known` has values of the same try that were read earlier, perhaps from lines that are now gone.
    `since` is the first step of a try that may continue another.  The points before it are not its
    own, and it has not passed the rungs before it.
    """
    own = bisect_left(steps, since)
    best_of = min if prune.minimize else max
    found: RungValues = {}
    rung = prune.after
    while steps and rung <= steps[-1]:
        first = bisect_left(steps, rung)
        if rung in known:
            found[rung] = known[rung]
        elif since <= rung and steps[first] < 2 * rung:
            found[rung] = None
            if isfinite(values[first]):
                earlier = (value for value in found.values() if value is not None)
                found[rung] = best_of([*earlier, *filter(isfinite, values[own : first + 1])])
        rung *= 2
    return found


def goes_on(values: RungValues, steps: Sequence[float], latest_step: float) -> bool:
    """Return whether a trial has got beyond the report that gave its value at its latest rung.

    `steps` are those of the number's reports.  `latest_step` may have come without the number.
    """
    if not values:
        return False
    first = bisect_left(steps, max(values))
    return first < len(steps) and steps[first] < latest_step


def to_prune(
    prune: Prune, trials: Mapping[str, RungValues], running: Iterable[str], going_on: Container[str]
) -> dict[str, Pruned]:
    """Return the `running` trials that at least half of all trials beat at their latest rung.

    `trials` has the values of all trials that may be compared, including the running ones.  At the
    highest rung that any has reached, only the trials in `going_on` can lose.  See `goes_on`.
    """
    scores: dict[int, list[float]] = {}
    for of_trial in trials.values():
        for rung, value in of_trial.items():
            scores.setdefault(rung, []).append(_score(prune, value))
    for at_rung in scores.values():
        at_rung.sort()
    pruned = {}
    for name in running:
        if not trials[name]:
            continue
        rung = max(trials[name])
        if rung == max(scores) and name not in going_on:
            continue
        value = trials[name][rung]
        among = len(scores[rung])
        better = bisect_left(scores[rung], _score(prune, value))
        if among >= TRIALS_MIN and 2 * better >= among:
            pruned[name] = Pruned(prune.number, rung, value, rank=better + 1, among=among)
    return pruned


def _score(prune: Prune, value: float | None) -> float:
    """Return a number that is lower for a better value."""
    if value is None:
        return inf
    return value if prune.minimize else -value
