"""Checks how the keys of `ready` go together, and warns about probable mistakes."""

from collections.abc import Iterator
from datetime import timedelta

from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.schema.group_keys import READY_HINT
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.redaction.secret_words import without_secrets
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages.boot import PORT_MAX, ReadyCheck, port_of, signs_of

_EVERY_LEAST = timedelta(milliseconds=100)
_OWN_PORT = "set ready.port_step = 1, and let the command listen on $CLUSTER_RECONCILER_PORT"
_ONE = "exactly one of port, http, command and output"


def judge_readiness(document: Document, checked: Checked) -> None:
    """Check each group's `ready` table, and warn about nodes that would use the same port."""
    local: list[tuple[GroupTable, range]] = []
    for path, group in checked.groups.items():
        ready = group.short.get("ready") or group.boot.ready
        key_path = (*path, "ready") if "ready" in group.short else (*path, "boot", "ready")
        if ready is None or key_path not in document.positions:  # A misspelt table has its fault.
            continue
        _judge_keys(document, key_path, ready)
        if "join_after" in group.shape.options:
            text = "this has no effect beside ready; remove it"
            document.caution((*path, "shape", "options", "join_after"), text)
        if (port := port_of(ready)) is None or not group.count:
            continue
        step = ready.port_step
        ports = range(port, port + step * (group.count - 1) + 1, step or 1)
        if ports[-1] > PORT_MAX:
            cause = f"the last of {group.count} nodes would have port {ports[-1]}"
            document.conflict((*key_path, "port_step"), cause, "lower the port, the step or count")
        key_path = (*key_path, "http" if ready.http else "port")
        provider = checked.providers[group.provider]
        if not provider.local_address():
            if not step and kind_of(provider.kind).shares_ports(provider.settings, group):
                text = f"nodes on the same host cannot all have port {port}"
                document.caution(key_path, f"{text}; {_OWN_PORT}")
            continue
        if group.at_once > 1 and not step:
            text = f"{group.at_once} nodes on {THIS_MACHINE} cannot all have port {port}"
            document.caution(key_path, f"{text}; {_OWN_PORT}")
        elif clash := next(_clashes(group, ports, local), None):
            document.caution(key_path, f"{clash}; choose another one")
        local.append((group, ports))


def _clashes(
    group: GroupTable, ports: range, others: list[tuple[GroupTable, range]]
) -> Iterator[str]:
    for other, other_ports in others:
        both = (port for port in ports[:PORT_MAX] if port in other_ports)
        take_turns = other.group_id in group.after or group.group_id in other.after
        if not take_turns and (port := next(both, None)):
            yield f"group {quoted(other.group_id)} has port {port} on {THIS_MACHINE} too"


def _judge_keys(document: Document, key_path: Path, ready: ReadyCheck) -> None:
    # A key with a fault looks as if it were left out.
    is_whole = not document.has_fault(key_path)
    signs = signs_of(ready)
    if len(signs) > 1:
        document.fault(
            key_path, _ONE, " and ".join(signs), hint="a command can check several things"
        )
    elif not signs and is_whole:
        document.fault(key_path, _ONE, "none", hint=READY_HINT)
    if ready.command.isspace():
        document.fault((*key_path, "command"), "a command", "a blank text")
    if "\n" in ready.output or "\r" in ready.output:
        document.fault((*key_path, "output"), "a part of one line", "a text with a line break")
    if without_secrets(ready.http) != ready.http:
        text = "this seems to have a secret in plain text; ready.command can take it from env"
        document.caution((*key_path, "http"), text)
    if signs == ["output"] and ready.every is not None:
        hint = "the output is awaited only once, so remove every"
        document.fault((*key_path, "every"), "port, http or command beside it", "output", hint=hint)
    if ready.port_step and signs in (["command"], ["output"]):
        document.fault(
            (*key_path, "port_step"), "port or http beside it", signs[0], hint="remove it"
        )
    if not is_whole:
        return
    if ready.every is None and (*key_path, "failures") in document.positions:
        advice = "remove it" if ready.output else 'add every = "10s" to go on checking a ready node'
        document.caution((*key_path, "failures"), f"this has no effect without every; {advice}")
    if not (ready.command or ready.http) and (*key_path, "check_time") in document.positions:
        text = "this has no effect without ready.command or ready.http; remove it, or use timeout"
        document.caution((*key_path, "check_time"), text)
    if ready.every is not None and ready.every < _EVERY_LEAST:
        text = 'checks less than 100ms apart keep the machine busy; give more, such as "10s"'
        document.caution((*key_path, "every"), text)
