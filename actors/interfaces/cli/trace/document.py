"""The output of `trace` and `replay`: JSON for programs, and `str()` for people.

Fields may be added, but not renamed or removed.  `str()` escapes control characters.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.actors.interfaces.cli.output import aligned_table
from cluster_reconciler.actors.reports.events import FAILURE_KINDS, EventKind, short_failure_cause
from cluster_reconciler.actors.system.describe import describe_message_safely
from cluster_reconciler.actors.system.mailbox import message_ids
from cluster_reconciler.actors.system.text import counted, joined_lines
from cluster_reconciler.actors.trace.differences import Difference
from cluster_reconciler.actors.trace.format import TRACE_VERSION
from cluster_reconciler.actors.trace.replay import ReplayedLine
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import OperationKind, is_adopt_only, kind_of, uncoded
from cluster_reconciler.messages.phrases import OPERATIONS, STAGES

ROWS_MAX = 20
_COLOURS = {"failed": 31, "expired": 31, "warning": 31, "retry": 33, "ready": 32, "converged": 32}
_CODES = {str(code): text for codes in (STAGES, OPERATIONS) for code, text in codes.items()}
"""Maps internal names of node phases and provider calls to the words that the `trace` subcommand
prints, such as "deleting" to "stopping".
"""
_CODES |= {"ready": "running", "deleting": "stopping", "gone": "stopped"}

Row = dict[str, object]
"""A row of a table as a JSON object.  The code that builds a row chooses its keys."""


class HeaderEntry(Struct, frozen=True, tag="header", tag_field="type"):
    """The first line that the `trace` subcommand prints, which gives the recorded run's id, size
    and start time.

    With `--follow`, another such line is printed whenever a new run appears in the trace file.
    """

    run_id: int
    generation: int
    groups: int
    nodes: int
    seed: int
    started_at: datetime
    first_attempt: int
    format: int
    versions: dict[str, str]

    def __str__(self) -> str:
        size = f"{counted(self.nodes, 'node')} in {counted(self.groups, 'group')}"
        began = f"began {self.started_at.astimezone():%Y-%m-%d %H:%M:%S %z}"
        return f"run {self.run_id}, generation {self.generation}: {size}, {began}"


class Change(Struct, frozen=True, gc=False):
    """One consequence of a message in a trace, such as a node event or the start of a provider
    call.
    """

    what: str
    node: str | None = None
    attempt: int | None = None
    operation: str | None = None
    kind: OperationKind | None = None
    seconds: float | None = None
    text: str = ""
    reason: str | None = None

    def __str__(self) -> str:
        if self.operation is None:
            return self.text
        took = "" if self.seconds is None else f" after {_format_cell(self.seconds)}"
        outcome = f"{self.operation} {self.what}{took}"
        return f"{outcome}: {self.text}" if self.text else outcome


class Entry(Change, frozen=True, gc=False, kw_only=True, tag="message", tag_field="type"):
    """One item in the output of `trace`: a message that the reconciler handled, and what changed.

    If the message is the result of a provider call, `what` and `ok` describe that result.  If the
    reconciler ignored the message, `refused` says why.
    """

    sequence: int
    at: datetime
    message: str
    ok: bool | None = None
    refused: str | None = None
    changes: tuple[Change, ...] = ()

    def __str__(self) -> str:
        """Format this trace entry as one line for each affected node.

        A line has the form `TIME NODE ATTEMPT message -> change -> change`.  Only the first line
        includes the message.
        """
        description = super().__str__() if self.message != "DeadlineDue" else ""
        if any(change.reason for change in self.changes):
            # Remove the reason from the message's text, so that it is not printed twice.  The
            # changes that are appended below include the reason.
            description = uncoded.without_reason(description)
        if self.refused is not None:
            description = uncoded.format_refusal_trace_line(description, self.refused)
        texts_by_attempt = (
            {(self.node, self.attempt): [joined_lines(description)]} if description else {}
        )
        for change in self.changes:
            # Skip stage changes, because the message's text already shows the new stage.
            if change.what != "stage":
                text = _colour_text(str(change), _COLOURS.get(change.what))
                texts_by_attempt.setdefault((change.node, change.attempt), []).append(text)
        time = f"{self.at.astimezone():%m-%d %H:%M:%S.%f}"[:-3]
        return "\n".join(
            f"{time} {joined_lines(node or 'cluster'):<12} {attempt or '':>3} {' -> '.join(texts)}"
            for (node, attempt), texts in texts_by_attempt.items()
        )


def build_trace_entry(replayed: ReplayedLine) -> Entry:
    """Build the entry that `trace` prints for a replayed message and the changes that it caused."""
    line, about = replayed.line, message_ids(replayed.line.message)
    operation = None if about.operation is None else str(about.operation)
    changes = list(_changes_caused_by(replayed))
    answer = changes.pop(0) if changes and changes[0].what == "answered" else Change("")
    refused = None
    if changes and changes[0].what == EventKind.REFUSED:
        refused = uncoded.cause_of_refusal(changes.pop(0).text)
    error = getattr(getattr(line.message, "observation", line.message), "error", None)
    ok = error is None if operation else None
    return Entry(
        what="" if ok is None else "ok" if ok else "failed",
        node=about.node,
        attempt=about.attempt,
        operation=operation,
        kind=answer.kind,
        seconds=answer.seconds,
        text=uncoded.strip_operation_prefix(describe_message_safely(line.message), operation),
        sequence=line.sequence,
        at=line.at,
        message=getattr(line.message, "message_type", type(line.message).__name__),
        ok=ok,
        refused=refused,
        changes=tuple(changes),
    )


def _changes_caused_by(replayed: ReplayedLine) -> Iterator[Change]:
    """Yield the consequences of a replayed message: first the provider calls that it started or
    ended, then the events that it caused.
    """
    for step in replayed.steps:
        effect, operation, kind = step.effect, step.effect.operation, kind_of(step.effect.command)
        condition = ", only if it exists already" if is_adopt_only(effect.command) else ""
        about = effect.node, operation.attempt, str(operation), kind, step.seconds
        yield Change(step.what, *about, f"{OPERATIONS[kind]}{condition}")
    nodes = {change.node: change.after for change in replayed.changes}
    for event in replayed.events:
        node = nodes.get(event.node) if event.node else None
        reason = node.retry.last_error if node and event.kind in FAILURE_KINDS else None
        is_unwanted = event.kind is EventKind.DELETING and node and not node.record.failed_at
        text = f"{event.text}: the wanted nodes have changed" if is_unwanted else event.text
        yield Change(event.kind, event.node, event.attempt, text=text, reason=reason)
    if replayed.raised is not None:
        yield Change("warning", text=f"a defect: {replayed.raised}")


class TraceSummary(Struct, frozen=True, tag="summary", tag_field="type"):
    """The statistics about a trace file that `trace --summary` prints.

    Each tuple of rows is a table, whose columns are defined by an SQL query in `summary.py`.  If
    the file cannot be read, `trace --json` prints this object with `error` set, even without
    `--summary`.
    """

    file: str
    exit_code: int = 0
    error: str | None = None
    run_id: int | None = None
    started_at: datetime | None = None
    ended_at: datetime | None = None
    messages: dict[str, int] = {}
    refused: int = 0
    nodes: tuple[Row, ...] = ()
    groups: tuple[Row, ...] = ()
    phases: tuple[Row, ...] = ()
    group_phases: tuple[Row, ...] = ()
    reasons: tuple[Row, ...] = ()
    operations: tuple[Row, ...] = ()
    slowest: tuple[Row, ...] = ()

    def __str__(self) -> str:
        """Format the summary's tables as text, leaving out the per-group tables."""
        parts = []
        for title in ("nodes", "reasons", "phases", "operations", "slowest"):
            if rows := getattr(self, title):
                more = f", the first {ROWS_MAX} of {len(rows)}" if len(rows) > ROWS_MAX else ""
                parts.append(f"\n{title}{more}\n{_format_table(rows[:ROWS_MAX])}")
        return "\n".join(parts)


