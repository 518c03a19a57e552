"""Checks the values of `env` that name another node, such as `address:scheduler-0`."""

import re
from collections.abc import Mapping

from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.redaction.secret_references import LITERAL
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.addresses import (
    PREFIX,
    find_address_cycle,
    group_of,
    is_reference_to_unknown_group,
    referenced_node,
    referenced_port,
    why_node_is_unknown,
)
from cluster_reconciler.messages.boot import PORT_MAX


def check_addresses(document: Document, checked: CheckedFile) -> None:
    """Check the `address:NODE` values in each group's `env`.

    Report those that name an unknown node, form a cycle, or would not be reachable.
    """
    groups = {group.group_id: group for group in checked.groups.values()}
    counts = {name: group.count for name, group in groups.items()}
    key_paths: dict[NodeGroupId, dict[LogicalNodeId, Path]] = {}
    for path, group in checked.groups.items():
        for key_path, value in _env_values_by_path(path, group).items():
            node, port = referenced_node(value), referenced_port(value) or 0
            if node is None:
                _check_malformed_address(document, key_path, value, counts)
            elif is_reference_to_unknown_group(value, counts):
                if not document.has_fault_in_keys(["group_id"]):
                    near = _suggest_address_reference(node, port, counts)
                    cause = (
                        f"there is no group {group_of(node)}, so the value stays as it is, as "
                        "plain text"
                    )
                    meant = f" (did you mean {quoted(near)}?)" if near else ""
                    document.add_notice(key_path, cause + meant)
            elif port > PORT_MAX:
                document.add_fault(key_path, f"a port from 1 to {PORT_MAX}", quoted(value))
            elif why := why_node_is_unknown(node, counts):
                expected, near = (
                    "the address of a node of this file",
                    _suggest_address_reference(node, port, counts),
                )
                than = ["count", "group_id"]
                document.add_fault(key_path, expected, quoted(value), than, nearest=near, hint=why)
            else:
                key_paths.setdefault(group.group_id, {}).setdefault(node, key_path)
                if text := _unreachable_address_warning(
                    checked, node, groups[group_of(node)], group
                ):
                    document.add_caution(key_path, text)
    named = {group: tuple(("", node) for node in nodes) for group, nodes in key_paths.items()}
    if circle := find_address_cycle(named):
        key_path, found = (
            key_paths[group_of(circle[0])][circle[1]],
            f"the cycle {' -> '.join(circle)}",
        )
        hint = "each node waits for the next; remove one of these addresses"
        document.add_fault(key_path, "nodes that can start one after another", found, hint=hint)


def _env_values_by_path(path: Path, group: GroupTable) -> dict[Path, str]:
    """Return the group's `env` values, keyed by their path in the shape file.

    The result is empty if the group's count is 0, so that such a group may refer to nodes that do
    not exist.
    """
    tables = {(*path, "env"): group.short.get("env", {}), (*path, "boot", "env"): group.boot.env}
    return {(*at, name): env[name] for at, env in tables.items() for name in env if group.is_used}


def _suggest_address_reference(
    node: LogicalNodeId, port: int, counts: Mapping[NodeGroupId, int]
) -> str | None:
    """Suggest a fix for a reference to the address of a node that does not exist.

    Return a reference to the most similar node, such as "address:server-0", or None.
    """
    group = group_of(node)
    if group not in counts:
        group = NodeGroupId(closest_match(group, counts) or "")
    index = min(int(node.rpartition("-")[2]), counts.get(group, 0) - 1)
    suffix = f":{port}" if port else ""
    return f"{PREFIX}{group}-{index}{suffix}" if index >= 0 else None


def _check_malformed_address(
    document: Document, key_path: Path, value: str, counts: Mapping[NodeGroupId, int]
) -> None:
    """Warn about a malformed `address:NODE` reference, which would reach the node as literal text.

    For example, `address:scheduler` names a group instead of a node, and
    `tcp://address:scheduler-0:8786` has text around the reference.  `counts` has the node count of
    each group.
    """
    if PREFIX not in value or value.startswith(LITERAL):
        return
    match = re.search(rf"\b{PREFIX} ?([^\s/:,]{{1,220}})(:[1-9]\d{{0,4}}$)?", value)
    if not match:
        return
    meant = PREFIX + match[1] + ("-0" if match[1] in counts else "")
    # Include the port in the suggested value for `address:db:80`, but not for
    # `tcp://address:db-0:80`, where the port belongs to the surrounding URL.
    if match.start() == 0:
        meant += match[2] or ""
    if (node := referenced_node(meant)) and group_of(node) in counts:
        text = (
            "the value stays as it is, as plain text; to name a node, the whole value must be "
            f"{quoted(meant)}"
        )
        document.add_caution(key_path, text)


def _unreachable_address_warning(
    checked: CheckedFile, node: str, named: GroupTable, naming: GroupTable
) -> str:
    """Return a warning if the group `naming` cannot connect to `node`, and otherwise "".

    `naming` asks for the address of `node`, which belongs to the group `named`.  It cannot connect
    if it runs remotely, while `node` runs on this computer and advertises 127.0.0.1.
    """
    there, here = checked.providers[named.provider], checked.providers[naming.provider]
    is_elsewhere = here.kind and not here.local_address()
    if not (is_elsewhere and there.local_address() and "address" not in there.settings):
        return ""
    return (
        f"{node} runs on {THIS_MACHINE}, so nodes of {naming.provider} get 127.0.0.1; "
        f'set address = "HOST" in [providers.{named.provider}] to where they reach {THIS_MACHINE}'
    )
