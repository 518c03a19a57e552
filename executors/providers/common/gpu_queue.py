"""Gives the nodes of one provider their GPUs, or lets them wait.  See docs/gpus.md.

A node gets its devices before its lease, so a wait is a deferred create: it is no failure, and has
no time limit.  The members of a gang get theirs together or not at all.
"""

import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from hashlib import sha256
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.fleet import Demand
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.node.gpus import Claim, Survey
from cluster_reconciler.executors.provider import BootstrapContext, Notices, ProviderError, Wait
from cluster_reconciler.executors.providers.common.gpu_choice import (
    Wish,
    choose,
    held_by,
    shortage,
    variables,
    why_never,
    why_not,
    wish_of,
)
from cluster_reconciler.executors.providers.common.gpu_sites import Site, Surveys
from cluster_reconciler.executors.redaction.secret_references import HiddenValues
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    Disposition,
    LogicalNodeSpec,
)
from cluster_reconciler.messages.addresses import group_of

PAUSE_S, LONG_PAUSE_S, PAUSE_MAX_S, ASKS_A_SECOND = 0.5, 3.0, 60.0, 10
"""See `_pause`."""
SURVEY_S, START_S = 2.0, 15.0
"""How long a try, and a start, wait for `nvidia-smi`."""
LATE_S = 15.0
"""A node that is so late for its next try has given up."""
KEPT_S = 600.0
"""How long the devices of a node wait for its next attempt."""
LEND_S = 60.0
"""When a gang has lacked devices for so long, it lends out those that it has."""

Rooms = Sequence[tuple[Site, int | None]]
"""The machines that a node may use, the best first, each with its free slots or None."""


