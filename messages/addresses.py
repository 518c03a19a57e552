"""Parses and checks references to other nodes in `env`, such as `address:scheduler-0`."""

import re
from collections.abc import Container, Mapping

from cluster_reconciler.messages.ids import LogicalNodeId, NodeGroupId

LOOPBACK = "127.0.0.1"
LOCALHOST = "localhost"
"""The name that is shown for the machine of the reconciler."""
PREFIX = "address:"
_REFERENCE = rf"{PREFIX}([^\s/]+-[0-9]{{1,18}})(?::([1-9][0-9]{{0,4}}))?"

References = tuple[tuple[str, LogicalNodeId], ...]
"""The environment variables that ask for a node's address, as sorted (variable, node) pairs.  For
example, `DB = "address:db-0"` gives `("DB", "db-0")`.
"""
Addresses = tuple[tuple[str, str], ...]
"""Pairs of an environment variable and its resolved address, as `host` or `host:port`."""


def is_host_name_or_ip(text: str) -> bool:
    """Return whether the text can be a host name or an IP address, without a port."""
    return re.fullmatch(r"\w[\w.-]*|([\dA-Fa-f]*:){2,}[\dA-Fa-f.]*(%[\w.-]+)?", text) is not None


def referenced_node(value: str) -> LogicalNodeId | None:
    """Return the node that a reference such as "address:db-0" points to.

    Return None for any other text, even with the same prefix, as in "address: 1 Main St".
    """
    match = value.startswith(PREFIX) and re.fullmatch(_REFERENCE, value)
    return LogicalNodeId(match[1]) if match else None


def referenced_port(value: str) -> int | None:
    """Return the port in a value such as "address:server-0:8000", or None if it has none."""
    match = re.fullmatch(_REFERENCE, value)
    return int(match[2]) if match and match[2] else None


def address_references_in(env: Mapping[str, str]) -> References:
    """Return a `(variable name, node)` pair for each environment variable whose value is
    `address:NODE`.  This does not check that the nodes exist.
    """
    return tuple(sorted((name, node) for name in env if (node := referenced_node(env[name]))))


def is_reference_to_unknown_group(value: str, groups: Container[NodeGroupId]) -> bool:
    """Return whether a value looks like the reference `address:NODE:PORT`, but names a node outside
    all of `groups`.

    Such a value is not an error.  It is passed on as plain text, as it was in version 0.2.0.
    """
    match = re.fullmatch(_REFERENCE, value)
    return bool(match and match[2] and group_of(match[1]) not in groups)


def address_references_to_groups(
    env: Mapping[str, str], groups: Container[NodeGroupId]
) -> References:
    """Return a `(variable name, node)` pair for each environment variable that refers to a node's
    address, as "address:db-0" does.

    A value with a port, such as "address:db-0:5432", counts as a reference only if the node's group
    is in `groups`.
    """
    return tuple(
        pair
        for pair in address_references_in(env)
        if not is_reference_to_unknown_group(env[pair[0]], groups)
    )


def group_of(node: str) -> NodeGroupId:
    """Return the group part of a node's name, such as "worker" for "worker-1"."""
    return NodeGroupId(node.rpartition("-")[0])


def natural_sort_key(node: str) -> tuple[str, int, str]:
    """Return a sort key that puts g-2 before g-10."""
    group, _, index = node.rpartition("-")
    return (group, int(index) if index.isdecimal() else 0, node)


def why_node_is_unknown(node: LogicalNodeId, counts: Mapping[NodeGroupId, int]) -> str | None:
    """Return why the node does not exist, given each group's count, or None if it does."""
    group, index = group_of(node), int(node.rpartition("-")[2])
    count = counts.get(group)
    if count is None:
        return f"there is no group {group}"
    if index < count and node == f"{group}-{index}":
        return None
    if count > 1:
        return f"group {group} has only {group}-0 to {group}-{count - 1}"
    return f"group {group} has only {group}-0" if count else f"group {group} has count 0"


def find_address_cycle(references: Mapping[NodeGroupId, References]) -> list[LogicalNodeId]:
    """Return a cycle of nodes that wait for each other's addresses, or [] if there is none.

    The first node is repeated at the end.  A node that refers to itself does not wait, because it
    knows its own address before its command starts.
    """
    done: set[LogicalNodeId] = set()
    way: dict[LogicalNodeId, None] = {}
    # Use an explicit stack, because a long chain of groups could exceed Python's recursion limit.
    left = [iter([pair for pairs in references.values() for pair in pairs])]
    while left:
        _, node = next(left[-1], (None, None))
        if node is None:
            left.pop()
            if way:
                done.add(way.popitem()[0])
        elif node in way:
            return [*way, node][[*way].index(node) :]
        elif node not in done:
            way[node] = None
            left.append(iter([p for p in references.get(group_of(node), ()) if p[1] != node]))
    return []
