"""Draws from a seed some providers, one group that lists them, and what happens meanwhile."""

from datetime import datetime, timedelta
from enum import StrEnum, auto

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.cluster import DEFAULT_START
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.kills import KILL
from tests.proofs.simulation.schedule import Move

PRICE = 3.6
"""The dollars per hour of the most expensive rented machine."""
POLL_S = 40
PAID = "spot", "demand"
QUEUE = "batch"
LOCAL = "desk"
"""As a local kind does, this provider ignores `reuse`."""
GAPS = (0, 0, 3, 10, 30, 60, 100, 170, 400)
SERVICE_MOVES = (
    *("room", "vanish", "outage", "false loss", "crash", "list", KILL) * 2,
    *("scale", "remove", "command", "command", "crash", "unusable"),
)
ADVERSE_MOVES = (*SERVICE_MOVES, *("break", "repair", "outage") * 2)
POOL_MOVES = (
    *("room", "vanish", "list", KILL, KILL) * 2,
    *("outage", "scale", "command", "restart the pool", "break setup", "break command", "resume"),
)


class Flaw(StrEnum):
    """What happens to each command that starts on a broken provider."""

    CRASHES = auto()
    LOSES_MACHINE = auto()
    NEVER_JOINS = auto()
    """Unless the host program judges membership, the command crashes instead."""


class Site(Struct, frozen=True):
    kind: str
    slots: int
    boot: int
    """The seconds from the order of a machine to its address."""
    is_blind: bool
    sells_out: bool
    """Whether a create fails when there is no room.  Otherwise it is put off."""
    price: float


class Row(Struct, frozen=True):
    """An entry of the list.  Its times are in seconds."""

    kind: str
    parallel: int | None
    wait: int
    stay: int | None = None
    failover: bool = False


class Lasting(Struct, frozen=True):
    seed: int
    providers: tuple[Site, ...]
    rows: tuple[Row, ...]
    count: int
    keys: dict
    """The other keys of the group."""
    budget: msg.Budget | None
    moves: tuple[Move, ...]
    lost_replies: int
    """How many of a thousand creates lose their reply."""
    start: datetime = DEFAULT_START
    halfway: dict[str, int] = {}

    @property
    def retry(self):
        return msg.RetryPolicy(
            initial_delay=timedelta(seconds=8),
            endpoint_probe_interval=timedelta(seconds=POLL_S),
            endpoint_timeout=timedelta(seconds=150),
            seed=self.seed,
        )


class Service(Lasting, frozen=True):
    host_judges: bool = False


class Reusing(Lasting, frozen=True):
    bad_setups: frozenset[str] = frozenset()
    """The providers at which `setup` fails from the start."""
    bad_commands: frozenset[str] = frozenset()


def draw_service(seed):
    chance = Chance(f"service {seed}")
    keys = {
        "restart_on": chance.pick("restart on", ("same-machine", "new-machine")),
        "max_unavailable": chance.pick("max unavailable", (None, 1, 1, 2)),
        "repair_share": chance.pick("repair share", (0.25, 0.25, 0.5, 1.0)),
    }
    if chance.hit("is adverse", 500):
        fields = _AdverseDraw(chance).fields(ADVERSE_MOVES, totals=(*[None] * 7, 3.0))
    else:
        draw = _Draw(chance, ("lab", QUEUE, *PAID), is_service=True)
        fields = draw.fields(SERVICE_MOVES, totals=(None, None, None, 1.0, 3.0))
    if chance.hit("unusable", 60):
        first = (Move(f"u{kind}", 0, "unusable", (kind,)) for kind in PAID)
        fields["moves"] = (*first, *fields["moves"])
    return Service(seed, keys=keys, host_judges=chance.hit("host judges", 300), **fields)


def draw_reusing(seed):
    chance = Chance(f"reuse {seed}")
    keys = {
        "retries": chance.pick("retries", (1, 1, 2)),
        "parallel": chance.pick("parallel", (None, None, 2, 3)),
        "idle_timeout": chance.pick("idle", (None, None, timedelta(seconds=90))),
    }
    draw = _Draw(chance, ("lab", LOCAL, QUEUE, *PAID), is_service=False)
    fields = draw.fields(POOL_MOVES, totals=(0.2, 0.5, 99.0, 99.0, 99.0))
    first, *later = (row.kind for row in fields["rows"])
    flaws = ((first,), ()), ((first, *later), ()), (later, (first,)), ((), (first,))
    setups, commands = chance.pick("flaws", (*flaws, *[((), ())] * 14))
    broken = {"bad_setups": frozenset(setups), "bad_commands": frozenset(commands)}
    return Reusing(seed, keys=keys, **broken, **fields)


