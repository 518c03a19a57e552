"""The keys that every group has, in a file and in `Group(...)`.  Kinds add their own."""

from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from typing import Annotated, TypedDict

from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.kinds.key import (
    FROM_ONE,
    Duration,
    Key,
    PathText,
    Texts,
    declared,
)
from cluster_reconciler.messages import (
    NODES_MAX,
    BootSpec,
    DesiredNodeShape,
    ReadyCheck,
    SwarmJoinTemplate,
)
from cluster_reconciler.messages.boot import expected_time

VERIFY_TIME = timedelta(minutes=30)
"""The default of `verify_time`: enough to download a model."""

READY_HINT = 'such as ready = { port = 8000 }, { command = "..." } or { output = "listening" }'

_Table = Mapping[str, object]


class GroupKeys(TypedDict, total=False):
    """`[groups.NAME]`.  A key without `to` is the field of `RunNodeGroupSpec` with its name."""

    run_id: Annotated[int | None, Key("If given, it must be the run_id of the file.")]
    group_id: Annotated[str, Key("The name of the group.  Default: the name of its table.")]
    role: Annotated[str, Key("A label for your own programs.  Default: the name of the group.")]
    count: Annotated[int, Key("The number of nodes.", bounds=(0, NODES_MAX), replaces=False)]
    provider: Annotated[str, Key(f"A name from [providers], or a kind.  Default: {DEFAULT}.")]
    shape: Annotated[DesiredNodeShape | _Table, Key("The machine that each node needs.")]
    boot: Annotated[BootSpec | _Table, Key("Further details of what runs on each node.")]
    swarm_join: Annotated[SwarmJoinTemplate | _Table, Key("Another swarm for the nodes to join.")]
    repair_share: Annotated[
        float,
        Key(
            "The share of the group that may be repaired at the same time.  Default: a third.",
            bounds=(0, 1),
            replaces=False,
        ),
    ]
    max_unavailable: Annotated[
        int | None,
        Key(
            "How many nodes a rolling update replaces at a time.  Default: all.",
            bounds=FROM_ONE,
            replaces=False,
        ),
    ]
    command: Annotated[
        PathText,
        Key("The shell command line that each node runs.", to="boot.start_swactor_command"),
    ]
    args: Annotated[Texts, Key("Arguments to append to the command.", to="boot.args")]
    env: Annotated[
        dict[str, str] | Mapping[str, PathText],
        Key('Variables of the command.  "env:NAME" and "file:PATH" name a secret.', to="boot.env"),
    ]
    verify: Annotated[Texts, Key("Commands that must succeed first.", to="boot.verify_commands")]
    ready: Annotated[
        ReadyCheck | _Table | None,
        Key(
            "When a node counts as running: exactly one of port, command and output.",
            to="boot.ready",
            hint=READY_HINT,
        ),
    ]
    stop_time: Annotated[
        Duration | None,
        Key(
            "How long a node may take to end after TERM.  Default: 10s.",
            to="boot.stop_time",
            expected=partial(expected_time, "stop_time"),
        ),
    ]
    verify_time: Annotated[
        Duration | None,
        Key(
            "The time limit of each verify command.  Default: 30m.",
            to="boot.verify_time",
            expected=partial(expected_time, "verify_time"),
        ),
    ]


GROUP_KEYS = declared(GroupKeys)
SHORT_FORMS = {name: key for name, key in GROUP_KEYS.items() if key.to}
"""The keys that are short for a part of `boot` or `shape`."""
