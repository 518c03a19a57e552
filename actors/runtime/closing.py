"""Closes providers, and says what is unfinished when a cluster ends."""

import threading
from collections.abc import Iterable, Sequence
from datetime import timedelta

from cluster_reconciler.actors.system.describe import OPERATIONS, one_line
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.operations.checked_provider import said
from cluster_reconciler.executors.operations.ledger import RunningOperation
from cluster_reconciler.executors.provider import Provider

RUNNING_NAMED = 5
"""How many unfinished calls are named when a cluster is closed; the others are counted."""


def report_calls(running: Iterable[RunningOperation]) -> None:
    """One warning for all of them."""
    named = [f"{one.identity.node} ({OPERATIONS[one.kind]})" for one in running]
    if not named:
        return
    more = f", and {len(named) - RUNNING_NAMED} more" if len(named) > RUNNING_NAMED else ""
    logger.warning(
        "the run ends with unfinished work: {}{}", ", ".join(named[:RUNNING_NAMED]), more
    )


def report_actors(names: Sequence[str]) -> None:
    """No warning: they wait in the calls that were reported already."""
    if names:
        logger.debug("closed before these actors had ended: {}", ", ".join(names))


def close_within(provider: Provider, timeout: timedelta) -> None:
    """Close the provider in a thread of its own, since it may hang."""

    def run() -> None:
        try:
            provider.close()
        except BaseException as error:  # noqa: BLE001 - the other providers must be closed too
            logger.warning("provider {} could not close: {}", provider.kind, one_line(said(error)))

    thread = threading.Thread(target=run, name=f"close-{provider.kind}", daemon=True)
    thread.start()
    thread.join(timeout.total_seconds())
    if thread.is_alive():
        seconds = f"{timeout.total_seconds():.2g} s"
        logger.warning("provider {} has not closed within {}: left alone", provider.kind, seconds)
