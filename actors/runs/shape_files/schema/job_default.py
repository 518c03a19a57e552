"""Decides whether a group that sets no `restart` is a job or a service.

The rule reads the tables as they were written, so that its answer is the same on each provider of a
list, and so that an invalid value causes no further errors about the group's kind.
"""

from collections.abc import Container, Iterator, Mapping
from typing import Any, Literal

from cluster_reconciler.actors.runs.shape_files.schema.group_spec import EMPTY
from cluster_reconciler.messages.addresses import group_of, referenced_node

_RESULT_KEYS = frozenset({"outputs", "checkpoints", "summary", "scalars"})
_SERVICE_KEYS = frozenset(
    {"ready", "ports", "max_unavailable", "min_healthy_time", "repair_share", "stay"}
)
_COMMAND_KEYS = frozenset({"command", "start_swactor_command"})
_NESTED_TABLES = frozenset({"boot", "lifecycle", "shape", "options", "provider"})


def implied_job(
    group: Mapping[str, object], addressed: Container[str] = ()
) -> Literal["matrix", "results"] | None:
    """Return what makes the group's table a job although it sets no `restart`, if anything does.

    `addressed` has the names of the groups whose address some node asks for.
    """
    keys = {key for key, value in _settings_in(group) if value not in (*EMPTY, [])}
    if "restart" in keys:
        return None
    if "matrix" in keys:
        return "matrix"
    serves = keys & _SERVICE_KEYS or str(group.get("group_id")) in addressed
    return "results" if keys & _RESULT_KEYS and keys & _COMMAND_KEYS and not serves else None


def addressed_groups(tree: object) -> set[str]:
    """Return the groups that an `address:` names, in the `env` of any group or provider."""
    sections = (tree.get(key) for key in ("groups", "providers")) if isinstance(tree, dict) else ()
    return {
        group_of(node)
        for section in sections
        for table in _items_of(section)
        for key, env in _settings_in(table)
        if key == "env"
        for value in _items_of(env)
        if isinstance(value, str) and (node := referenced_node(value))
    }


def _settings_in(table: object) -> Iterator[tuple[str, object]]:
    """Yield a table's keys and values, with those of its nested forms and its listed providers."""
    for key, value in table.items() if isinstance(table, Mapping) else ():
        yield key, value
        if key in _NESTED_TABLES:
            for nested in value if isinstance(value, list) else [value]:
                yield from _settings_in(nested)


def _items_of(value: object) -> list[Any]:
    """Return the items of a list or the values of a table.  Anything else has none."""
    return (
        [*value.values()] if isinstance(value, dict) else value if isinstance(value, list) else []
    )