class ReplayReport(Struct, frozen=True, tag="replay", tag_field="type"):
    """The report of `replay`, which says whether rerunning a trace gave the recorded decisions.

    `story` lists the messages about one node: the node given with `--node`, or else the one at
    which the replay diverged.
    """

    file: str
    exit_code: int = 0
    equal: bool = False
    error: str | None = None
    run_id: int | None = None
    seed: int | None = None
    format: int | None = None
    versions: dict[str, str] = {}
    messages: int = 0
    compared: int = 0
    passes: int = 0
    plans_compared: int = 0
    effects: int = 0
    effects_compared: int = 0
    defects: int = 0
    started_at: datetime | None = None
    ended_at: datetime | None = None
    nodes: int = 0
    ready: int = 0
    difference: Difference | None = None
    altered_line: int | None = None
    torn: str | None = None
    advice: str | None = None
    until: int | None = None
    state: Row | None = None
    before: tuple[Entry, ...] = ()
    story: tuple[Entry, ...] = ()

    def __str__(self) -> str:
        """Return a short summary of whether replaying the trace gave the recorded results.

        It omits the detailed fields (`state`, `before` and `story`), which the caller prints
        separately.
        """
        verdict = "EQUAL: every message led to the same"
        if self.difference is not None:
            verdict = f"DIFFERS at {self.difference}"
        elif self.altered_line is not None:
            verdict = f"ALTERED: line {self.altered_line} is not as it was written"
        compared = f"run {self.run_id}: {self.compared} states, {self.plans_compared} plans"
        if self.format != TRACE_VERSION:
            compared = (
                f"run {self.run_id}: {self.messages} messages; the trace has an older format, so "
                "only provider calls and the main fields of nodes were compared"
            )
        notes = map(joined_lines, filter(None, (self.torn, self.advice)))
        return "\n".join([compared, _colour_text(verdict, 32 if self.equal else 31), *notes])


def _colour_text(text: str, code: int | None) -> str:
    """Return the text on one line, in the ANSI colour `code` unless that is None."""
    return joined_lines(text) if code is None else f"\x1b[{code}m{joined_lines(text)}\x1b[0m"


def _format_table(rows: Sequence[Row]) -> str:
    """Format the rows as a table, without empty columns."""
    names = [name for name in rows[0] if any(row[name] is not None for row in rows)]
    heads = [name.removesuffix("_seconds").replace("_", " ").upper() for name in names]
    return aligned_table(heads, [[_format_cell(row[name], name) for name in names] for row in rows])


def _format_cell(value: object, name: str = "") -> str:
    """Format a value for the column `name` of a trace's summary.  Floats are taken as seconds."""
    if isinstance(value, float):
        return format_duration(timedelta(seconds=value))
    text = str(value)
    if name in ("phase", "kind"):
        text = _CODES.get(text, text)
    return joined_lines(short_failure_cause(text) if name == "reason" else text)