class _Draw:
    hourly_budgets = 2 * PRICE, 9 * PRICE, 9 * PRICE

    def __init__(self, chance, kinds, *, is_service):
        self._chance = chance
        self._is_service = is_service
        first, *others = kinds
        others.sort(key=lambda kind: chance.number(f"{kind}/is there"))
        self._kinds = sorted((first, *others[: chance.pick("sites", (1, 2, 2))]), key=kinds.index)

    def fields(self, moves, totals):
        chance = self._chance
        total = chance.pick("total", totals)
        per_hour = chance.pick("per hour", self.hourly_budgets)
        return {
            "providers": tuple(map(self._site, self._kinds)),
            "rows": self._rows("first", self._kinds),
            "count": self._count("count"),
            "budget": msg.Budget(per_hour, total) if {*PAID} & {*self._kinds} else None,
            "moves": tuple(self._moves(moves)),
            "lost_replies": chance.pick("lost replies", (0, 0, 0, 150)),
        }

    def _count(self, name):
        return self._chance.pick(name, (1, 2, 3, 3, 4) if self._is_service else (1, 2, 2, 3, 4))

    def _site(self, kind):
        chance = self._chance
        slots = chance.pick(f"{kind}/slots", (0, 1, 4, 4, 4) if kind in PAID else (0, 1, 1, 2, 4))
        boot = chance.pick(f"{kind}/boot", (0, 30, 70)) if kind in PAID else 0
        is_blind = chance.hit(f"{kind}/blind", 250)
        sells_out = chance.hit(f"{kind}/sells out", 250)
        return Site(kind, slots, boot, is_blind, sells_out, PRICE if kind in PAID else 0.0)

    def _rows(self, key, kinds):
        chance = self._chance
        if chance.hit(f"{key}/shuffled", 300):
            kinds = sorted(kinds, key=lambda kind: chance.number(f"{key}/{kind}/place"))
        first, *others = (self._row(f"{key}/{kind}", kind) for kind in kinds)
        return replace(first, wait=0, stay=None), *others

    def _row(self, key, kind):
        def pick(what, *options):
            return self._chance.pick(f"{key}/{what}", options)

        may_lack_limit = kind == ("lab" if self._is_service else LOCAL)
        parallel = pick("parallel", None, None, 1, 2) if may_lack_limit else pick("most", 1, 2, 3)
        wait = pick("wait", 0, 60, 200) if kind in PAID else pick("wait", 0, 0, 0, 60)
        if self._is_service:
            return Row(kind, parallel, wait, stay=pick("stay", None, 300, 300, 500))
        return Row(kind, parallel, wait, failover=pick("failover", False, False, True))

    def _moves(self, kinds):
        chance = self._chance
        at = chance.pick("first move", (0, 100, 250) if self._is_service else (0, 0, 20))
        for number in range(chance.pick("moves", (0, 1, 2, 3, 4, 5, 6))):
            name = f"m{number}"
            at += chance.pick(f"{name}/gap", GAPS if self._is_service else GAPS[:-2])
            kind = chance.pick(f"{name}/kind", kinds)
            yield Move(name, at, kind, self._values(name, kind))

    def _values(self, name, kind):
        chance = self._chance

        def pick(what, *options):
            return chance.pick(f"{name}/{what}", options)

        site = pick("site", *self._kinds)
        listed = [one for one in self._kinds if one == site or chance.hit(f"{name}/{one}", 700)]
        nth = chance.below(f"{name}/nth", 60)
        return {
            "room": (site, pick("room", 0, 1, 4, 4)),
            "break": (site, pick("flaw", *Flaw)),
            "vanish": (nth,),
            "remove": (nth,),
            "false loss": (nth, pick("nodes", 1, 4, 4)),
            "crash": (nth, pick("nodes", 1, 4), pick("times", 1, 1, 4)),
            "list": (self._rows(name, listed),),
            "scale": (self._count(f"{name}/count"),),
            "command": (f"run {name}",),
            "restart the pool": (),
            KILL: (pick("rounds", 0, 1, 2, 3, 5), pick("down", 0, 2, 100), pick("file", 1, 1, 0)),
        }.get(kind, (site,))


class _AdverseDraw(_Draw):
    """Draws a service with unequal prices, tight budgets, broken providers and `failover`."""

    def __init__(self, chance):
        kinds = chance.pick("kinds", (PAID, ("lab", *PAID), ("lab", QUEUE, *PAID)))
        super().__init__(chance, kinds, is_service=True)
        self._begins_broken = chance.hit("begins broken", 500)
        ample = [9 * PRICE] * (9 if self._begins_broken else 1)
        self.hourly_budgets = PRICE, 1.5 * PRICE, 2 * PRICE, *ample

    def _count(self, name):
        return self._chance.pick(name, (1, 2, 3, 4, 4, 4))

    def _site(self, kind):
        site = super()._site(kind)
        if kind == "spot":
            return replace(site, price=self._chance.pick("spot price", (PRICE / 4, PRICE / 2)))
        return site

    def _row(self, key, kind):
        row = replace(super()._row(key, kind), failover=self._chance.hit(f"{key}/failover", 600))
        return replace(row, parallel=4) if self._chance.hit(f"{key}/takes all", 700) else row

    def _moves(self, kinds):
        if "spot" in self._kinds and self._chance.hit("begins sold out", 600):
            yield Move("sold-out", 0, "outage", ("spot",))
        if self._begins_broken:
            flaw = self._chance.pick("first flaw", (*Flaw,))
            yield Move("broken", 0, "break", (self._kinds[0], flaw))
        yield from super()._moves(kinds)
