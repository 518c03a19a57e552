"""Names each mode of a start as its user writes it: on the command line, or in Python."""

import shlex
from collections.abc import Mapping, Sequence

from cluster_reconciler.messages.start_mode import Mode

Wording = Mapping[Mode, str]
"""The words for each mode that resumes.  Advice takes one of these, and decisions never do."""

FLAGS: Wording = {Mode.RESUME: "--resume", Mode.STALE: "--stale", Mode.FAILED: "--failed"}
ARGUMENTS: Wording = {**FLAGS, Mode.RESUME: "resume=True", Mode.STALE: 'resume="stale"'}


def start_flags(mode: Mode, rerun: Sequence[str] = ()) -> list[str]:
    """Return the options of `up` that select this mode, and these jobs to run again."""
    is_implied = mode is Mode.PLAIN or (mode is Mode.RESUME and bool(rerun))
    flags = [] if is_implied else [FLAGS[mode]]
    for word in rerun:
        flags += [f"--rerun={word}"] if word.startswith("-") else ["--rerun", word]
    return flags


def flags_with(mode: Mode, rerun: Sequence[str]) -> Wording:
    """Return `FLAGS`, in which the start's own mode also names the jobs that it runs again."""
    if not rerun:
        return FLAGS
    return {**FLAGS, mode: shlex.join(start_flags(mode, rerun))}


def arguments_with(mode: Mode, rerun: Sequence[str]) -> Wording:
    """Return `ARGUMENTS`, in which the start's own mode also names the jobs that it runs again."""
    if not rerun:
        return ARGUMENTS
    stale = f"{ARGUMENTS[mode]}, " if mode is Mode.STALE else ""
    return {**ARGUMENTS, mode: f"{stale}rerun={[*rerun]}"}
