"""Runs the versions of a service on simulated machines, and plays the user and the accidents."""

from datetime import timedelta
from functools import partial

from msgspec.structs import astuple, replace

from cluster_reconciler.messages import NEXT_GENERATION, CheckObserved, OrderNodes
from cluster_reconciler.messages.service_version import ServiceVersion
from cluster_reconciler.messages.spec_changes import COPY
from tests.kits.decider.listed_services import entry, workers
from tests.kits.decider.lives_kit import service
from tests.proofs.simulation.kills import KILL
from tests.proofs.simulation.lasting.world import LastingWorld
from tests.proofs.simulation.schedule import Move
from tests.proofs.simulation.updates.laws import Process, UpdateLaws, Version
from tests.proofs.simulation.updates.schedule import (
    DEMAND_PRICE,
    SPOT_PRICE,
    START_S,
    Adverse,
    Bug,
    Edition,
    Part,
    Style,
)

NOTICE_S = 300
"""Enough for a replica to fail three times, also if it waits for `join_timeout` each time."""
WATCH_S = 70
READY_TIMEOUT_S = 60
"""How long a failing check at the end of a trial is repeated."""
FINISH_S = 2400
"""Enough for a `stay`, and for each node to move back and to be updated."""
FIRST = Edition("first")
ENV = {"MODE": "plain-env:MODE"}


