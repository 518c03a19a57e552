"""The subcommand `port-forward`: makes ports of a node reachable on this machine's loopback."""

import re
import time
from contextlib import ExitStack

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exec.common import (
    exec_client_for_run,
    with_cleanup_on_signals,
)
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.runs.control.api.reports import ForwardReport
from cluster_reconciler.actors.runs.control.client.port_forward import Forward, PortRefused
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.system.text import printable

POLL_INTERVAL_S = 0.5
_PORTS = re.compile(r"(?:([0-9]{0,9}):)?([0-9]{1,9})")


@with_cleanup_on_signals
@with_error_reporting
def port_forward(options: Options, output: Output) -> int:
    """Forward local ports to a node until Ctrl-C, or until the run has ended."""
    run, name, ports = _parse_run_node_and_ports(options)
    sessions = exec_client_for_run(run)
    node = sessions.resolve_single_node(name)
    with ExitStack() as stack:
        forwards = []
        for local, port in ports:
            try:
                forward = Forward(sessions.run, node, port, local, output.inform_multiline)
            except PortRefused as refused:
                words = (f"{0 if wanted == local else wanted}:{remote}" for wanted, remote in ports)
                again = sessions.run.hint("port-forward", node, *words)
                raise RequestRefused(f"{refused}: {again}") from None
            forwards.append(stack.enter_context(forward))
        for listener in forwards:
            report = ForwardReport(node, listener.port, listener.local_host, listener.local_port)
            text = f"{listener.url} -> {printable(node)}:{listener.port}"
            output.data(as_json(report) if options.json else text)
        if not options.quiet:
            output.inform("forwarding until Ctrl-C")
        while not sessions.run.has_ended():
            time.sleep(POLL_INTERVAL_S)
    output.inform_escaped(f"run {sessions.run.name} has ended")
    return DONE


def _parse_run_node_and_ports(options: Options) -> tuple[str | None, str, list[tuple[int, int]]]:
    """Parse the arguments into the run's name, the node, and (local port, node port) pairs."""
    run = options.run
    words = list(options.names)
    if run is None and words[2:] and not _PORTS.fullmatch(words[1]) and ":" not in words[1]:
        run = words.pop(0)
    if not words[1:]:
        raise RequestRefused("missing node or port; example: `port-forward train-0 8888`")
    ports = []
    for word in words[1:]:
        if (match := _PORTS.fullmatch(word)) is None:
            raise RequestRefused(
                f"invalid port: expected [LOCAL:]PORT, such as 8888 or 9999:8888, found {word}"
            )
        local, remote = match.groups()
        if local is None:
            local = remote
        ports.append((int(local or 0), int(remote)))
    return run, words[0], ports
