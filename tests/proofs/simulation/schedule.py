"""Draws a life from its seed: the settings of a world, and what happens in it."""

from datetime import UTC, datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.system.clock import END_OF_TIME
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from cluster_reconciler.messages import (
    BootSpec,
    ClusterShape,
    ProviderLimits,
    ReadyCheck,
    RunNodeGroupSpec,
)
from tests.proofs.simulation.addresses import with_references
from tests.proofs.simulation.changes import with_changes
from tests.proofs.simulation.faults import MISREAD, Chance
from tests.proofs.simulation.offers import INVALID, INVALID_RETRIES, NONSENSE, RUN

GAPS = (0.0, 0.0, 0.0, 0.4, 1.0, 1.0, 3.0, 3.0, 10.0, 10.0, 31.0, 61.0, 130.0, 700.0)
"""Seconds between two moves."""
LENGTHS = (5, 8, 8, 12, 24)
"""The most moves of a life: most lives are short and cheap."""
LONGEST_ABSENCE = 90.0
"""Seconds until a node that was said to be lost comes back."""
STEPS_MAX = 12
WORDS = (
    "join", "join", "closed", "failed", "stage back", "stage on", "output", "output back",
    "stream error", "cancelled", "converged", "start failed", "lost", "other session",
)  # fmt: skip
"""What a session may say at any time."""
KINDS = (
    *("reshape",) * 3, "and back", "invalid", *("die",) * 2, "half die", "remove", *("misread",) * 2,
    "false loss",
    *("news",) * 2, "nonsense", "end", "sleep", "put off", "kill", "poke", "mood", "retry",
    "bad retry",
)  # fmt: skip


class Provider(Struct, frozen=True):
    """One provider's settings, in seconds."""

    kind: str
    settle_time: float
    lag: float
    """The part of the settle time for which a new machine is missing from reads."""
    endpoint_delay: float
    idempotent: bool
    capacity: int | None


class Move(Struct, frozen=True):
    """Something that happens to a world: `acts` has a function of each kind."""

    name: str
    at: float
    kind: str
    values: tuple = ()


class Life(Struct, frozen=True):
    seed: int
    start: datetime
    first_attempt: int
    retry: RetryPolicy
    providers: tuple[Provider, ...]
    shape: ClusterShape
    safety_tick: float
    lease_check: float
    grace: float
    """The swarm says that a member is lost after so many seconds of silence."""
    in_swarm: bool
    """Whether the swarm can say who is alive. If not, only the provider can."""
    slow_calls: bool
    takes_turns: bool
    """Driver and executors take turns by the message; else each runs until it has nothing to do."""
    halfway: dict[str, int]
    """After these moves only so many messages are handled before the next move."""
    rates: dict[str, int]
    """How often something goes wrong, in thousandths."""
    moves: tuple[Move, ...]


