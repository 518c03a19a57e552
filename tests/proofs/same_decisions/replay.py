"""Replays recorded lives in full: `python replay.py LIVES RESULTS NUMBER...`.

This script imports nothing from `tests`, so that it runs with any build on its path.  For each life
it writes two files.  `NUMBER.gz` has what no trace holds: every event, and the status now and then
and at the end.  `NUMBER.json` has the counts and the differences from the traces.
"""

import gzip
import sys
from collections import Counter
from pathlib import Path

import msgspec
from loguru import logger

from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.messages import UpdateDesired

STATUS_EVERY = 25
"""The messages between two statuses.  Most lives end with a drain, whose status says little."""

_encode = msgspec.json.Encoder(order="deterministic").encode


def features_of(shape):
    """Return the names of the features that a shape uses."""
    lifecycles = [group.boot.lifecycle for group in shape.groups]
    uses = {
        "services": any(not one or not one.is_job for one in lifecycles),
        "jobs": any(one and one.is_job for one in lifecycles),
        "gangs": any(one and one.together for one in lifecycles),
        "pools": any(one and one.reuse for one in lifecycles),
        "checkpoints": any(one and one.checkpoints for one in lifecycles),
        "budgets": shape.budget is not None,
        "lists": shape.lists_providers,
    }
    return {name for name, is_used in uses.items() if is_used}


class LifeReplay:
    """Replays the traces of one life, and collects what they yield."""

    def __init__(self):
        self.features = set()
        self.counts = Counter()
        self.differences = []
        self.reports = []

    def add(self, path):
        header, *items = read_trace(path)
        self.features |= features_of(header.shape)
        if header.inherited is not None:
            self.features.add("takeovers")
        replay = Replay(header)
        for replayed in replay.run(items):
            if isinstance(replayed.line.message, UpdateDesired):
                self.features |= features_of(replayed.line.message.shape)
            place = f"{path.name}, message {replay.sequence}"
            for event in replayed.events:
                self._report(place, "events", event)
                if event.step == "moved":
                    self.features.add("moves")
            if replay.messages % STATUS_EVERY == 0:
                self._report(place, "statuses", replay.status)
        self._report(f"{path.name}, at its end", "statuses", replay.status)
        self.counts.update(
            traces=1,
            messages=replay.messages,
            states=replay.compared,
            plans=replay.plans_compared,
            effects=replay.effects_compared,
        )
        if replay.difference is not None:
            self.differences.append(f"{path}: {replay.difference}")
        elif replay.torn or replay.altered_line or replay.messages != len(items):
            self.differences.append(f"{path} is damaged; remove its folder to record it again")

    def _report(self, place, kind, value):
        self.counts[kind] += 1
        self.reports.append(b"%b: %b" % (place.encode(), _encode(value)))


def main(lives, results, *numbers):
    logger.disable("cluster_reconciler")
    Path(results).mkdir(parents=True, exist_ok=True)
    for number in numbers:
        life = LifeReplay()
        for path in sorted(Path(lives, number).iterdir()):
            life.add(path)
        Path(results, f"{number}.gz").write_bytes(gzip.compress(b"\n".join(life.reports), 1))
        result = {"features": life.features, "counts": life.counts, "differences": life.differences}
        Path(results, f"{number}.json").write_bytes(_encode(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
