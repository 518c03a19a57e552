"""Draws from a seed a service, its updates, and the events that disturb them."""

from datetime import timedelta
from enum import Enum, StrEnum, auto

from msgspec import Struct
from msgspec.structs import astuple, replace

from cluster_reconciler.messages import Budget
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.kills import KILL
from tests.proofs.simulation.lasting.schedule import POLL_S, Lasting, Row, Site
from tests.proofs.simulation.schedule import Move

START_S = 2
"""How long a command takes to become ready."""
SPOT_PRICE = 0.35
DEMAND_PRICE = 1.2
GAPS = (0, 1, 3, 3, 6, 10, 30, 30, 70, 150)
SECOND_EVENTS = (
    *("crash",) * 4,
    *("update", "undo", KILL) * 2,
    *("vanish", "evict", "drain", "undrain", "scale", "remove", "stop", "start"),
)


class Style(StrEnum):
    SAME_MACHINE = "same-machine"
    NEW_MACHINE = "new-machine"
    """The service has `inputs`, and so a lifecycle, but each restart is on a new machine."""
    PLAIN = "plain"


class Part(StrEnum):
    """What an update changes."""

    COMMAND = auto()
    CODE = auto()
    INPUTS = auto()
    VARIABLE = auto()


class Bug(Enum):
    """What is wrong with a version.  The value is the seconds from its start to its crash."""

    CRASHES_AT_ONCE = 1
    CRASHES_SOON = START_S + 2
    CRASHES_AFTER_MIN_HEALTHY_TIME = START_S + 30
    CRASHES_AFTER_STABLE_AFTER = START_S + 100
    NEVER_READY = None
    FAILS_LATER_CHECKS = 0
    """It becomes ready and keeps running, so that only the check at the end of a trial finds it."""

    def __repr__(self):
        return self.name


CRASHES = tuple(bug for bug in Bug if bug is not Bug.FAILS_LATER_CHECKS)


class Edition(Struct, frozen=True):
    """One state of the command, the code, the inputs or a `plain-env:` variable."""

    name: str
    bug: Bug | None = None


class Updated(Lasting, frozen=True):
    style: Style = Style.SAME_MACHINE
    first_bug: Bug | None = None
    """The bug of the command with which the service starts."""

    @property
    def retry(self):
        return replace(super().retry, join_timeout=timedelta(seconds=60))

    @property
    def is_listed(self):
        return len(self.rows) > 1

    @property
    def limit(self):
        """Return the explicit `max_unavailable`, or None."""
        return self.keys["max_unavailable"]


class Adverse(Updated, frozen=True):
    """An update that mostly has no update keys, whose provider runs the check that ends a trial,
    and that may have too few slots.
    """


def draw_updated(seed):
    chance = Chance(f"updates {seed}")
    style = chance.pick("style", (*Style, Style.SAME_MACHINE, Style.SAME_MACHINE, Style.PLAIN))
    is_listed = style is not Style.PLAIN and chance.hit("is listed", 250)
    count = chance.pick("count", (3, 4, 4) if is_listed else (2, 2, 2, 3, 3, 4))
    keys = {
        "max_unavailable": chance.pick("max unavailable", (1, 1, 2)) if count > 2 else 1,
        "min_healthy_time": chance.pick("min healthy time", (None, None, timedelta(seconds=20))),
    }
    return Updated(
        seed,
        **(_two_clouds(chance) if is_listed else _one_lab()),
        count=count,
        keys=keys,
        moves=tuple(_moves(chance, style, is_listed)),
        lost_replies=0,
        style=style,
        first_bug=chance.pick("first bug", (*CRASHES, *[None] * 35)),
    )