def draw(seed, nodes=None):
    """The life of this seed. `nodes`: so many from the beginning; None: few."""
    chance = Chance(seed)
    count = chance.pick("providers", (1, 1, 2))
    providers = tuple(draw_provider(chance, number) for number in range(count))
    count = 1 + chance.below("moves", chance.pick("length", LENGTHS))
    at, moves, halfway = 0.0, [], {}
    for number in range(1, count + 1):
        name = f"m{number}"
        if f"m{number - 1}" not in halfway:
            at = round(at + chance.pick(f"{name}/gap", GAPS), 3)
        if chance.hit(f"{name}/halfway", 300):
            halfway[name] = chance.below(f"{name}/steps", STEPS_MAX)
        moves.append(_move(chance, name, at, len(providers), nodes))
    if chance.hit("drain", 120):
        place = max(1, count - chance.below("after the drain", 3))
        moves.insert(place, Move("drain", moves[place - 1].at, "drain"))
    start, first_attempt = datetime(2026, 1, 1, tzinfo=UTC), 1 + chance.below("first", 3)
    if chance.hit("end of time", 12):
        start = END_OF_TIME - timedelta(seconds=1 + chance.below("end", 4000))
    if chance.hit("few ids", 30):
        first_attempt = ATTEMPT_ID_MAX - chance.below("ids left", 12)
    rates = {
        name: chance.pick(f"rate/{name}", (0, 0, 30, 100, 250, 500))
        for name in ("calls", "fates", "replies", "news", "submissions", "listings")
    }
    life = Life(
        seed=seed,
        start=start,
        first_attempt=first_attempt,
        retry=draw_retry(chance, "retry"),
        providers=providers,
        shape=_shape(chance, "shape", len(providers), nodes),
        safety_tick=chance.pick("tick", (600.0, 3600.0, 3600.0, 3600.0)),
        lease_check=chance.pick("check", (300.0, 1800.0, 3600.0, 3600.0)),
        grace=chance.pick("grace", (0.0, 1.0, 20.0)),
        in_swarm=not chance.hit("no swarm", 400),
        slow_calls=chance.hit("slow", 250),
        takes_turns=chance.hit("turns", 500),
        halfway=halfway,
        rates=rates | {"submissions": rates["submissions"] // 4},
        moves=tuple(moves),
    )
    # Where places or ids lack for ever, `liveness` could not say which nodes must become ready.
    lacks = chance.hit("few ids", 30) or any(each.capacity is not None for each in providers)
    if chance.hit("changes", 400) and not lacks:
        life = with_changes(life, chance)
    return with_references(life, chance) if chance.hit("references", 300) and not lacks else life


def draw_provider(chance, number):
    key = f"provider/{number}"
    full = chance.hit(f"{key}/full", 60)
    return Provider(
        kind=f"p{number}",
        settle_time=chance.pick(f"{key}/settle", (0.0, 0.0, 5.0, 30.0)),
        lag=chance.pick(f"{key}/lag", (0.0, 0.5, 0.9)),
        endpoint_delay=chance.pick(f"{key}/endpoint", (0.0, 0.0, 3.0)),
        idempotent=chance.hit(f"{key}/idempotent", 300),
        capacity=chance.below(f"{key}/places", 3) if full else None,
    )


def draw_retry(chance, key):
    def seconds(name, *options):
        return timedelta(seconds=chance.pick(f"{key}/{name}", options))

    return RetryPolicy(
        initial_delay=seconds("initial", 0.2, 1, 1, 5),
        max_delay=seconds("max", 20, 60, 60, 600),
        jitter=chance.pick(f"{key}/jitter", (0.0, 0.5, 1.0)),
        operation_timeout=seconds("operation", 2, 30, 120, 120),
        endpoint_probe_interval=seconds("probe", 2, 5, 20),
        endpoint_timeout=seconds("endpoint", 30, 600),
        join_timeout=seconds("join", 30, 600),
        cancel_timeout=seconds("cancel", 0, 10, 60),
        stable_after=seconds("stable", 0, 60, 600),
        least_delay=seconds("least", 0.01, 0.01, 1, 8),
        seed=chance.below(f"{key}/seed", 1000),
    )


OWN_TIME = timedelta(seconds=5)
OWN_TIMES = {
    "ready": ReadyCheck(port=8000, timeout=OWN_TIME),
    "verify_commands": ("check",),
    "verify_time": OWN_TIME,
    "stop_time": OWN_TIME,
}
"""They add at most twice `OWN_TIME` to a deadline."""


def _shape(chance, key, providers, nodes):
    groups, left = [], nodes
    for name in "abc"[: chance.pick(f"{key}/groups", (1, 2, 3))]:
        count = chance.pick(f"{key}/{name}/count", (0, 1, 1, 2, 3))
        if left is not None:
            count = left // 2 + 1 if left > 1 else left
            left -= count
        boot = BootSpec(start_swactor_command=f"serve v{chance.below(f'{key}/{name}/version', 3)}")
        if chance.below(f"{key}/{name}/version", 3) == 2:
            boot = replace(boot, **OWN_TIMES)
        provider = f"p{chance.below(f'{key}/{name}/provider', providers)}"
        groups.append(RunNodeGroupSpec(RUN, name, "worker", count, provider, boot=boot))
    if left:
        groups[0] = replace(groups[0], count=groups[0].count + left)
    in_flight = chance.pick(f"{key}/limit", (None, None, 1, 2))
    limited = range(providers) if in_flight else ()
    limits = {f"p{number}": ProviderLimits(in_flight) for number in limited}
    return ClusterShape(RUN, 1, tuple(groups), limits)


def _move(chance, name, at, providers, nodes):
    def pick(what, *options):
        return chance.pick(f"{name}/{what}", options)

    def below(what, end):
        return chance.below(f"{name}/{what}", end)

    kind, nth = chance.pick(f"{name}/kind", KINDS), below("nth", 20)
    if kind in ("reshape", "and back"):
        shape = _shape(chance, f"{name}/shape", providers, nodes)
        by = 1 + below("by", 3) if kind == "reshape" else pick("between", None, 0.0, 0.3, 20.0)
        return Move(name, at, kind, (shape, by))
    if kind == "retry":
        return Move(name, at, kind, (draw_retry(chance, f"{name}/retry"),))
    values = {
        "invalid": (pick("word", *INVALID),),
        "die": (nth, pick("noticed", 0.0, 0.0, 30.0, None)),
        "half die": (pick("noticed", 0.0, 30.0, None),),
        "remove": (nth,),
        "misread": (
            below("provider", providers),
            pick("listings", *MISREAD),
            pick("times", 1, 2, 2, 3, 5),
            pick("every", 0.0, 1.0, 60.0),
            pick("denied", 0.0, 0.0, 0.0, 10.0, 300.0),
        ),
        "false loss": (nth, pick("back", 0.0, 1.0, LONGEST_ABSENCE)),
        "news": (nth, below("ago", 3), pick("word", *WORDS)),
        "nonsense": (nth, pick("word", *NONSENSE)),
        "end": (nth, pick("how", None, "exit code 1")),
        "sleep": (pick("for", 0.0, 5.0, 70.0, 700.0, 20_000.0),),
        "put off": (pick("for", 0.0, 1.0, 60.0, 130.0, 1200.0), below("steps", 4)),
        "kill": (nth,),
        "poke": (pick("word", "trigger", "triggers", "deadline", "lose wake"),),
        "mood": (
            below("provider", providers),
            pick("lag", 0.0, 0.5, 0.9),
            pick("endpoint", 0.0, 0.0, 3.0, 90.0),
            pick("capacity", None, None, 0, 1, 2),
            pick("throttle", None, None, 1, 2),
        ),
        "bad retry": (pick("word", *INVALID_RETRIES),),
    }
    return Move(name, at, kind, values[kind])