class GpusLost(ProviderError):
    """A node's lease has no devices any more, so the node needs another."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, Disposition.ATTEMPT_ENDING)


class _Grant(Struct):
    identity: AttemptIdentity
    site: Site
    uuids: Sequence[str]
    until: float | None = None
    """When it is given up.  None: a lease has it."""
    is_lent: bool = False


class _Waiter(Struct):
    identity: AttemptIdentity
    since: float
    until: float


class GpuQueue:
    """Safe for threads.  Methods raise ProviderError, and cost nothing without `gpu`."""

    def __init__(
        self,
        kind: str,
        scope: str,
        run_name: str,
        *,
        rooms: Callable[[AttemptIdentity, LogicalNodeSpec], Rooms],
        home: Callable[[Site, AttemptIdentity], str],
        notices: Callable[[], Notices],
    ) -> None:
        """No other provider of the user has this `scope`.  `home` gives `Claim.home`."""
        self.demand: Demand | None = None
        self.surveys = Surveys()
        self._kind, self._scope, self._run_name = kind, scope, run_name
        self._rooms, self._home, self._notices = rooms, home, notices
        self._lock, self._closed = threading.RLock(), threading.Event()
        self._grants: dict[str, _Grant] = {}
        """By `_key`, as are the next two."""
        self._leased: dict[str, AttemptIdentity] = {}
        self._waiters: dict[str, _Waiter] = {}
        self._told: set[str] = set()
        """The groups whose wait has had its line, since they last had no waiting node."""
        self._janitor: threading.Thread | None = None

    # -- before the lease -------------------------------------------------------------------------

    def prepare(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> CreateDeferred | None:
        """See `Rents.prepare_lease`."""
        if (wish := wish_of(spec)) is None:
            self._forget_kept(identity)
            return None
        what = None
        try:
            what, pause = self._reserve(identity, spec, wish)
        finally:
            self._notices().waits(identity, Wait(what) if what else None)
        return CreateDeferred(timedelta(seconds=pause)) if what else None

    def _forget_kept(self, identity: AttemptIdentity) -> None:
        """Its last attempt may have had `gpu`."""
        if self._grants:
            with self._lock:
                if (kept := self._grants.get(self._key(identity))) and kept.until is not None:
                    self._drop(self._key(identity))

    def _reserve(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, wish: Wish
    ) -> tuple[str | None, float]:
        """What the node waits for, and when it asks again."""
        if self._grant_of(identity):
            return None, 0.0
        key, rooms = self._key(identity), self._rooms(identity, spec)
        surveys = self.surveys.of((site for site, _ in rooms), SURVEY_S)
        with self._lock:
            if self._grant_of(identity):  # Another member of its gang has asked meanwhile.
                return None, 0.0
            now, earlier = monotonic(), self._waiters.get(key)
            since = earlier.since if earlier else now
            pause = _pause(now - since, len(self._waiters))
            waiter = _Waiter(identity, since, now + pause + LATE_S)
            self._waiters[key] = waiter
            self._leased.pop(key, None)
            self._tidy_later()
            return self._serve(waiter, spec, wish, rooms, surveys), pause

    def _serve(
        self,
        waiter: _Waiter,
        spec: LogicalNodeSpec,
        wish: Wish,
        rooms: Rooms,
        surveys: Mapping[str, Survey],
    ) -> str | None:
        if not rooms:
            return "a host that it may use"
        size, asking, lacking = self._party(waiter, spec)
        if never := why_never(wish, size, surveys):
            self._drop(self._key(waiter.identity))
            raise ProviderError("; ".join(never), needs_user=True)
        surveys = {name: self._with_own_grants(survey) for name, survey in surveys.items()}
        keys = [self._key(one.identity) for one in asking]
        lent = [one for one in self._grants.values() if one.is_lent and _is_of(spec, one.identity)]
        plan = _plan(wish, [*keys, *[""] * lacking], rooms, surveys, self._as_owed(lent))
        if plan is None:
            for key in keys if not lacking else ():  # Who waits must not hold what others lack.
                self._drop(key)
            if size > 1 and monotonic() > waiter.since + LEND_S:
                self._lend(spec, rooms, surveys)
            what = shortage(wish, len(keys) + lacking + len(lent), surveys)
            if spec.group_id not in self._told and any(one["devices"] for one in surveys.values()):
                self._told.add(spec.group_id)
                self._notices().progress(f"{waiter.identity.node} waits for {what}")
            return what
        if lacking and monotonic() < waiter.since + LATE_S:
            return "the other members of its gang, to get their GPUs together"
        grants = [
            _Grant(one.identity, site, uuids, one.until)
            for one, (site, uuids) in zip(asking, plan, strict=False)
        ]
        return self._take_all(grants, lent)

    def _lend(self, spec: LogicalNodeSpec, rooms: Rooms, surveys: Mapping[str, Survey]) -> None:
        """Two gangs that have each lost a member, or have grown, may lack what the other holds.

        The members keep their leases and files.  Those who ask hold the gang up until the very same
        devices are back.  The surveys also show those of members that an earlier process has made.
        """
        for key, identity in [*self._leased.items()]:
            if not (_is_of(spec, identity) and self.demand and self.demand.is_idle(identity.node)):
                continue
            for site, _ in rooms:
                if uuids := held_by(key, surveys[site.name]):
                    grant = self._grants.setdefault(key, _Grant(identity, site, uuids))
                    if grant.until is None and not grant.is_lent:
                        with suppress(ProviderError):  # The next try repeats it.
                            grant.site.lend(key, grant.uuids)
                            grant.is_lent = True
                        self.surveys.outdate(site)

    def _as_owed(self, lent: Sequence[_Grant]) -> dict[str, str]:
        return {uuid: self._key(one.identity) for one in lent for uuid in one.uuids}

    def _party(self, waiter: _Waiter, spec: LogicalNodeSpec) -> tuple[int, list[_Waiter], int]:
        """How many nodes need devices at once, which of them ask, and how many are yet to."""
        groups, lifecycle = self.demand.groups() if self.demand else (), spec.boot.lifecycle
        group = next((one for one in groups if one.group_id == spec.group_id), None)
        if group is None or lifecycle is None or not lifecycle.together:
            return 1, [waiter], 0

        def is_member(identity: AttemptIdentity) -> bool:
            return _is_of(spec, identity) and self._is_needed(identity)

        asking = [one for one in self._waiters.values() if is_member(one.identity)]
        served = {key for key, one in self._leased.items() if is_member(one)}
        return group.count, asking, max(0, group.count - len(asking) - len(served))

    def _with_own_grants(self, survey: Survey) -> Survey:
        """The survey may be older than they are."""
        holders = {
            uuid: {"key": key, "title": self._title(one.identity), "home": "", "is_there": True}
            for key, one in self._grants.items()
            for uuid in one.uuids
            if not one.is_lent
        }
        devices = [
            one | {"holder": holders.get(one["uuid"], one["holder"])} for one in survey["devices"]
        ]
        return survey | {"devices": devices}  # type: ignore[return-value]

    def _take_all(self, grants: Sequence[_Grant], lent: Sequence[_Grant]) -> str | None:
        fault = "its GPUs, for which another run has asked at the same time"
        try:
            is_complete = all(map(self._take, [*grants, *lent]))
        except ProviderError as error:
            if error.error.needs_user:
                raise
            is_complete, fault = False, f"its GPUs: {error}"
        for grant in grants:
            key = self._key(grant.identity)
            if is_complete:
                self._leased[key] = self._waiters.pop(key).identity
            else:
                self._drop(key)
        for grant in () if is_complete else lent:
            grant.is_lent = True  # So the next try takes it again, whatever has become of it.
            with suppress(ProviderError):
                grant.site.lend(self._key(grant.identity), grant.uuids)
        return None if is_complete else fault

    def site_of(self, identity: AttemptIdentity) -> Site | None:
        """Where its devices are.  None: it has none."""
        return grant.site if (grant := self._grant_of(identity)) else None

    def give_up(self, identity: AttemptIdentity) -> None:
        """It cannot have a lease where its devices are."""
        if self._grant_of(identity):
            with self._lock:
                self._drop(self._key(identity))

    # -- with the lease ---------------------------------------------------------------------------

    @contextmanager
    def creating(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Iterator[Sequence[str]]:
        """Around the making of a lease.  It gives the UUIDs, or raises Throttled."""
        if (wish := wish_of(spec)) is None:
            yield ()
            return
        what, pause = self._reserve(identity, spec, wish)
        with self._lock:
            if (grant := self._grant_of(identity)) is None:
                raise Throttled(f"it has to wait for {what or 'its GPUs'}", retry_after=pause)
            grant.until = None
        try:
            yield grant.uuids
        except BaseException:
            self.give_up(identity)
            raise
        with self._lock, suppress(ProviderError):  # Its start tries again.
            grant.site.take(self._claim(grant), grant.uuids)  # Now it has a folder to note them.

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """See `KeepsNodes`."""
        if spec is not None and lease_id is not None and spec.shape.options.get("gpu"):
            with self._lock:
                self._leased[self._key(identity)] = identity

    def note(self, identity: AttemptIdentity, site: Site, uuids: Sequence[str]) -> None:
        """The node's lease has these devices.  It returns at once."""
        if uuids and not self._grant_of(identity):
            self._grants[self._key(identity)] = _Grant(identity, site, uuids)
            self.surveys.of([site], 0)  # For the status.

    def hold(self, identity: AttemptIdentity) -> tuple[Site, Sequence[str]]:
        """Before each start: the node's devices, which nobody takes from now on.  Raises GpusLost.

        They were open to others if the node was not running when its reconciler went away.
        """
        with self._lock:
            grant = self._grant_of(identity)
            if grant is None or not self._take(grant):
                self.give_up(identity)
                raise GpusLost("its GPUs have gone to another node")
        return grant.site, grant.uuids

    def variables(self, identity: AttemptIdentity, wish: Wish | None) -> dict[str, str]:
        """`hold` its devices, and name them.  With a wish, they must still fit it."""
        site, uuids = self.hold(identity)
        survey = self.surveys.of([site], START_S)[site.name]
        if wish is not None and survey["devices"]:
            faults = {one["uuid"]: why_not(one, wish, survey) for one in survey["devices"]}
            for uuid in uuids:
                if why := faults.get(uuid, "gone"):
                    raise GpusLost(f"its device {uuid} is {why}")
        return variables(uuids, survey)

    def describe(self, identity: AttemptIdentity) -> dict[str, str]:
        """See `DescribesNodes`."""
        if (grant := self._grant_of(identity)) is None:
            return {}
        survey = self.surveys.last(grant.site)
        devices = [one for one in survey["devices"] if one["uuid"] in grant.uuids] if survey else []
        uuids = ",".join(grant.uuids)
        if len(devices) < len(grant.uuids):
            return {"gpus": uuids, "gpu_uuids": uuids}
        models = ", ".join(dict.fromkeys(one["name"] for one in devices))
        indexes = ",".join(str(one["index"]) for one in devices)
        return {"gpus": f"{indexes} ({models})", "gpu_uuids": uuids}

    def release(self, identity: AttemptIdentity) -> None:
        """Its lease is gone.  The devices wait for its next attempt, if there is one."""
        if not (self._grants or self._leased):
            return
        with self._lock:
            key, grant = self._key(identity), self._grant_of(identity)
            if self._leased.get(key) == identity:
                del self._leased[key]
            if grant is None:
                return
            with suppress(ProviderError):
                if self._is_needed(identity) and self._take(grant):
                    grant.until = monotonic() + KEPT_S
                    self._tidy_later()
                    return
            self._drop(key)

    def close(self) -> None:
        """Nodes that go on keep their devices."""
        self._closed.set()
        with self._lock:
            for key in [*self._grants]:
                self._drop(key)
        if janitor := self._janitor:
            janitor.join()

    # -- what they share --------------------------------------------------------------------------

    def _key(self, identity: AttemptIdentity) -> str:
        return sha256(ascii((self._scope, identity.run_id, identity.node)).encode()).hexdigest()

    def _title(self, identity: AttemptIdentity) -> str:
        return f"{identity.node} of run {self._run_name or identity.run_id}"

    def _claim(self, grant: _Grant) -> Claim:
        """A site with containers fills in the rest."""
        key, title = self._key(grant.identity), self._title(grant.identity)
        home = self._home(grant.site, grant.identity)
        return {"key": key, "title": title, "home": home, "engine": None}

    def _grant_of(self, identity: AttemptIdentity) -> _Grant | None:
        grant = self._grants.get(self._key(identity)) if self._grants else None
        return grant if grant and grant.identity == identity else None

    def _take(self, grant: _Grant) -> bool:
        key = self._key(grant.identity)
        if (kept := self._grants.get(key)) and kept.site.name != grant.site.name:
            self._drop(key)
        self._grants[key], grant.is_lent = grant, False  # Also if the answer is lost.
        return grant.site.take(self._claim(grant), grant.uuids)

    def _drop(self, key: str) -> None:
        if grant := self._grants.pop(key, None):
            self._leased.pop(key, None)
            grant.site.let_go(key)
            self.surveys.outdate(grant.site)

    def _is_needed(self, identity: AttemptIdentity) -> bool:
        return self.demand is not None and self.demand.needs_place(identity.node, self._kind)

    def _tidy_later(self) -> None:
        if self._janitor is None:
            self._janitor = threading.Thread(target=self._tidy, name="gpus", daemon=True)
            self._janitor.start()

    def _tidy(self) -> None:
        """A provider is not told that a node without a lease has left the shape."""
        while not self._closed.wait(PAUSE_S):
            with self._lock:
                now = monotonic()
                for key, waiter in [*self._waiters.items()]:
                    if now > waiter.until:
                        del self._waiters[key]
                        self._notices().waits(waiter.identity, None)
                self._told &= {group_of(one.identity.node) for one in self._waiters.values()}
                for key, one in [*self._grants.items()]:
                    if one.until is None:
                        continue
                    if now > one.until or (self.demand and not self._is_needed(one.identity)):
                        self._drop(key)


