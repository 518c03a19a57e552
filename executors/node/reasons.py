"""The texts that say why a command has ended or failed a check.

The keeper and the Docker provider both use them, so an end reads the same wherever the node runs.
"""

from __future__ import annotations

import errno
import re

from cluster_reconciler.executors.node.machine import describe_exit_code

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterable

DETAILS = "; its command: "
"""The separator between the cause of a failure and its details."""
LAST_LINES = 5
"""The number of a command's last output lines that are quoted in its failure message."""
SHOWN_MAX = 400
"""The maximum length of the command, and of each output line, quoted in a failure message.  It
keeps the message within the protocol's size limit.
"""
QUOTED_MAX = 120
"""The maximum length of the output line that is quoted in the one-line summary of a failure."""
BAR_END = r"\[[\d:]+(<[\d:?]+)?, [^]/]*/[^]]*]\s*$"
"""Matches the end of a tqdm progress bar, such as `[00:34<00:08, 1.17it/s]`, so that the bar is not
quoted as the reason why a command failed.
"""
FOOTER = r"\s*(Set the environment variable HYDRA_FULL_ERROR=|full_key:|(object|reference)_type=)"
"""Matches the lines that Hydra and OmegaConf print after the message of an error."""
NAMED_MAX = 3
SOON_S = 10.0
"""The run time below which a service that exits with 0 has probably forked into the background."""

STOPPED = "it was stopped"
STOPPED_BEFORE_START = "it was stopped before it began"
SHORTAGE = (
    "this computer is out of processes, open files or memory; "
    "end other programs or raise the limit (`ulimit -u`, `ulimit -n` or the cgroup's `pids.max`)"
)
POSTPONED = f"its start is postponed, which uses no try: {SHORTAGE}"
ANOTHER_BOOT = "it was started with another command or environment"
"""The reason for not taking over a running node whose command or environment has changed."""
NO_OUTPUT = "it printed nothing"
TIME_LIMIT = "did not end within its time_limit"
SETUP_TIME = "did not end within its setup_time"
INSTALL_IS_FIRST = (
    "`install` runs before `setup`; if the build needs that, replace `install` with "
    "`requirements`, and end `setup` with `pip install -e .`"
)
NOT_BUILT = "could not install "
MAKE_A_JOB = 'if it is meant to end, set restart = "on-failure"'
ENDED_AT = "cluster-reconciler: the command ended at line "
"""What a job's shell prints after a failure, followed by a number.  See `strict_shell.py`."""
GO_ON = "set +e +o pipefail"
CLOSED_PIPE = 141
RAISE = "if it needs longer, raise"
"""The advice in timeout messages, as in "if it needs longer, raise stop_time"."""
IGNORE_FAILURE = f"if that failure is harmless, begin the script with `{GO_ON};`"
FREE_DISK_SPACE = "`gc --disk` shows what can be removed"


def shorten_middle(text: str, length_max: int = SHOWN_MAX) -> str:
    """Cut out the middle of a long text.  The end is kept, because it usually says what
    went wrong."""
    head = length_max // 3
    return text if len(text) <= length_max else f"{text[:head]}…{text[head + 1 - length_max :]}"


def with_command_and_output(cause: str, command: str, last_lines: Iterable[str]) -> str:
    """Return `cause`, followed by the command and its last output.  The caller masks the
    secrets."""
    output = " | ".join(map(shorten_middle, last_lines))
    quoted = f"its last output: {output}" if output else NO_OUTPUT
    return f"{cause}{DETAILS}{shorten_middle(command)!r}; {quoted}"


def may_explain_failure(line: str) -> bool:
    """Return whether an output line could explain a failure, unlike a separator or a progress bar.

    `torchrun` ends its report with a separator, and tqdm redraws its bar after a traceback.
    """
    is_noise = re.match(f"{FOOTER}|{ENDED_AT}", line) or re.search(BAR_END, line[-SHOWN_MAX:])
    return any(map(str.isalnum, line)) and not is_noise


def exit_message(code: int, ran: float, last_words: str) -> str:
    """Return the message for a command that exited unexpectedly with `code` after `ran` seconds."""
    if code != 0:
        return f"{describe_exit_code(code)}: {last_words}"
    words = "the command must stay in the foreground" if ran < SOON_S else last_words
    return f"{describe_exit_code(code)}: {words}; {MAKE_A_JOB}"


