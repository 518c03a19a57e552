"""The provider of the search. Each call is told its fate beforehand, and acts and answers so.

No fate lies about what exists.
"""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.provider import MachineSpoiled, ProviderError
from tests.kits.decider.decider_words import ENDPOINT
from tests.proofs.search import records
from tests.proofs.search.place import NOTHING, SETTLE_TIME, Thing

GOOD = "answered well"
NO_ENDPOINT = "answered without an endpoint"
UNSEEN = "not visible yet"
NOT_YET = "not yet"
UNFINISHED = "unfinished"
GIVEN_UP = "the outputs cannot be had"
SPOILED = "the place is spoiled"
WRONG = "a wrong value is answered"
REFUSED = "refused"
COME_LATER = "refused, come much later"
ENDS = "the attempt is refused for good"
LOST = "the reply is lost"
LATE = "given up, and may happen later"
DIES = "the executor dies"
DIES_LATE = "the executor dies, and the call may happen later"


class Suspended(BaseException):
    """The call has not returned; the name is that of the call."""


class ThreadKilled(BaseException):
    """The executor's thread dies within the call."""


_ERRORS = {
    REFUSED: lambda: ProviderError(REFUSED),
    # Longer than `cancel_timeout`: a cancel must not wait for it.
    COME_LATER: lambda: ProviderError(REFUSED, retry_after=timedelta(seconds=6)),
    ENDS: lambda: ProviderError(ENDS, msg.Disposition.ATTEMPT_ENDING),
    SPOILED: lambda: MachineSpoiled(SPOILED),
    LOST: lambda: TimeoutError(LOST),
    LATE: lambda: TimeoutError(LATE),
    DIES: lambda: ThreadKilled(DIES),
    DIES_LATE: lambda: ThreadKilled(DIES_LATE),
}


class SearchProvider:
    """See the module. The rig sets the attributes before each move."""

    kind, settle_time = "memory", SETTLE_TIME

    def __init__(self):
        self.stand({})

    def stand(self, things):
        """Begin at a place where these things exist."""
        self.things = things
        self.fates = []
        """What becomes of the next calls; none left: they go well."""
        self.calls = []
        self.suspends = False
        self.acted = False
        """The first call has had its effect before."""
        self.returning = lambda: None
        """What happened while the first call was out."""

    def create_lease(self, identity, spec):
        fate = self._call("create_lease", identity, acts=(GOOD, NO_ENDPOINT), late="create")
        return "a wrong value" if fate == WRONG else created(identity, fate == GOOD)

    def lend(self, identity, place, spec):
        """The look-up makes the place, and the task's lease says where."""

    def find_lease(self, identity):
        fate = self._call("find_lease", identity)
        seen = self.thing(identity).machines > 0 and fate != UNSEEN
        return created(identity, fate != NO_ENDPOINT) if seen else None

    def lookup_endpoint(self, identity, lease):
        fate = self._call("lookup_endpoint", identity)
        if (machine := _lender(identity, lease)) and self.thing(machine).machines:
            self.things.setdefault(identity, Thing(machines=1, on=machine))
        if fate == UNSEEN or self.thing(identity).machines == 0:
            return msg.LeaseAbsent()
        return msg.EndpointLookup(None if fate == NOT_YET else ENDPOINT)

    def start_bootstrap(self, session, context):
        self._call(
            "start_bootstrap", context.identity, (GOOD,), "start", context.session_id, session
        )

    def find_bootstrap(self, identity):
        fate = self._call("find_bootstrap", identity)
        return None if fate == UNSEEN else self.thing(identity).session

    def accept_convergence(self, identity, session_id, swactor_id):
        self._call("accept_convergence", identity, (GOOD,))

    def cancel_bootstrap(self, identity, session_id):
        self._call("cancel_bootstrap", identity, (GOOD,))

    def destroy_lease(self, identity, handle):
        return self._call("destroy_lease", identity, (GOOD,)) != UNFINISHED

    def stop_command(self, identity, lease, life):
        self._call("stop_command", identity, (GOOD,), about=life)
        record = self.thing(identity).record
        return record and record.end

    def fetch_outputs(self, identity, lease, paths, folder):
        fate = self._call("fetch_outputs", identity, (GOOD,))
        if fate == GOOD:  # A machine and the place on it have one folder.
            self.things |= {
                n: replace(t, owes=False) for n, t in self.things.items() if t.on == identity
            }
        return {UNFINISHED: msg.Fetching(), GIVEN_UP: msg.NotFetched(fate)}.get(
            fate, msg.Fetched(1)
        )

    def close(self):
        pass

    def thing(self, identity):
        return self.things.get(identity, NOTHING)

    def _call(self, call, identity, acts=(), late="", session=None, about=None):
        """The fate of the call. `acts`: the fates with which it has its effect; `late`: what it may
        still make after it was given up."""
        self.calls.append(call)
        if self.suspends:
            raise Suspended(call)
        first = len(self.calls) == 1
        if first:
            self.returning()
        fate, thing = self.fates.pop(0) if self.fates else GOOD, self.thing(identity)
        if fate in acts and not (first and self.acted):
            self.things[identity] = after_effect(thing, call, session, about)
        if fate in (LATE, DIES_LATE):
            self.things[identity] = replace(thing, late=late, late_session=session, late_spec=about)
        if fate in _ERRORS:
            error = _ERRORS[fate]()
            raise error
        return fate


