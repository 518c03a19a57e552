"""Names each start mode, such as `--resume`, as written on the command line or in Python."""

import shlex
from collections.abc import Mapping, Sequence

from cluster_reconciler.messages.start_mode import Mode

Wording = Mapping[Mode, str]
"""How the user writes each resuming mode.  It is used only in messages, never for decisions."""

FLAGS: Wording = {Mode.RESUME: "--resume", Mode.STALE: "--stale", Mode.FAILED: "--failed"}
ARGUMENTS: Wording = {**FLAGS, Mode.RESUME: "resume=True", Mode.STALE: 'resume="stale"'}


def up_flags_for_mode(mode: Mode, rerun: Sequence[str] = ()) -> list[str]:
    """Return the `up` options that select which jobs run, such as `--stale --rerun train`."""
    is_implied = mode is Mode.PLAIN or (mode is Mode.RESUME and bool(rerun))
    flags = [] if is_implied else [FLAGS[mode]]
    for word in rerun:
        flags += [f"--rerun={word}"] if word.startswith("-") else ["--rerun", word]
    return flags


def cli_flags_by_resume_mode(mode: Mode, rerun: Sequence[str]) -> Wording:
    """Map each resume mode to its command-line option, such as `--stale`, for use in messages.

    The text for `mode` also includes a `--rerun` option for each name in `rerun`.
    """
    if not rerun:
        return FLAGS
    return {**FLAGS, mode: shlex.join(up_flags_for_mode(mode, rerun))}


def python_args_by_resume_mode(mode: Mode, rerun: Sequence[str]) -> Wording:
    """Map each resume mode to its Python argument, such as `resume=True`, for use in messages.

    The text for `mode` also includes any `rerun=[...]` argument.
    """
    if not rerun:
        return ARGUMENTS
    stale = f"{ARGUMENTS[mode]}, " if mode is Mode.STALE else ""
    return {**ARGUMENTS, mode: f"{stale}rerun={[*rerun]}"}
