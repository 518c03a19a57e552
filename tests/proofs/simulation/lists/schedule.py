"""Draws from a seed some providers, jobs that list them, and what happens meanwhile."""

from datetime import timedelta
from enum import StrEnum, auto

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.words import T0
from cluster_reconciler.messages.group import ListedProvider
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.jobs.schedule import RATES, Scenario
from tests.proofs.simulation.kills import KILL
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.schedule import Move, Provider

CHECKPOINT = "ckpt"
POLL = timedelta(seconds=20)
"""How often a waiting task asks again.  Real providers ask more often, which costs messages."""
PRICE = 3.6
"""The dollars per hour of each rented machine, which is a tenth of a cent per second."""
GAPS = (0.0, 0.4, 3.0, 3.0, 10.0, 10.0, 20.0, 31.0, 60.0)
KINDS = ("room", "room", "switch off", "reshape", "reshape", "new code", KILL, KILL, KILL)


class Role(StrEnum):
    FREE = auto()
    QUEUE = auto()
    PAID = auto()


class Flaw(StrEnum):
    CREATES_FAIL = "creates fail"
    CREATES_HANG = "creates hang"
    CREATES_UNKNOWN = "creates have an unknown outcome"
    JOBS_FAIL = "every job fails"
    OMITS_OUTPUTS = "every job omits its required outputs"
    OFF = "is off from the start"


class Refusal(StrEnum):
    """Says how a provider without a queue answers when it has no room."""

    SAYS_FULL = auto()
    FAILS = auto()
    PUTS_OFF = auto()


class Sight(StrEnum):
    """Says what a provider answers to a look at its room."""

    TRUE = "shows its room"
    BLIND = "cannot show its room"
    BOASTS = "lists offers that cannot be rented"


class Theme(StrEnum):
    """Says what a seed makes likely, because it would be rare by chance alone."""

    ANY = auto()
    QUEUES = auto()
    """The first provider is a busy scheduler, and the others are often full too."""
    FAILURES = auto()
    """Many tasks that have `retries` fail on the first provider."""


class Site(Provider, frozen=True):
    role: Role = Role.FREE
    flaw: Flaw | None = None
    refusal: Refusal = Refusal.SAYS_FULL
    sight: Sight = Sight.TRUE
    is_small: bool = False
    """Whether the large tasks fail on it."""


class Listed(Scenario, frozen=True):
    """Some of its jobs list several providers."""

    large: frozenset[str] = frozenset()
    """The tasks that fail on small providers."""
    typos: frozenset[str] = frozenset()
    """The jobs whose command fails everywhere."""


COUNTS = {Theme.ANY: (1, 1, 2, 3, 4, 7), Theme.QUEUES: (1, 1, 2, 3), Theme.FAILURES: (1, 4, 5, 5)}
"""The sizes of a job that is the only one with a list."""
HOME = Site("home", 0.0, 0.0, 0.0, idempotent=False, capacity=2)
"""The provider of the steps before and after, which no job lists."""


def draw_listed(seed):
    chance = Chance(seed)
    theme = chance.pick("theme", (Theme.ANY, Theme.ANY, *Theme))
    sites = [_site(chance, number) for number in range(chance.pick("sites", (2, 2, 3, 3, 4)))]
    sites = _with_theme(chance, theme, sites)
    shape = _shape(chance, theme, sites)
    rates = dict.fromkeys(RATES, 0)
    rates["calls"] = chance.pick("rate/calls", (0, 0, 0, 100))
    rates["fates"] = chance.pick("rate/fates", (0, 150, 400))
    listed = [group for group in shape.groups if group.providers]
    tasks = (f"{group.group_id}-{index}" for group in listed for index in range(group.count))
    share = chance.pick("large", (600, 1000) if theme is Theme.FAILURES else (0, 0, 300, 600))
    typos = 200 if theme is Theme.FAILURES else 50
    return Listed(
        seed=seed,
        start=T0,
        first_attempt=1,
        retry=msg.RetryPolicy(
            initial_delay=timedelta(seconds=8), endpoint_probe_interval=POLL, seed=seed
        ),
        providers=(*sites, HOME),
        shape=shape,
        safety_tick=3600.0,
        lease_check=300.0,
        grace=0.0,
        in_swarm=False,
        slow_calls=any(site.flaw is Flaw.CREATES_HANG for site in sites),
        takes_turns=chance.hit("turns", 300),
        halfway={},
        rates=rates,
        moves=tuple(_moves(chance, shape, sites)),
        traced=seed % 10 == 0,
        large=frozenset(task for task in tasks if chance.hit(f"{task}/large", share)),
        typos=frozenset(g.group_id for g in listed if chance.hit(f"{g.group_id}/typo", typos)),
    )