def draw_adverse(seed):
    chance, life = Chance(f"adverse updates {seed}"), draw_updated(seed)
    moves = [_made_adverse(chance, move) for move in life.moves]
    if chance.hit("has defaults", 800):
        keys = {"max_unavailable": None, "min_healthy_time": None, "rolls_by_default": True}
        life = replace(life, keys=keys)
    if not life.is_listed:
        count = chance.pick("count", (life.count, life.count, life.count, 3, 8))
        slots = chance.pick("slots", (9, 9, count, count - 1, count - 1, count // 2))
        life = replace(life, count=count, providers=(_site("lab", slots),))
        if chance.hit("sells out", 200):
            if chance.hit("is the only trouble", 400):
                moves = [replace(moves[0], values=(Part.COMMAND, Edition("good")))]
            moves.insert(0, Move("sold out", moves[0].at, "room", ("lab", 0)))
        elif chance.hit("falls silent", 60):
            good = replace(moves[0], values=(Part.COMMAND, Edition("good")))
            # A waiting replica asks for a machine while the first lost one backs off.
            at = (good.at // POLL_S + 1) * POLL_S - 1
            moves = [good, Move("silence", at, "silence", (0, count))]
    return Adverse(*astuple(replace(life, moves=tuple(moves))))


def _made_adverse(chance, move):
    if move.kind == "crash" and chance.hit(f"{move.name}/has no exit code", 400):
        return replace(move, kind="silence")
    if move.kind != "update":
        return move
    part, edition = move.values
    if chance.hit(f"{move.name}/fails checks", 250):
        edition = replace(edition, bug=Bug.FAILS_LATER_CHECKS)
    if chance.hit(f"{move.name}/is a variable", 200):
        part = Part.VARIABLE
    return replace(move, values=(part, edition))


def _site(kind, slots, boot=0, price=0.0):
    return Site(kind, slots, boot, is_blind=False, sells_out=False, price=price)


def _one_lab():
    return {"providers": (_site("lab", 9),), "rows": (Row("lab", None, 0),), "budget": None}


def _two_clouds(chance):
    """Return a cheap provider that is often sold out, an expensive one, and a budget."""
    spot = _site("spot", chance.pick("spot slots", (0, 0, 1, 9)), 0, SPOT_PRICE)
    demand = _site("demand", 9, chance.pick("boot", (0, 30)), DEMAND_PRICE)
    return {
        "providers": (spot, demand),
        "rows": (Row("spot", 4, 0), Row("demand", 4, 0, stay=chance.pick("stay", (120, 300)))),
        "budget": Budget(chance.pick("per hour", (1.3, 2.5, 2.5, 2.5, 9.0))),
    }


def _moves(chance, style, is_listed):
    at = chance.pick("first move", (10, 100, 100))
    kinds = (*SECOND_EVENTS, *("room", "room", "outage") * is_listed)
    yield Move("m0", at, "update", _values(chance, "m0", "update", style))
    for number in range(1, 1 + chance.pick("moves", (1, 1, 2, 3, 4))):
        name = f"m{number}"
        at += chance.pick(f"{name}/gap", GAPS)
        kind = chance.pick(f"{name}/kind", kinds)
        yield Move(name, at, kind, _values(chance, name, kind, style))


def _values(chance, name, kind, style):
    def pick(what, *options):
        return chance.pick(f"{name}/{what}", options)

    parts = (Part.COMMAND, Part.CODE) + (Part.INPUTS,) * (style is not Style.PLAIN)
    nth = chance.below(f"{name}/nth", 12)
    return {
        "update": (pick("part", *parts), Edition(name, pick("bug", *CRASHES, None, None, None))),
        "crash": (nth, pick("nodes", 1, 1, 4)),
        "scale": (pick("count", 1, 2, 3, 4),),
        "room": ("spot", pick("slots", 1, 9)),
        "outage": ("spot",),
        KILL: (pick("rounds", 0, 0, 1, 2, 3), pick("down", 0, 2, 100), True),
        **dict.fromkeys(("undo", "undrain", "start"), ()),
    }.get(kind, (nth,))