def after_effect(thing, call, session, about=None):
    """What exists after the call has had its effect. `about`: a start's spec, or a stop's life."""
    match call:
        case "create_lease":
            twice = thing.doubled or thing.machines > 0
            return replace(thing, machines=thing.machines + 1, doubled=twice)
        case "start_bootstrap":
            twice = thing.doubled or thing.alive
            thing = records.started(thing, about) if about.life else thing
            return replace(thing, session=session, alive=True, doubled=twice)
        case "stop_command":
            # The provider takes one call of an attempt at a time, so no earlier start follows.
            on_time = replace(thing, late="", late_session=None, late_spec=None)
            return records.stopped(on_time, about) if thing.machines else thing
        case "fetch_outputs":
            return replace(thing, owes=False)
        case "destroy_lease":
            return removed(thing)
        case _:
            return replace(thing, alive=False)


def removed(thing):
    """The machine is gone, with all that ran on it or would have been started on it."""
    return Thing(late=thing.late if thing.late == "create" else "", doubled=thing.doubled)


def fates_of(call, thing, *, acted, visible):
    """What may become of the call, the good end first. `visible`: what exists shows in reads."""
    there = thing.machines > 0
    match call:
        case "start_bootstrap" if not there and not acted:
            return (REFUSED, LOST, DIES)
        case "create_lease" | "start_bootstrap":
            creates = call == "create_lease"
            good = (GOOD, NO_ENDPOINT) if creates else (GOOD,)
            if acted:
                return (*good, LOST, ENDS, DIES)
            wrong = (WRONG,) if creates else ()
            return (*good, REFUSED, LOST, LATE, ENDS, *wrong, DIES, DIES_LATE)
        case "stop_command" | "fetch_outputs" if not there:
            return (REFUSED, DIES)
        case "stop_command":
            return (GOOD, REFUSED, COME_LATER, DIES)
        case "fetch_outputs":
            return (GOOD, UNFINISHED, GIVEN_UP, REFUSED, DIES)
        case "destroy_lease":
            undone = () if acted else (UNFINISHED, SPOILED) if thing.on else (UNFINISHED,)
            return (GOOD, *undone, REFUSED, DIES)
        case "cancel_bootstrap":
            return (GOOD, REFUSED, COME_LATER, DIES)
        case "accept_convergence":
            return (GOOD, REFUSED, DIES)
    unseen = (UNSEEN,) if there and not visible else ()
    partly = {"lookup_endpoint": (NOT_YET,), "find_lease": (NO_ENDPOINT,)}.get(call, ())
    return (GOOD, *unseen, *(partly if there else ()), REFUSED, ENDS, DIES)


def _lender(task, lease):
    """The attempt on whose machine the lease is a place; None: it is a machine."""
    machine, is_place, _ = lease.lease_id.partition("#")
    node, _, attempt = machine.partition("/")
    return replace(task, node=node, attempt=int(attempt)) if is_place else None


def created(identity, with_endpoint):
    lease = msg.LeaseFacts("memory", f"{identity.node}/{identity.attempt}")
    return msg.LeaseCreated(lease, ENDPOINT if with_endpoint else None)
