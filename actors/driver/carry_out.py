"""Executes the instructions that the driver returns.

The runtime, the stepped clusters of tests, the benchmark and the replay of a trace all use this
module, each with a `DriverHost` of its own.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import InvalidStateError
from contextlib import suppress
from datetime import datetime

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import DriverHost
from cluster_reconciler.actors.driver.outputs import (
    Answered,
    CycleDone,
    Defect,
    Expire,
    Output,
    Reply,
    Retire,
    Submit,
    Tell,
    WakeAt,
    Withdraw,
)
from cluster_reconciler.actors.reports.events import ClusterEvent


def execute_driver_outputs(
    outputs: Sequence[Output],
    driver: Driver,
    now: datetime,
    host: DriverHost,
    on_answer: Callable[[Answered], None] | None = None,
) -> None:
    """Have `host` execute `outputs`, the instructions that the driver has returned, in order.

    Some instructions get an immediate answer, such as whether a cancellation worked.  The driver
    handles that answer at once, so that a trace records it together with its cause.  `on_answer`
    gets the answer first.

    If an instruction raises an exception, the rest are still executed, because the driver already
    assumes that they were.  The first exception is then re-raised.
    """
    failed: Exception | None = None
    for output in outputs:
        try:
            if type(output) is ClusterEvent:
                host.happened(output)
            elif type(output) is Tell:
                host.tell_driver(output.message)
            elif type(output) is WakeAt:
                host.wake_at(output.moment)
            elif type(output) is CycleDone:
                host.cycle_done(output.generation, output.converged)
            elif type(output) is Reply:
                _reply(output)
            elif type(output) is Defect:
                raise output.error
            elif (answer := _dispatch_to_executors(output, host)) is not None:
                if on_answer is not None:
                    on_answer(answer)
                execute_driver_outputs(driver.handle(answer, now), driver, now, host, on_answer)
        except Exception as error:  # noqa: BLE001 - raised below
            failed = failed or error
    if failed is not None:
        raise failed


def _dispatch_to_executors(
    output: Submit | Withdraw | Expire | Retire, host: DriverHost
) -> Answered | None:
    """Hand the driver's instruction `output` to `host`, which starts and cancels provider calls.

    Return the feedback that the driver needs, or None if it needs none:

    - If `host` raises an exception, the feedback holds that exception.
    - For a cancellation (`Withdraw` or `Expire`), it says whether the call was stopped before it
      began.
    """
    result = None
    try:
        if type(output) is Submit:
            result = host.submit(output.effect)
        elif type(output) is Retire:
            host.retire(output.identity)
        else:
            drop = host.withdraw if type(output) is Withdraw else host.expire
            return Answered(output, never_runs=bool(drop(output.operation)))
    except Exception as error:  # noqa: BLE001 - a host's executor may raise anything
        return Answered(output, error=error)
    if result is not None:
        host.tell_driver(result)
    return None


def _reply(output: Reply) -> None:
    """Deliver the driver's answer or error to the future on which the requester is waiting."""
    # The cluster's shutdown may already have completed this future.
    with suppress(InvalidStateError):
        if output.error is None:
            output.to.set_result(output.value)
        else:
            output.to.set_exception(output.error)
