"""Helpers shared by `exec`, `cp` and `port-forward`."""

import signal
from collections import Counter
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from datetime import timedelta
from functools import wraps

from cluster_reconciler.actors.interfaces.cli.arguments import Options, Verb
from cluster_reconciler.actors.interfaces.cli.exit_codes import signal_exit_code
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.signals import temporary_signal_handler
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.exec import ClientSessions, RequestChannel
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.system.text import counted

CONNECT_TO_RUN: ContextVar[Callable[[str | None], RequestChannel]] = ContextVar("way")
"""The function with which `exec`, `cp` and `port-forward` connect to a run, given its name.  It is
set only when the run is on a controller host.
"""


class _Signalled(BaseException):
    """Raised on SIGTERM or SIGHUP, with the signal's number as its argument."""


def with_cleanup_on_signals(verb: Verb) -> Verb:
    """Decorate a subcommand so that its cleanup also runs on SIGTERM and SIGHUP.

    That restores the terminal, and removes partly copied files.
    """

    def raise_on_signal(number: int) -> None:
        raise _Signalled(number)

    @wraps(verb)
    def run_with_signal_handlers(options: Options, output: Output) -> int:
        try:
            with (
                temporary_signal_handler(signal.SIGTERM, raise_on_signal),
                temporary_signal_handler(signal.SIGHUP, raise_on_signal),
            ):
                return verb(options, output)
        except _Signalled as signalled:
            return signal_exit_code(signalled.args[0])

    return run_with_signal_handlers


def exec_client_for_run(run: str | None, timeout: timedelta | None = None) -> ClientSessions:
    """Return a client for running commands in the nodes of the named run.

    If `run` is None, use the current directory's run.  Raises RequestRefused.
    """
    way = CONNECT_TO_RUN.get(lambda name: Connection(find_run(name, results=True), None))
    return ClientSessions(way(run), timeout)


def print_skipped_nodes(idle: Mapping[str, str], options: Options, output: Output) -> None:
    """Print how many nodes of a group are skipped because they have no machine."""
    if idle and not options.quiet:
        states = ", ".join(f"{count} {state}" for state, count in Counter(idle.values()).items())
        output.inform_escaped(f"left out {counted(len(idle), 'node')} without a machine: {states}")
