"""The entries of a run's journal, which `logs` and `events` also print with `--json`.

Programs rely on them: fields may be added, but not renamed or removed.
"""

from datetime import datetime

from msgspec import Struct
from msgspec.structs import force_setattr

from cluster_reconciler.messages.uncoded import cause_in_event, event_code_from_text


class LogLine(Struct, frozen=True, gc=False, tag_field="type", tag="log"):
    """One line of a node's output.  Lines are numbered separately for stdout and stderr, and for
    each attempt (a node's time on one machine).
    """

    at: datetime
    node: str
    attempt: int
    stream: str
    number: int
    text: str
    life: int = 0
    """How many times the node's command had been restarted on the same machine when it printed this
    line.
    """
    missing: int = 0
    """The number of output lines that were lost at this point of the log.  If it is not 0, `text`
    is a message about the gap.
    """


class RunEvent(Struct, frozen=True, gc=False, tag_field="type", tag="run_event"):
    """One event in a run's history.  `kind` is a value of `EventKind`."""

    at: datetime
    kind: str
    node: str | None
    attempt: int | None
    text: str
    details: str = ""
    """The failed command and its last output, to be shown after `text`."""
    exit_code: int | None = None
    host: str | None = None
    same_machine: bool = False
    """Whether the restart that this event reports happens on the same machine, rather than on a new
    one.
    """
    nodes: tuple[str, ...] = ()
    """The names of the jobs that have entered or left the run's queue.  An event with this field
    has no single `node`.
    """
    step: str = ""
    """The machine-readable code for what happened: a value of `Step`."""
    cause: str = ""
    """The error message of a failure event: its `text` without the part that says when it is
    retried.
    """
    result: str | None = None
    """In a RESULT event: "succeeded", "failed", "cancelled", "skipped" or "stopped"."""
    outputs: str | None = None
    """The folder of the job's fetched outputs, in a RESULT event."""
    provider: str | None = None
    """The provider of the node's attempt, if it is known."""

    def __post_init__(self) -> None:
        # An older reconciler's event has no `step`, so derive that from the text.
        if not self.step:
            force_setattr(self, "step", event_code_from_text(self.kind, self.text))
            if self.kind in {"failed", "retry"}:
                force_setattr(self, "cause", cause_in_event(self.text))