class UpdateWorld(LastingWorld):
    laws_type = UpdateLaws

    def __init__(self, life, keep=None, *, plans_alone=False):
        self.life = life
        self.latest = Version(Edition("run", life.first_bug), FIRST, FIRST, FIRST)
        """What is in the user's shape file, folder, input file and environment."""
        self._editions = {one.name: one for one in (self.latest.command, FIRST)}
        self._undos = []
        self._copied_inputs = {}
        self.code = {"g": FIRST.name}
        self.versions = self._latest_versions()
        super().__init__(life, keep, plans_alone=plans_alone)
        for provider in self.providers:
            provider.auto_join = False

    def group(self, count):
        life = self.life
        keys = {"command": self.command, "inputs": {"model": "/model"}, "env": ENV}
        if life.style is not Style.PLAIN:
            keys["restart_on"] = life.style.value
        if life.is_listed:
            new = workers(count, *(entry(*astuple(row)) for row in self.rows), **keys)
        else:
            new = replace(service(count=count, **keys), provider="lab")
        if life.style is Style.PLAIN:
            copies = replace(new.shape, options={COPY: "/code"})
            new = replace(new, shape=copies, boot=replace(new.boot, lifecycle=None))
        if not hasattr(self, "cluster"):
            return replace(new, **life.keys)
        [old] = self.cluster.desired.groups  # It knows the nodes that were removed.
        return replace(old, providers=new.providers, boot=new.boot)

    # -- what the machines do ---------------------------------------------------------------------

    def began(self, provider, life):
        self._run(provider, life.identity, life.session, self._editions[life.session.life.code])

    def connected(self, provider, identity, session):
        process = self.laws.processes.get(identity.node)
        if process is None or process.identity != identity:
            if session.life is None:  # A plain service gets its group's snapshot.
                self._run(provider, identity, session, self._editions[self.wanted.shape.code["g"]])
        elif process.is_ready:
            self._report_check(process)
            provider.join(identity)
        elif process.has_crashed and session.life is None:
            provider.end_session(identity, "exited with code 1")

    def _run(self, provider, identity, session, code):
        if session.life and session.life.renewed and identity in self._copied_inputs:
            self.laws.seen["inputs: are renewed on the same machine"] += 1
            del self._copied_inputs[identity]
        inputs = self._copied_inputs.setdefault(identity, self.latest.inputs)
        command = self._editions[session.boot.start_swactor_command]
        version = Version(command, code, inputs, self._editions[session.plain_values["MODE"]])
        process = Process(identity, provider, version)
        if isinstance(self.life, Adverse):
            process.trial_time = session.trial_time
        self.laws.began(process)
        if version.bug is not Bug.NEVER_READY:
            self.after(START_S, partial(self._become_ready, process))
        if version.bug and version.bug.value:
            self.after(version.bug.value, partial(self._crash, process))

    def _become_ready(self, process):
        if process.runs:
            process.ready_at = self.laws.now
            self._report_check(process)
            process.provider.join(process.identity)
            if process.trial_time:
                self.after(process.trial_time.total_seconds(), partial(self._check, process))

    def _check(self, process):
        """Run the check that ends a trial, as a keeper does."""
        if not process.runs:
            return
        if process.version.bug is Bug.FAILS_LATER_CHECKS:
            self.laws.seen["trial: fails by its check"] += 1
            process.fails_since = self.laws.now
            # The answer takes a moment, so the trial's time is over before the failure is known.
            self.after(1, partial(self._report_check, process))
            self.after(READY_TIMEOUT_S, partial(self._crash, process))
        else:
            process.trial_time = None
            self._report_check(process)

    def _report_check(self, process):
        session = process.provider.world.session(process.identity)
        if session and process.runs and isinstance(self.life, Adverse):
            since = process.fails_since
            fault, ago = (None, 0) if since is None else ("status 500", self.laws.now - since)
            report = CheckObserved(
                session.session_id, fault, timedelta(seconds=ago), due_after=process.trial_time
            )
            session.context.report(report)

    def _crash(self, process):
        if not process.runs:
            return
        self.laws.crashed(process)
        provider, identity = process.provider, process.identity
        if self.life.style is not Style.PLAIN:
            provider.exit(identity, 1)
        elif not provider.end_session(identity, "exited with code 1"):
            provider.lose(identity, "exited with code 1")

    @property
    def may_lack_machines(self):
        is_short = self.life.providers[0].slots < 9 or self.life.moves[0].kind == "room"
        return self.life.is_listed or is_short

    def report_lost(self, identity):
        self.lose(identity.node)

    # -- moves ------------------------------------------------------------------------------------

    def do_update(self, part, edition):
        self._undos.append((part, getattr(self.latest, part)))
        self._send(part, edition, ("g",))

    def do_undo(self):
        """Restore what the last update has changed, and name only the replicas that have it."""
        if self._undos:
            part, edition = self._undos.pop()
            self._send(part, edition, self._replicas_without(part, edition))

    def _replicas_without(self, part, edition):
        replicas = self.laws.replicas()
        return tuple(one.node for one in replicas if getattr(one.version, part) != edition)

    def _send(self, part, edition, names):
        """Send what `apply` sends, or for inputs sometimes what `restart --new-machine` sends."""
        self._editions[edition.name] = edition
        self.latest = replace(self.latest, **{part: edition})
        self.laws.updated(part)
        if part is Part.COMMAND:
            self.do_command(edition.name)
            return
        code = {"g": self.latest.code.name}
        order = OrderNodes("update", ("g",), code=code, versions=self._latest_versions())
        if part is Part.INPUTS and names and self.chance.hit(f"{edition.name}/new machine", 300):
            order = replace(order, verb="restart", names=names, new_machine=True)
        elif self.life.style is Style.PLAIN:
            order = replace(order, unfit=self._replicas_without(Part.CODE, self.latest.code))
        self.cluster._ask(order)

    def _latest_versions(self):
        inputs = {} if self.life.style is Style.PLAIN else {"model": self.latest.inputs.name}
        return {"g": ServiceVersion({"MODE": self.latest.variable.name}, inputs)}

    def _order(self, verb, names):
        if names:
            self.cluster._ask(OrderNodes(verb, tuple(names)))

    def _running(self, nth, nodes=1):
        """Return so many of the running replicas.  An even `nth` prefers those without a bug."""
        running = [one for one in self.laws.replicas() if one.runs]
        if nth % 2 == 0:
            running = [one for one in running if not one.version.bug] or running
        first = nth // 2 % (len(running) or 1)
        return (running[first:] + running[:first])[:nodes]

    def do_crash(self, nth, nodes):
        for process in self._running(nth, nodes):
            self._crash(process)

    def do_silence(self, nth, nodes):
        """Make replicas stop answering, while their machines keep their slots."""
        for process in self._running(nth, nodes):
            self.laws.lost(process.identity)
            self.report_lost(process.identity)

    def do_evict(self, nth):
        for process in self._running(nth):
            self.laws.leaving.add(process.identity)
            self._order("evict", [process.node])

    def do_drain(self, nth):
        """Drain the host of one replica, which then moves in its turn."""
        self.laws.drained = {process.identity for process in self._running(nth)}
        self._order("move", [identity.node for identity in self.laws.drained])

    def do_undrain(self):
        self.laws.drained = set()
        self.cluster._ask(OrderNodes("move", ()))

    def do_scale(self, count):
        self.cluster.scale(g=count)
        self.laws.edited()

    def _one_of_several(self, nth):
        names = sorted(self.wanted.nodes)
        return [names[nth % len(names)]] if len(names) > 1 else []

    def do_remove(self, nth):
        self._order("remove", self._one_of_several(nth))

    def do_stop(self, nth):
        self._order("stop", self._one_of_several(nth))

    def do_start(self):
        self._order("start", ["g"])
        self.laws.edited()

    # -- the end ----------------------------------------------------------------------------------

    def show(self):
        """Wait for a warning while the update cannot finish.  Then remove the causes."""
        if self.life.is_listed and not self.latest.bug:
            self._show_wait_for_money()
        if isinstance(self.life, Adverse) and not (self.life.limit or self.latest.bug):
            self._show_use_of_capacity()
        for provider in self.providers:
            provider.slots = 9
        fits = not self.life.budget or len(self.wanted.nodes) * SPOT_PRICE <= self._per_hour_max
        is_noticed = self.latest.bug not in (None, Bug.CRASHES_AFTER_STABLE_AFTER)
        if self.latest.bug is Bug.FAILS_LATER_CHECKS:  # Only a replica on trial is checked.
            self.run(NOTICE_S)
            is_noticed = any(one.fails_since for one in self.laws.replicas())
        if is_noticed or not fits:
            self._show_warning("keeps failing" if fits else "exceeds the budget")
        for part in Part:
            if getattr(self.latest, part).bug:
                self.do_update(part, Edition(f"fixed {part}"))
                self.settle()
        if not fits:
            self.do_scale(int(self._per_hour_max / SPOT_PRICE))
        if self.life.budget:
            self._pay_for_a_trial()
        found = self.reach(self._is_finished, FINISH_S, "a good update never finishes")
        self.reach(self._is_silent, NOTICE_S, "a warning outlasts its cause")
        self.show_drain()
        return found

    def _pay_for_a_trial(self):
        """Raise a budget that pays for only one replica, which the update must not take down."""
        self.run(NOTICE_S)
        running = [one for one in self.laws.replicas() if one.runs]
        is_stuck = len(running) == 1 < len(self.wanted.nodes) and running[0].version != self.latest
        if is_stuck and self.per_hour + SPOT_PRICE > self._per_hour_max:
            assert not self._is_silent(), "nothing says that the update waits for money"
            budget = replace(self.life.budget, per_hour=self._per_hour_max + DEMAND_PRICE)
            self.life = replace(self.life, budget=budget)
            shape = replace(self.cluster.desired, budget=budget, generation=NEXT_GENERATION)
            self.cluster.update_desired(shape)
            self.laws.edited()

    @property
    def _per_hour_max(self):
        return self.life.budget.per_hour

    def _is_finished(self):
        current = [one for one in self.laws.replicas() if one.version == self.latest]
        is_whole = sum(one.is_ready for one in current) == len(self.wanted.nodes)
        return is_whole and self.cluster.converged

    def _is_silent(self):
        status = self.status()
        return not (status.warnings or status.stalled)

    def _show_wait_for_money(self):
        """An update that a sold-out provider and the budget hold up must say so."""
        self.run(NOTICE_S)
        replicas = [one for one in self.laws.replicas() if one.runs]
        is_outdated = any(one.is_ready and one.version != self.latest for one in replicas)
        free = [one.site.price for one in self.providers if one.world.size < one.slots]
        is_unpaid = self.per_hour + min(free) > self._per_hour_max
        absent = len(self.wanted.nodes) - len(self.live)
        if is_outdated and is_unpaid and absent >= (self.life.limit or self.count):
            self.laws.seen["law: an update that waits for money says so"] += 1
            assert not self._is_silent(), "nothing says that the update waits for money"

    def _show_use_of_capacity(self):
        """Judge what a good version has reached at the default pace, before capacity is added."""
        self.run(NOTICE_S)
        before, seen = [one for one in self.laws.replicas() if one.runs], self.laws.seen
        self.run(WATCH_S)
        running = [one for one in self.laws.replicas() if one.runs]
        is_unfinished = any(one.version != self.latest for one in running)
        if is_unfinished and running == before and all(one.is_ready for one in running):
            seen["law: an update that does not go on says why"] += 1
            assert not self._is_silent(), "the update does not go on, and nothing says why"
        kinds = [move.kind for move in self.life.moves if move.kind != KILL]
        slots = min(self.life.providers[0].slots, self.life.count)
        if self.life.is_listed or self.life.first_bug or slots < 2:
            return
        if {*kinds} <= {"update", "undo", "crash", "silence", "vanish"}:
            seen["law: lost replicas do not keep their slots"] += "silence" in kinds
            assert len(running) >= slots, "a lost replica keeps its slot for ever"
            seen["law: an update needs no more machines than it began with"] += 1
            assert not is_unfinished, "the update waits for more machines than it began with"
        if kinds == ["room", "update"]:
            seen["law: an update loses at most one wave of machines"] += 1
            assert len(running) >= slots - max(1, slots // 4), "the update eats the service up"

    def _show_warning(self, cause):
        """Whenever the service has not converged, its status must warn, also after a takeover."""
        if cause == "keeps failing":  # The first try may have to wait for a `stay` to end.
            self.reach(self.laws.has_tried_latest, FINISH_S, "the update is never tried")
        self.run(NOTICE_S * (1 + self.life.is_listed))
        self._watch(f"the service {cause}, and nothing says so")
        if self.chance.hit("last takeover", 300):
            self.kill(None, Move("last", 0, KILL, (0, 2, True)))
            self._watch(f"a takeover hides that the service {cause}")
        self.laws.seen[f"law: a service that {cause} says so"] += 1

    def _watch(self, breach):
        end = self.laws.now + WATCH_S
        self.after(WATCH_S, lambda: None)
        while self.laws.now < end:
            assert self.cluster.converged or not self._is_silent(), (
                f"{breach}, at {self.laws.now:g} s"
            )
            self.run_to_next()