def _site(chance, number):
    def pick(what, *options):
        return chance.pick(f"site {number}/{what}", options)

    role = pick("role", Role.FREE, Role.FREE, *Role, *(Role.PAID,) * 2 * number)
    sight = Sight.BLIND if role is Role.QUEUE else pick("sight", Sight.TRUE, Sight.TRUE, *Sight)
    is_broken = chance.hit(f"site {number}/broken", 220)
    return Site(
        kind=f"{role}{number}",
        settle_time=pick("settle", 0.0, 10.0),
        lag=0.0,
        endpoint_delay=pick("boot", 0.0, 5.0, 70.0) if role is Role.PAID else 0.0,
        idempotent=False,
        capacity=pick("room", 0, 1, 1, 2, 3),
        role=role,
        flaw=pick("flaw", *Flaw, Flaw.JOBS_FAIL) if is_broken else None,
        refusal=pick("refusal", Refusal.SAYS_FULL, *Refusal),
        sight=sight,
        is_small=chance.hit(f"site {number}/small", 200 if number else 600),
    )


def _with_theme(chance, theme, sites):
    first, *others = sites
    if theme is Theme.FAILURES:
        with_room = (replace(site, capacity=site.capacity or 1) for site in others)
        return [replace(first, is_small=True, capacity=5), *with_room]
    if theme is Theme.ANY:
        return sites
    themed = [_as_scheduler(replace(first, capacity=0, flaw=None), 0)]
    for number, site in enumerate(others, 1):
        capacity = chance.pick(f"site {number}/busy", (0, 0, site.capacity))
        themed.append(replace(site, capacity=capacity))
        if chance.hit(f"site {number}/scheduler", 250):
            themed[-1] = _as_scheduler(themed[-1], number)
    return themed


def _as_scheduler(site, number):
    kind = f"{Role.QUEUE}{number}"
    return replace(site, kind=kind, role=Role.QUEUE, sight=Sight.BLIND, endpoint_delay=0.0)


def _shape(chance, theme, sites):
    groups = []
    if chance.hit("before", 150):
        groups.append(_job(chance, "before", 1))
    after = tuple(group.group_id for group in groups)
    names = chance.pick("listed", ("a", "a", "a", "ab"))
    for name in names:
        counts = COUNTS[theme] if names == "a" else (1, 2, 3)
        job = _job(chance, name, chance.pick(f"{name}/count", counts), theme)
        parallel = chance.pick(f"{name}/parallel", (None, None, None, 1, 2, 3))
        group = replace(job, after=after, parallel=parallel)
        order = sites if name == "a" else _shuffled(chance, name, sites)
        groups.append(listing(group, [_entry(chance, name, group, site) for site in order]))
    if chance.hit("last", 200):
        paid = [site for site in sites if site.role is Role.PAID and not site.flaw]
        provider = chance.pick("last/provider", (HOME, HOME, *paid)).kind
        groups.append(replace(_job(chance, "last", 1), after=("a",), provider=provider))
    budget = None
    if any(site.role is Role.PAID for site in sites):
        per_hour = chance.pick("per hour", (None, None, None, PRICE, 2 * PRICE))
        budget = msg.Budget(per_hour, chance.pick("total", (0.03, 0.1, 0.2, 100.0, 100.0)))
    code = {group.group_id: "first code" for group in groups}
    return msg.ClusterShape(RUN, 1, tuple(groups), budget=budget, code=code)


