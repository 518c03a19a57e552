"""What the verbs for a running cluster return, and print with `--json`.

Programs rely on it: fields may be added, but not renamed or removed.  Spans are seconds.
"""

from datetime import datetime
from typing import Literal

from msgspec import Struct

RunState = Literal[
    "starting", "running", "stopping", "unattended", "not answering", "damaged", "needs upgrade"
]


class RunInfo(Struct, frozen=True):
    """A run of this machine."""

    name: str
    """Its number if it has no name."""
    id: str
    """Tells runs of the same name apart."""
    folder: str
    state: RunState
    pid: int | None
    """None: no reconciler runs."""
    run_id: int | None = None
    file: str = ""
    background: bool = False
    started_at: datetime | None = None
    unattended: float = 0.0
    unattended_left: float | None = None
    """How long the nodes go on at most.  None while a reconciler runs."""
    wanted: int | None = None
    running: int | None = None
    """None: not known."""


class GroupView(Struct, frozen=True):
    """The numbers of one group."""

    group: str
    provider: str
    count: int
    count_in_file: int
    running: int
    stopped: int = 0
    """So many of `count` are taken out by `stop`."""


class NodeView(Struct, frozen=True, gc=False):
    """One node.  Without a reconciler its state is `unknown`, and the rest is as last seen."""

    node: str
    group: str
    provider: str
    state: str
    attempt: int | None = None
    restarts: int = 0
    started_at: datetime | None = None
    host: str | None = None
    machine: str | None = None
    waits_for: str | None = None
    until: datetime | None = None
    error: str | None = None
    """Only while it fails."""
    last_failure: str | None = None
    last_failure_at: datetime | None = None
    details: dict[str, str] = {}
    address: str | None = None
    ports: tuple[str, ...] = ()
    exit_code: int | None = None
    """Of the last command that ended by itself, also after the node's restart."""


class LogLine(Struct, frozen=True, gc=False, tag_field="type", tag="log"):
    """A line of a node's output.  `number` counts within its attempt and stream."""

    at: datetime
    node: str
    attempt: int
    stream: str
    number: int
    text: str


class RunEvent(Struct, frozen=True, gc=False, tag_field="type", tag="run_event"):
    """One thing that happened.  `kind` is a value of `EventKind`."""

    at: datetime
    kind: str
    node: str | None
    attempt: int | None
    text: str
    details: str = ""
    """Of a failure: the command and its last output, as they follow the text."""
    exit_code: int | None = None
    host: str | None = None


class RunStatus(Struct, frozen=True, tag_field="type", tag="status"):
    """A run with its groups and nodes."""

    run: RunInfo
    at: datetime
    generation: int | None = None
    converged: bool = False
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    differences: tuple[str, ...] = ()
    """How the run differs from its file."""
    warnings: tuple[str, ...] = ()
    stalled: str | None = None
    """Why a change does not go on."""
    found: str | None = None
    """What the reconciler found of an earlier one."""
    output: tuple[LogLine, ...] = ()
    """The last lines, if one node was asked for."""


class RunPlan(Struct, frozen=True, tag_field="type", tag="plan"):
    """What a file would change in a run."""

    file: str
    token: str
    """Stands for the file and the run as they were compared."""
    changed: bool
    summary: str
    kept: int
    added: int
    removed: int
    replaced: int
    lines: tuple[str, ...]
    needs_restart: tuple[str, ...]
    warnings: tuple[str, ...]


class DownReport(Struct, frozen=True, tag_field="type", tag="down"):
    """The end of a run."""

    name: str
    drained: bool
    left: tuple[str, ...] = ()
    error: str | None = None


class Orphan(Struct, frozen=True):
    """A machine with this user's mark that no run knows."""

    provider: str
    run_id: int
    node: str
    machine: str
    alive: bool
    removed: bool = False


class GcReport(Struct, frozen=True, tag_field="type", tag="gc"):
    """`errors` names what could not be listed or removed."""

    machines: tuple[Orphan, ...]
    errors: tuple[str, ...]


class RunList(Struct, frozen=True, tag_field="type", tag="runs"):
    """What `ps --json` prints."""

    runs: tuple[RunInfo, ...]


class ErrorReport(Struct, frozen=True, tag_field="type", tag="error"):
    """What `--json` prints for a `ControlError`."""

    error: str
    exit_code: int
    status: RunStatus | None = None
