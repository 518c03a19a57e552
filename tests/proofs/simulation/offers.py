"""What the driver must refuse: invalid shapes and policies, nonsense, and changed results."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.interfaces import UpdateRetry
from cluster_reconciler.decider import Reap

RUN = 7
_GROUP = msg.RunNodeGroupSpec(RUN, "x", "worker", 1, "p0")


def _next(last, **changes):
    return replace(last, generation=last.generation + 1, **changes)


def _of_one(last, **changes):
    return _next(last, groups=(replace(_GROUP, **changes),))


INVALID = {
    "run": lambda last: _next(last, run_id=8, groups=()),
    "regressed": lambda last: replace(last, generation=last.generation - 1),
    "content": lambda last: replace(last, groups=(*last.groups, _GROUP)),
    "twice": lambda last: _next(last, groups=(_GROUP, _GROUP)),
    "negative": lambda last: _of_one(last, count=-1),
    "no place": lambda last: _next(last, limits={"p0": msg.ProviderLimits(0)}),
    "nan": lambda last: _of_one(last, shape=msg.DesiredNodeShape(min_reliability=float("nan"))),
    "no provider": lambda last: _of_one(last, provider=""),
    "no shape": lambda _last: "no shape at all: no shape",
    "empty name": lambda last: _of_one(last, group_id=""),
    "foreign group": lambda last: _of_one(last, run_id=8),
}
"""Each makes a shape that cannot be accepted after the last one."""

INVALID_RETRIES = {
    "jitter": {"jitter": 1.5},
    "negative": {"max_delay": timedelta(seconds=-1)},
    "no jitter": {"jitter": float("nan")},
    "seed": {"seed": True},
    "spin": {"least_delay": timedelta(0)},
    "type": {"join_timeout": 5},
}


def _lost(node, attempt):
    return msg.NodeObserved(node, attempt, msg.NodeLost("nonsense"))


def _result(node, attempt, *said):
    return msg.ExecutorResult(node, msg.OperationId(attempt, 10_000), *said)


NONSENSE = {
    "no type": lambda _node, _attempt: {"a": "dictionary"},
    "action": Reap,
    "no node": lambda _node, attempt: _lost("nowhere-0", attempt),
    "old attempt": lambda node, attempt: _lost(node, attempt - 1),
    "future attempt": lambda node, attempt: _lost(node, attempt + 1),
    "no operation": lambda node, attempt: _result(node, attempt, msg.LeaseDestroyed()),
    "both": lambda *at: _result(*at, msg.LeaseDestroyed(), msg.EffectError("both")),
    "neither": _result,
    "malformed": lambda node, attempt: msg.NodeObserved(node, attempt, "lost"),
    "huge": lambda _node, _attempt: UpdateRetry(timedelta(seconds=1)),
}
"""Messages that must change nothing, or nothing but queue a cycle; of a node and its attempt."""


def made_nothing(result, command):
    """Whether it is certain that what the operation should have made does not exist."""
    error = result.error
    return (
        error is not None
        and error.disposition is msg.Disposition.DEFINITE
        and not error.not_run
        and isinstance(command, msg.CreateLease | msg.StartBootstrap)
        and not command.adopt_only
    )


def spoilt(result, command, what):
    """The result, changed. It is wrong in a way that the driver can see, or true and unusual."""
    match what:
        case "told as absent":
            created = isinstance(command, msg.CreateLease)
            outcome = msg.LeaseAbsent() if created else msg.BootstrapAbsent()
        case "of the wrong kind":
            looked_up = isinstance(result.outcome, msg.EndpointLookup)
            outcome = msg.LeaseDestroyed() if looked_up else msg.EndpointLookup()
        case "both":
            error = msg.EffectError("and an error")
            return replace(result, outcome=msg.LeaseDestroyed(), error=error)
        case _:
            outcome = None if what == "neither" else "gone"
    return replace(result, outcome=outcome, error=None)