def _job(chance, name, count, theme=Theme.ANY):
    retries = (1,) if theme is Theme.FAILURES else (0, 1, 1, 2)
    checkpoints = (CHECKPOINT,) if chance.hit(f"{name}/checkpoints", 600) else ()
    lifecycle = msg.Lifecycle(
        restart="on-failure",
        restart_on=chance.pick(f"{name}/restart on", ("same-machine", "new-machine")),
        retries=chance.pick(f"{name}/retries", retries),
        outputs=("model.pt", *checkpoints),
        outputs_to="/results",
        checkpoints=checkpoints,
        require_outputs=chance.hit(f"{name}/require outputs", 500),
    )
    boot = msg.BootSpec(start_swactor_command="run", lifecycle=lifecycle)
    return msg.RunNodeGroupSpec(RUN, name, "worker", count, HOME.kind, boot=boot)


def _entry(chance, key, group, site):
    """Return an entry whose settings depend only on its provider, so that edits keep them."""
    limits = (None, None, None, 1, 2) if site.role is Role.FREE else (1, 2, 3)
    waits = (0, 45, 45, 150) if site.role is Role.PAID else (0, 0, 0, 45)
    setup = "install" if chance.hit(f"{site.kind}/setup", 150) else ""
    lifecycle = replace(group.boot.lifecycle, setup=setup)
    return ListedProvider(
        site.kind,
        msg.DesiredNodeShape(image=site.kind),
        replace(group.boot, env={"SITE": site.kind}, lifecycle=lifecycle),
        parallel=chance.pick(f"{key}/{site.kind}/parallel", limits),
        wait=timedelta(seconds=chance.pick(f"{key}/{site.kind}/wait", waits)),
        failover=chance.hit(f"{key}/{site.kind}/failover", 450),
    )


def listing(group, entries):
    """Return the group with this list, whose first entry does not wait."""
    first = replace(entries[0], wait=timedelta(0))
    group = replace(group, provider=first.provider, shape=first.shape, boot=first.boot)
    return replace(group, providers=(first, *entries[1:]))


def _shuffled(chance, key, sites):
    return sorted(sites, key=lambda site: chance.number(f"{key}/{site.kind}/place"))


def _edited(chance, key, shape, sites):
    """Return the shape with another list for one job.  At least one provider stays in it."""
    old = chance.pick(f"{key}/group", [g for g in shape.groups if g.group_id in ("a", "b")])
    stays = chance.pick(f"{key}/stays", old.provider_names)
    entries = [
        _entry(chance, key, old, site)
        for site in _shuffled(chance, key, sites)
        if site.kind == stays or chance.hit(f"{key}/{site.kind}/listed", 650)
    ]
    new = listing(old, entries)
    is_bare = entries[0].parallel is None and not entries[0].failover
    if len(entries) == 1 and is_bare and shape.budget is None:
        new = replace(new, providers=())  # The loader reads one bare name as no list.
    groups = (new if group is old else group for group in shape.groups)
    return replace(shape, groups=tuple(groups), code={})


def _moves(chance, shape, sites):
    at = 0.0
    for number in range(chance.pick("moves", (0, 1, 2, 3, 4, 6))):
        name = f"m{number}"
        at += chance.pick(f"{name}/gap", GAPS)
        kind = chance.pick(f"{name}/kind", KINDS)
        edited = None
        if kind == "reshape" or (kind == KILL and chance.hit(f"{name}/edited", 200)):
            edited = shape = _edited(chance, name, shape, sites)
        yield Move(name, at, kind, _values(chance, name, kind, sites, edited))


def _values(chance, name, kind, sites, edited):
    def pick(what, *options):
        return chance.pick(f"{name}/{what}", options)

    site = pick("site", *sites).kind
    return {
        "room": (site, pick("room", 0, 0, 1, 3)),
        "switch off": (site, pick("for", 20.0, 200.0)),
        "reshape": (edited, 1),
        "new code": (f"code of {name}",),
        KILL: (chance.below(f"{name}/steps", 30), pick("down", 0.0, 2.0, 2.0, 100.0), edited),
    }[kind]
