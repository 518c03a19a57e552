"""Puts the verdict on a task into words, for every subcommand and for the dashboard."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import assert_never

from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.verdicts import (
    AfterStep,
    CodeChanged,
    CommandChanged,
    Difference,
    Done,
    EnvFileChanged,
    InputChanged,
    NotDone,
    OldCheckpoint,
    OutputsGone,
    Reason,
    Stale,
    Verdict,
)

NAMED_MAX = 3
UNCHECKED = "not checked for changes"
GONE = "its outputs are gone"

_STEPS = {
    "not_done": "is not done",
    "other_tasks": "has other tasks now",
    "other_results": "has newer results",
    "stale": "is stale",
}


def reason_text(reason: Reason) -> str:
    """Describe why a result is stale, such as `data/train.csv has changed`."""
    match reason:
        case CodeChanged(files):
            return _have_changed(_paths(files) or ["the code"])
        case CommandChanged():
            return "the command or env has changed"
        case EnvFileChanged():
            return "env_file has changed"
        case InputChanged(name, files):
            # An input that is a single file has no path below its name.
            paths = [f"{name}/{path}" for path in _paths(files) if path not in {"", "."}]
            return _have_changed(paths or [name])
        case OldCheckpoint(changes):
            return f"continued from a checkpoint, since which {reasons_text(changes)}"
        case AfterStep(group, why):
            return f"after {group}, which {_STEPS[why]}"
        case OutputsGone():
            return GONE
        case _:
            assert_never(reason)


def reasons_text(reasons: Iterable[Reason]) -> str:
    """Describe in one line why results are out of date, giving only the first few distinct
    reasons.
    """
    return some([*dict.fromkeys(map(reason_text, dict.fromkeys(reasons)))], NAMED_MAX, "; ")


def remarks_on(done: Done) -> list[str]:
    """Return caveats for a result that counts as up to date.

    They say what could not be checked for changes, and which source files were added since the job
    ran.
    """
    remarks = []
    if done.unknown:
        parts = ("earlier steps" if part == "after" else part for part in done.unknown)
        remarks.append(f"{UNCHECKED}: {', '.join(parts)}")
    if done.added:
        remarks.append(f"added to the code since: {some(done.added, NAMED_MAX)}")
    return remarks


def verdicts_text(verdicts: Iterable[Verdict]) -> str:
    """Summarize a group's jobs, as in `9 done, 3 stale (train.py has changed), 4 not run`."""
    counts: Counter[type] = Counter()
    remarks: dict[str, None] = {}
    reasons: list[Reason] = []
    for verdict, count in Counter(verdicts).items():
        counts[type(verdict)] += count
        if isinstance(verdict, Done):
            remarks |= dict.fromkeys(remarks_on(verdict))
        elif isinstance(verdict, Stale):
            reasons += verdict.reasons
    parts = (
        (counts[Done], "done", some([*remarks], NAMED_MAX, "; ")),
        (counts[Stale], "stale", reasons_text(reasons)),
        (counts[NotDone], "not run", ""),
    )
    texts = (f"{count} {word}" + (why and f" ({why})") for count, word, why in parts if count)
    return ", ".join(texts) or "no tasks"


def _paths(files: Difference) -> list[str]:
    return [*files.changed, *files.removed, *files.added]


def _have_changed(names: Sequence[str]) -> str:
    return f"{some(names, NAMED_MAX)} {'has' if len(names) == 1 else 'have'} changed"
