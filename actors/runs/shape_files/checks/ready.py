"""Checks how the keys of `ready` go together, and warns about probable mistakes."""

from collections.abc import Iterator
from datetime import timedelta

from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import READY_HINT
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages.boot import (
    PORT_MAX,
    ReadyCheck,
    ready_check_kinds,
    ready_check_port,
)

_EVERY_LEAST = timedelta(milliseconds=100)
_OWN_PORT = "set ready.port_step = 1, and let the command listen on $CLUSTER_RECONCILER_PORT"
_ONE = "exactly one of port, http, command and output"


def check_readiness(document: Document, checked: CheckedFile) -> None:
    """Check each group's `ready` table, and warn about nodes that would use the same port."""
    local: list[tuple[GroupTable, range]] = []
    for path, group in checked.groups.items():
        ready = group.short.get("ready") or group.boot.ready
        key_path = (*path, "ready") if "ready" in group.short else (*path, "boot", "ready")
        # Skip a group without a `ready` table.  Another check reports a misspelling of "ready".
        if ready is None or key_path not in document.positions:
            continue
        _check_ready_table(document, key_path, ready)
        if "join_after" in group.shape.options:
            text = "join_after has no effect when `ready` is set; remove it"
            document.add_caution((*path, "shape", "options", "join_after"), text)
        if (port := ready_check_port(ready)) is None or not group.count:
            continue
        step = ready.port_step
        ports = range(port, port + step * (group.count - 1) + 1, step or 1)
        if ports[-1] > PORT_MAX:
            cause = f"the last of {group.count} nodes would have port {ports[-1]}"
            document.report_conflict(
                (*key_path, "port_step"), cause, "lower the port, port_step or count"
            )
        key_path = (*key_path, "http" if ready.http else "port")
        provider = checked.providers[group.provider]
        if not provider.local_address():
            if not step and kind_of(provider.kind).shares_ports(provider.settings, group):
                text = f"nodes on the same host cannot all have port {port}"
                document.add_caution(key_path, f"{text}; {_OWN_PORT}")
            continue
        if group.at_once > 1 and not step:
            text = f"{group.at_once} nodes on {THIS_MACHINE} cannot all have port {port}"
            document.add_caution(key_path, f"{text}; {_OWN_PORT}")
        elif clash := next(_port_clash_messages(group, ports, local), None):
            document.add_caution(key_path, f"{clash}; choose another port")
        local.append((group, ports))


def _port_clash_messages(
    group: GroupTable, ports: range, others: list[tuple[GroupTable, range]]
) -> Iterator[str]:
    """Yield a message for each other local group that would use one of `ports` at the same time."""
    for other, other_ports in others:
        both = (port for port in ports[:PORT_MAX] if port in other_ports)
        take_turns = other.group_id in group.after or group.group_id in other.after
        if not take_turns and (port := next(both, None)):
            yield f"group {quoted(other.group_id)} has port {port} on {THIS_MACHINE} too"


def _check_ready_table(document: Document, key_path: Path, ready: ReadyCheck) -> None:
    """Validate a group's `ready` table, which says how to tell that a node has started."""
    # A key with an invalid value looks unset in `ready`.  To avoid reporting that key as missing
    # too, report missing keys only if the table has no error yet.
    is_whole = not document.has_fault(key_path)
    signs = ready_check_kinds(ready)
    if len(signs) > 1:
        document.add_fault(
            key_path, _ONE, " and ".join(signs), hint="a command can check several things"
        )
    elif not signs and is_whole:
        document.add_fault(key_path, _ONE, "none", hint=READY_HINT)
    if ready.command.isspace():
        document.add_fault((*key_path, "command"), "a command", "a blank text")
    if "\n" in ready.output or "\r" in ready.output:
        document.add_fault((*key_path, "output"), "a part of one line", "a text with a line break")
    if with_secrets_masked(ready.http) != ready.http:
        text = "this value seems to have a secret in plain text; ready.command can take it from env"
        document.add_caution((*key_path, "http"), text)
    if signs == ["output"] and ready.every is not None:
        hint = "ready.output is checked only until the node is ready, so remove `every`"
        document.add_fault(
            (*key_path, "every"),
            "port, http or command together with this key",
            "output",
            hint=hint,
        )
    if ready.port_step and signs in (["command"], ["output"]):
        document.add_fault(
            (*key_path, "port_step"),
            "port or http together with this key",
            signs[0],
            hint="remove it",
        )
    if not is_whole:
        return
    if ready.every is None and (*key_path, "failures") in document.positions:
        advice = "remove it" if ready.output else 'add every = "10s" to go on checking a ready node'
        document.add_caution(
            (*key_path, "failures"), f"this key has no effect without ready.every; {advice}"
        )
    if not (ready.command or ready.http) and (*key_path, "check_time") in document.positions:
        text = (
            "this key has no effect without ready.command or ready.http; remove it, or use timeout"
        )
        document.add_caution((*key_path, "check_time"), text)
    if ready.every is not None and ready.every < _EVERY_LEAST:
        text = (
            "checks less than 100ms apart keep the machine busy; use a longer interval, such as "
            '"10s"'
        )
        document.add_caution((*key_path, "every"), text)