def failed_line_hint(code: int, lines: Iterable[str], command: str) -> str:
    """Quote the line of `command` that the shell's output names, and say how to ignore failures."""
    numbers = re.findall(rf"{ENDED_AT}(\d{{1,9}})", "\n".join(lines))
    if not (code and numbers):
        return ""
    text = "".join(command.split("\n")[int(numbers[-1]) - 1 :][:1]).strip()
    hint = f"; line {numbers[-1]} failed: `{shorten_middle(text, QUOTED_MAX)}`"
    if code == CLOSED_PIPE:
        cause = "a program wrote to a pipe whose reader had exited"
        hint += f"; {cause}, which you can allow as in `{{ zcat data || true; }} | head`"
    return f"{hint}; {IGNORE_FAILURE}"


def left_running_message(commands: list[str], seconds: float) -> str:
    """Return the warning about background processes that were killed after a job's command exited.

    The caller masks the secrets.
    """
    named = ", ".join(
        f"`{shorten_middle(command, QUOTED_MAX)}`" for command in commands[:NAMED_MAX]
    )
    more = f" and {len(commands) - NAMED_MAX} more" if len(commands) > NAMED_MAX else ""
    return (
        f"killed what still ran {seconds:g} s after its command's exit: {named}{more}; files may "
        "be incomplete, so let the command `wait` for such processes, or end them itself"
    )


def time_limit_message(seconds: float, *, is_setup: bool) -> str:
    """Return the message for a command or setup that exceeded its time limit."""
    return f"{SETUP_TIME if is_setup else TIME_LIMIT} of {seconds:g} s"


def silence_limit_message(seconds: float) -> str:
    """Return the message for a command that has shown no sign of life for `seconds`."""
    return f"was silent for its silence_limit of {seconds:g} s"


def full_disk_advice(error: object) -> str:
    """Return a hint to run `gc --disk` if the error means that a disk is full, or else ""."""
    codes = f"{errno.ENOSPC}|{errno.EDQUOT}"
    # Match the message rather than `errno`, because errors from other hosts arrive only as text.
    words = rf"(?i)\[Errno ({codes})\]|no space left on device|dis[kc] quota exceeded"
    is_full = re.search(words, str(error))
    return f"; {FREE_DISK_SPACE}" if is_full else ""


def failed_build_message(
    code: int | None, error: str, *, has_requirements: bool, has_install: bool
) -> str:
    """Return the message for a failed build of a Python environment.  `code` is its exit code."""
    how = "" if code is None else f"the build {describe_exit_code(code)}: "
    if not has_install:
        what = "`requirements`"
    elif has_requirements:
        what = "the packages of `requirements` and `install`"
    else:
        what = "the packages of `install`"
    return f"{NOT_BUILT}{what}: {how}{shorten_middle(error) or NO_OUTPUT}{full_disk_advice(error)}"


def keeper_gone_message(*, has_booted: bool) -> str:
    """Return the message for a node whose supervisor (keeper) disappeared without recording a
    reason.

    `has_booted` says whether the machine has rebooted since the node started.
    """
    return "its machine has restarted" if has_booted else "its keeper has ended"


def verify_timeout_message(seconds: float, last_words: str) -> str:
    """Return the message for a pre-start check (the `verify` setting) that timed out.  `last_words`
    is an excerpt of its output.
    """
    return f"`verify` did not end within {seconds:g} s: {last_words}; {RAISE} verify_time"


def ready_command_timeout_message(seconds: float) -> str:
    """Return the message for one run of `ready.command` that timed out."""
    return f"`ready.command` did not end within {round(seconds, 1):g} s"


def not_ready_message(seconds: float, fault: str) -> str:
    """Return the message for a node that did not become ready within `ready.timeout`."""
    return f"was not ready within {seconds:g} s: {fault}"


def readiness_lost_message(times: int, fault: str) -> str:
    """Return the message for a ready node that then failed its readiness check `times` times."""
    return f"its check failed {times} times: {fault}" if times > 1 else f"its check failed: {fault}"


def trial_failed_message(seconds: float, fault: str) -> str:
    """Return the message for a node on trial whose check has failed for all of `ready.timeout`."""
    return f"its check failed for {seconds:g} s: {fault}"


def before_stop_killed_message(seconds: float) -> str:
    """Return the message for a `before_stop` command that was killed at its time limit of
    `seconds`.
    """
    return f"`before_stop` was killed after {seconds:g} s; {RAISE} stop_time"
