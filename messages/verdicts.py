"""Whether a task is done, stale or not done, and why.  `decider/freshness.py` decides that."""

from typing import Literal

from msgspec import Struct


class Difference(Struct, frozen=True):
    """The paths of the files that differ between two versions of a folder."""

    changed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()


class CodeChanged(Struct, frozen=True):
    """The files in `copy` have changed.  `files` is empty if their names are unknown."""

    files: Difference = Difference()


class CommandChanged(Struct, frozen=True):
    """The command has changed, or its setup, image or variables."""


class EnvFileChanged(Struct, frozen=True):
    """A variable in `env_file` has changed that is not secret."""


class InputChanged(Struct, frozen=True):
    """The content of an input has changed.  `files` is empty if their names are unknown."""

    name: str
    files: Difference = Difference()


Change = CodeChanged | CommandChanged | EnvFileChanged | InputChanged


class OldCheckpoint(Struct, frozen=True):
    """The job continued from a checkpoint that was saved before these changes."""

    changes: tuple[Change, ...]


class AfterStep(Struct, frozen=True):
    """What the job got from a group in its `after` no longer holds."""

    group: str
    why: Literal["not_done", "other_tasks", "other_results", "stale"]


class OutputsGone(Struct, frozen=True):
    """The job's fetched outputs have been removed."""


Reason = Change | OldCheckpoint | AfterStep | OutputsGone

Part = Literal["code", "command", "env_file", "inputs", "after", "checkpoint"]
"""The name of a field of `MadeFrom`."""


class Done(Struct, frozen=True):
    """The task has succeeded, and nothing that it was made from is known to have changed."""

    unknown: tuple[Part, ...] = ()
    """The parts that could not be compared."""
    added: tuple[str, ...] = ()
    """The files that have been added to `copy` since, such as a saved table."""


class Stale(Struct, frozen=True):
    """The task has succeeded, but its result is out of date."""

    reasons: tuple[Reason, ...]


class NotDone(Struct, frozen=True):
    """The task has not succeeded."""

    reasons: tuple[Reason, ...] = ()
    """Why the work of its last try, such as a checkpoint, is out of date."""


Verdict = Done | Stale | NotDone
