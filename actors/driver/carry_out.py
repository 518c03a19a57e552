"""Executes the instructions that the driver returns.

The runtime, the stepped clusters of tests, the bench and the replay of a trace all use this module,
each with a `DriverHost` of its own.
"""

from collections.abc import Sequence
from concurrent.futures import InvalidStateError
from contextlib import suppress
from datetime import datetime

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import DriverHost
from cluster_reconciler.actors.driver.outputs import (
    Answered,
    Defect,
    Expire,
    Output,
    PassDone,
    Reply,
    Retire,
    Submit,
    Tell,
    WakeAt,
    Withdraw,
)
from cluster_reconciler.actors.reports.events import ClusterEvent


def carry_out(outputs: Sequence[Output], driver: Driver, now: datetime, host: DriverHost) -> None:
    """Execute the instructions that the driver has returned (`outputs`), in order, through `host`.

    Immediate answers from the executors go straight back to the driver, so that the trace records
    them with the message that caused them.

    A failing instruction does not stop the others, because the driver's state already assumes that
    all were executed.  The first exception is raised at the end.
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
            elif type(output) is PassDone:
                host.pass_done(output.generation, output.converged)
            elif type(output) is Reply:
                _reply(output)
            elif type(output) is Defect:
                raise output.error
            elif (answer := _ask_executors(output, host)) is not None:
                carry_out(driver.handle(answer, now), driver, now, host)
        except Exception as error:  # noqa: BLE001 - raised below
            failed = failed or error
    if failed is not None:
        raise failed


def _ask_executors(
    output: Submit | Withdraw | Expire | Retire, host: DriverHost
) -> Answered | None:
    """Pass one instruction from the driver to the executors, which make the provider calls.

    Return an `Answered` for the driver in two cases.  After an exception, it holds the error.
    After a cancellation (`Withdraw` or `Expire`), it says whether the call was stopped before it
    began.  Otherwise return None.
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
    with suppress(InvalidStateError):  # The cluster's shutdown has already answered.
        if output.error is None:
            output.to.set_result(output.value)
        else:
            output.to.set_exception(output.error)
