"""Gives the jobs of a scenario `reuse`, and more tasks than machines."""

import itertools
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.jobs.schedule import is_job

SEEN = ("law: a turn", "law: a machine goes with a place", "place: spoiled", "place: stuck")
IDLE_TIMEOUTS = None, None, timedelta(seconds=2), timedelta(seconds=100)


def draw_pooled(seed, draw):
    """`draw`: gives the scenario of a seed."""
    chance, drawn = Chance(seed), map(draw, itertools.count(seed * 1000))
    life = next(life for life in drawn if any(map(_takes_turns, life.shape.groups)))
    moves, later = [], 0.0
    for move in life.moves:
        values = [_pooled(chance, move.name, value) for value in move.values]
        if move.kind == "order" and chance.hit(f"{move.name}/to the pool", 300):
            group, dash, index = values[1].partition("-")
            values[1] = f"{group}.pool{dash}{index}"
        later += chance.pick(f"{move.name}/later", (0.0, 0.0, 1.0, 4.0, 13.0))  # Past the setup.
        moves.append(replace(move, at=move.at + later, values=tuple(values)))
    shape, life = _pooled(chance, "", life.shape), replace(life, traced=seed % 50 == 0)
    return replace(life, seed=seed, shape=shape, moves=tuple(moves), is_pooled=True)


def _takes_turns(group):
    return is_job(group) and not group.boot.lifecycle.together


def _pooled(chance, move, value):
    """Now and then a move turns it off, and the next one on again."""
    if not isinstance(value, ClusterShape):
        return value
    groups = [*value.groups]
    for at, group in enumerate(groups):
        if _takes_turns(group):
            name, reuse = group.group_id, not (move and chance.hit(f"{move}/no reuse", 100))
            groups[at] = replace(
                group,
                count=group.count and group.count + chance.below(f"{name}/more", 2),
                parallel=group.parallel or chance.pick(f"{name}/machines", (1, 2, 2, None)),
                idle_timeout=chance.pick(f"{name}/idle", IDLE_TIMEOUTS) if reuse else None,
                boot=replace(group.boot, lifecycle=replace(group.boot.lifecycle, reuse=reuse)),
            )
    return replace(value, groups=tuple(groups))
