"""Gives each SSH login one backoff, which all connections of this process share.

Each host on a route has its own backoff, so a jump host sees one try for all hosts behind it.
A login is identified by all that could change its outcome.  So a new ControlMaster, another
ssh-agent or an edited configuration makes it another login, which is tried at once.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager
from copy import copy

from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.providers.remote.transport.login_backoff import LoginBackoff
from cluster_reconciler.executors.providers.remote.transport.ssh_settings import Hop, changed_at

_BACKOFFS: dict[Hashable, LoginBackoff] = {}
"""The backoffs of the logins that have failed since their last success."""
_IN_PROGRESS: dict[Hashable, Future[Fault | None]] = {}
"""The outcome of the try in progress, for which other tries of the same login wait."""


@asynccontextmanager
async def paced_login(hops: Sequence[Hop]) -> AsyncIterator[Callable[[int], None]]:
    """Run a block that logs in to each of `hops`, and record its outcome in their backoffs.

    Raises Fault instead if a host is backing off, or if a try that was in progress there fails.
    The block reports to the yielded function how many hosts have accepted the login so far.
    """
    logins: list[Hashable] = [
        tuple(map(_identify_login, hops[: end + 1])) for end in range(len(hops))
    ]
    ours: dict[Hashable, Future[Fault | None]] = {}
    fault: Fault | None = None
    accepted = 0

    def record_accepted(count: int) -> None:
        nonlocal accepted
        for login in logins[accepted:count]:
            accepted += 1
            _BACKOFFS.pop(login, None)
            if ours.pop(login, None):
                _IN_PROGRESS.pop(login).set_result(None)

    try:
        for hop, login in zip(hops, logins, strict=True):
            # Mark the future as running, so that a cancelled waiter cannot cancel it.
            (outcome := Future[Fault | None]()).set_running_or_notify_cancel()
            if (first := _IN_PROGRESS.setdefault(login, outcome)) is outcome:
                ours[login] = outcome
            elif (shared := await asyncio.wrap_future(first)) and (
                shared.phase is not ReachPhase.HOST_KEY
            ):
                fault = shared
            if not (fault or hop.target.is_booting) and (backoff := _BACKOFFS.get(login)):
                fault = backoff.claim_try(hops[-1].target.pause_max)
            if fault:
                raise copy(fault)
        try:
            yield record_accepted
        except Fault as raised:
            fault = copy(raised)
            _BACKOFFS.setdefault(logins[accepted], LoginBackoff()).record(fault)
            raise
        record_accepted(len(hops))
    finally:
        for login in ours:
            _IN_PROGRESS.pop(login).set_result(fault)


def _identify_login(hop: Hop) -> Hashable:
    target = hop.target
    # Leave out the alias, because several aliases may name one login.
    settings = tuple((name, *values) for name, values in hop.settings.items() if name != "host")
    files = target.agent, hop.control_master_socket, target.address.key_file or ""
    return settings, target.host_key, files, *map(changed_at, files)
