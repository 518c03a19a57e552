"""A check for the built-in clouds and schedulers, whose agent stays connected but never answers."""

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from unittest.mock import patch

from cluster_reconciler.executors.conformance import LAWS, check
from cluster_reconciler.executors.conformance.calls import CallRaised
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Lifecycle, LifeSpec
from tests.kits.waiting import until


def check_destroy_beside_hung_calls(subject):
    """A stop and a destroy hang on the machine, and the next destroy must end it."""
    with patch.dict(LAWS, hung=_destroy_beside_hung_calls):
        check("hung", subject)


def _destroy_beside_hung_calls(trial):
    assert trial.capabilities.destroys_at_any_time
    lease = trial.create_reusable_machine(f"echo started; {SLEEP_COMMAND}", Lifecycle("never"))
    trial.wait_for_line(trial.start(lease, life=LifeSpec(1)), "started")
    del trial.lives[lease.identity]
    link = trial.provider._remote_node_of(lease.identity).link
    ask, hung, released = link.ask, [], Future()

    async def ask_or_hang(what, **fields):
        if "name" not in fields:
            return await ask(what, **fields)
        hung.append(what)
        return await asyncio.shield(asyncio.wrap_future(released))

    with patch.object(link, "ask", ask_or_hang):
        stop = trial.start_call("stop_command", lease.identity, lease.facts, 1)
        until(lambda: hung, "the stop hangs")
        destroy = trial.start_call("destroy_lease", lease.identity, lease.facts.handle)
        until(lambda: len(hung) > 1, "the first destroy hangs")

        try:
            trial.destroy(lease)
            trial.wait_until_unlisted(lease)
            assert stop.ended_at is None and destroy.ended_at is None
        finally:
            released.set_exception(ProviderError("the test has ended"))
    for call in stop, destroy:
        with suppress(CallRaised):
            call.wait_for_result()
