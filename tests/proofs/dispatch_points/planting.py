"""What a fault is, and when it can happen.

A fault is planted at one dispatch point before a run, and happens when the run gets there; only then
is its cost granted.
"""

from collections.abc import Callable
from enum import StrEnum, auto

from msgspec import Struct

from tests.proofs.dispatch_points.costs import MOMENT
from tests.proofs.dispatch_points.world import Grant

ANYWHERE = lambda _point: True


class Fault(Struct, frozen=True):
    name: str
    plant: Callable
    """Given the world, the point and these values."""
    values: tuple = ()
    fits: Callable = ANYWHERE
    """Whether it can happen at such a point at all."""
    same_course: bool = False
    """Every node dispatches exactly what it dispatches without the fault, in the same order."""


class Where(StrEnum):
    """When it happens, seen from the dispatch."""

    BEFORE = auto()
    """Ahead of the cycle that dispatches."""
    AFTER = auto()
    """After that cycle, before an executor has begun."""
    ANSWERED = auto()
    """Carried out, ahead of the answer in the mailbox."""
    UNDERWAY = auto()
    """Carried out, and cycles run before the answer comes."""


def at_dispatch(happens):
    """Right after the dispatch, before an executor has begun."""

    def plant(world, point, *values):
        world.at_dispatch(point, lambda: happens(world, point, *values))

    return plant


def on_answer(happens):
    """What the function returns takes the place of the answer to the point's operation."""

    def plant(world, point, *values):
        world.on_answer(point, lambda answer: happens(world, point, answer, *values))

    return plant


def tells(happens):
    """What the function returns comes into the driver's mailbox then."""

    def plant(world, point, where, *values):
        def messages():
            return happens(world, point, *values)

        def tell():
            for message in messages():
                world.cluster.tell(message)

        def overtake(answer):
            world.granted.append(Grant(seconds=MOMENT))
            world.tell_later(MOMENT, answer)
            return messages()

        match where:
            case Where.BEFORE:
                world.ahead_of_cycle(point.told_cycle, messages)
            case Where.AFTER:
                world.at_dispatch(point, tell)
            case Where.ANSWERED:
                world.on_answer(point, lambda answer: (*messages(), answer))
            case _:
                world.on_answer(point, overtake)

    return plant