def with_variables(context: BootstrapContext, own: Mapping[str, str]) -> BootstrapContext:
    """They win over the group's `env`, where CUDA_VISIBLE_DEVICES only limits the choice."""
    return replace(context, env=HiddenValues({**context.env, **own}))


def _is_of(spec: LogicalNodeSpec, identity: AttemptIdentity) -> bool:
    return group_of(identity.node) == spec.group_id


def _pause(waited: float, waiters: int) -> float:
    """Until a node's next try.  In a long wait it asks less often, and so do many nodes, of which
    one still asks soon."""
    pause = max(PAUSE_S, min(waited / 30, LONG_PAUSE_S), min(waiters / ASKS_A_SECOND, PAUSE_MAX_S))
    return pause * random.SystemRandom().uniform(0.5, 1.5)  # Two runs must not keep colliding.


def _plan(
    wish: Wish,
    keys: Sequence[str],
    rooms: Rooms,
    surveys: Mapping[str, Survey],
    owed: Mapping[str, str],
) -> list[tuple[Site, list[str]]] | None:
    """A machine and devices for each of these nodes, or None.  `owed` are devices that must be free
    too, each with the key of the node that has lent it."""
    for one in (one for survey in surveys.values() for one in survey["devices"]):
        holder = one["holder"]
        if one["uuid"] in owed and (holder["key"] != owed[one["uuid"]] if holder else one["user"]):
            return None
    plan, given, placed = [], set(owed), Counter[str]()
    kept = {
        one["holder"]["key"]: name
        for name, survey in surveys.items()
        for one in survey["devices"]
        if one["holder"]
    }
    for key in keys:
        for site, slots in sorted(rooms, key=lambda room: room[0].name != kept.get(key)):
            has_room = slots is None or placed[site.name] < slots or site.name == kept.get(key)
            if has_room and (devices := choose(wish, surveys[site.name], key, given)):
                plan.append((site, [one["uuid"] for one in devices]))
                given.update(plan[-1][1])
                placed[site.name] += 1
                break
        else:
            return None
    return plan
