"""Classifies messages that have no machine-readable code.  No other module may parse our texts.

They come from older journals and reconcilers, from plug-ins, and from keepers, whose packets and
whose stored reasons must stay as they are.  The patterns here match the released texts, and must
not be updated when a text is reworded.
"""

import re
from typing import NamedTuple

from cluster_reconciler.messages.codes import Step, WaitKind

_SCHEDULER = "the scheduler: "
_NOT_IN_QUEUE = (
    "an answer of|a listing|its next listing|the end of|the cause of|the image|the volumes of"
    "|the start of|its init container"
)
_WAITS = {
    WaitKind.SCHEDULER: f"{_SCHEDULER}({_NOT_IN_QUEUE})",
    WaitKind.QUEUE: _SCHEDULER,
    WaitKind.NEVER_STARTS: "a change, since its machine cannot start: ",
    WaitKind.CORDONED_SLOT: "a free place.*`hosts resume ",
    WaitKind.SLOT: "a free place",
    WaitKind.CORDONED_GPUS: r"\d+ free [^(]*GPU.*`hosts resume ",
    WaitKind.GPUS: r"\d+ free [^(]*GPU",
    WaitKind.PARALLEL: r"its turn \(parallel",
    WaitKind.TURN: "its turn",
    WaitKind.RESTART: "its restart",
    WaitKind.GANG: "its gang",
    WaitKind.FETCH: "the fetch of its outputs: ",
    WaitKind.POLL: "the next (look|try)|(the address of )?its machine$",
    WaitKind.ATTEMPT_ID: "an attempt id, ",
    WaitKind.AFTER: "(?!its ready command ).* to succeed$",
    WaitKind.NAMED_NODES: ".* to be running$",
}
"""For each `WaitKind`, a regular expression that recognises it at the start of the text that says
what a node waits for.  The first match is used.
"""

_TRANSIENT = (
    "failed: (no heartbeat|its (connection|machine|provider)|it did not) "
    "|the provider (did|could) not "
)
_STEPS = {
    "stage": {
        Step.QUEUED: "queued: it waits for ",
        Step.LEFT_QUEUE: "its turn has come$",
        Step.UNQUEUED: "no longer queued: ",
        Step.MACHINE_CREATED: "its machine has no address yet$",
        Step.MACHINE_REACHABLE: "its machine can be reached$",
        Step.START_BEGINS: "its start begins$",
        Step.COMMAND_RUNS: "its command (starts|runs)$",
        Step.DONE_BEFORE_GANG: "its command has exited with code 0$",
        Step.STOPPING: "stopping its command",
    },
    "progress": {
        Step.SETUP_BEGINS: "running its setup$",
        Step.SETUP_DONE: "its setup is done",
        Step.STOPPING: "stopping its command",
        Step.FETCHING: "fetching its outputs",
    },
    "warning": {
        Step.OUTPUTS_LOST: "its outputs were not fetched: ",
        Step.NAME_COLLISION: ".* under another owner",
    },
    "failed": {Step.TRANSIENT_FAILURE: _TRANSIENT},
    "retry": {
        Step.TRANSIENT_FAILURE: _TRANSIENT,
        Step.FETCH_FAILED: "its outputs cannot be fetched",
    },
    "blocked": {Step.NEVER_STARTS: "its machine cannot start: "},
    "converged": {Step.CONVERGED_WITH_JOBS: ".*, queued or done"},
}
"""Patterns for classifying events from older reconcilers, which have text but no `Step` code.  For
example, a "stage" event with the text "its turn has come" gets `Step.LEFT_QUEUE`.
"""

_COMMAND = "; its command: "
_OUTPUT = "; its last output: "
_ENDS_OF_COMMANDS = ("exited with ", "was ended by ", "was stopped ", "`setup` ")


def wait_kind_of(text: str) -> WaitKind:
    """Return the category of what a node waits for, given the text of its status.  This is for
    plug-ins and older reconcilers, which send only the text.
    """
    return next((kind for kind, words in _WAITS.items() if re.match(words, text)), WaitKind.OTHER)


def reason_in_queue(text: str) -> str:
    """Return why a node is queued, given its status text, without the prefix "the scheduler: "."""
    return text.removeprefix(_SCHEDULER)


def event_code_from_text(kind: str, text: str) -> Step:
    """Derive a machine-readable code, such as `machine_created`, from an event's message.

    This is for events that lack a code, such as those from older reconcilers.
    """
    steps = _STEPS.get(kind, {})
    return next((step for step, words in steps.items() if re.match(words, text)), Step.OTHER)


def is_unknown_request_error(error: str) -> bool:
    """Return whether an older reconciler has refused a request that it does not know."""
    return error.startswith("the reconciler does not understand the request")


def is_mid_run_summary(summary_fault: str) -> bool:
    """Return whether a record's `summary_fault` says that its metrics were read while it ran."""
    # Versions 0.5.0 to 0.8.0 wrote "numbers".
    return summary_fault in {
        "the summary was copied while the job ran, and may lack its last numbers",
        "the summary was copied while the job ran, and may lack its last metrics",
    }


def has_hidden_texts(summary_fault: str) -> bool:
    """Return whether a record's `summary_fault` says that all its text values were masked."""
    return summary_fault == (
        "the job's secrets were unknown when it was recorded, so its texts are hidden"
    )


def cause_in_event(text: str) -> str:
    """Extract the cause from the text of a failure event that an older release has written.
    Trailing details, such as ", next try in ...", are dropped.
    """
    return re.split(rf"{_COMMAND}| \(restart |, next try in ", text)[0]


class SplitReason(NamedTuple):
    """A node's failure message, split into the cause and the part that quotes the command and its
    output.
    """

    cause: str
    details: str
    """The rest of a failure message after the cause, which quotes the command and its last output.
    It may be empty.
    """


def split_reason(reason: str) -> SplitReason:
    """Split a failure's reason into its cause and the details about the command and its output."""
    cause, mark, details = reason.partition(_COMMAND)
    return SplitReason(cause, mark + details)


def is_end_of_command(cause: str) -> bool:
    """Return whether a failure message describes the end of the node's command, such as "exited
    with ...", rather than another problem.
    """
    return cause.startswith(_ENDS_OF_COMMANDS)


def is_unrequested_exit(reason: str) -> bool:
    """Return whether this description of a command's end means that we did not stop the command: it
    exited by itself, or something else killed it.
    """
    return reason.startswith(("exited with ", "was ended by "))


def repeats_cause(earlier: str, later: str) -> bool:
    """Return whether a later failure reason only repeats the cause in an earlier one."""
    return split_reason(earlier).cause.startswith(split_reason(later).cause)


def is_wall_time_stop(reason: str) -> bool:
    """Return whether a command was stopped because its machine's wall time is near."""
    return reason.removeprefix("`setup` ").startswith("was stopped before its machine's wall time")


def may_be_end_of_machine(reason: str) -> bool:
    """Return whether the message about a command's end suggests that its whole machine was shutting
    down.
    """
    return reason.startswith(("its machine is being ended", "its keeper"))


def is_end_after_success(reason: str) -> bool:
    """Return whether `reason` says that a machine went away after its command had succeeded."""
    return reason == "its machine has ended after its command had succeeded"


def is_unattended_end(cause: str) -> bool:
    """Return whether a `Machine.cause` says that the machine ended for lack of a reconciler."""
    return cause == "it has ended by itself, because no reconciler was there within `unattended`"


def without_reason(described: str) -> str:
    """Cut the explanation from a trace entry: "lost: its machine is gone" becomes "lost"."""
    return described.partition(": ")[0]


def strip_operation_prefix(described: str, operation: str | None) -> str:
    """Remove the leading operation id, such as `op(4,2)`, from `described`, the text that describes
    a message in a trace.
    """
    return described.removeprefix(f"{operation} ")


def cause_of_refusal(text: str) -> str:
    """Extract REASON from a trace line of the form "MESSAGE refused, REASON".  Return any other
    line unchanged.
    """
    return text.partition(" refused, ")[2] or text


def format_refusal_trace_line(described: str, why: str) -> str:
    """Build the short trace line for a message that the cluster has ignored: "MESSAGE [refused:
    REASON]".

    `described` is the message as text, and `why` is the reason.  If they quote a failed command and
    its output, that part is cut, because the trace has already shown it.
    """
    # Replace "its start failed" with neutral wording, because the node may have been running
    # already when the failure was reported.
    cause = re.sub("^its start failed: ", "a failure is reported: ", split_reason(described).cause)
    why = without_reason(why) if why.startswith("it has failed already: ") else why
    return f"{cause} [refused: {why}]"


def node_in_failure(failure: str) -> str:
    """Return the node's name from a text that begins with `NODE: ` or `NODE failed first: `."""
    return failure.partition(" ")[0].removesuffix(":")


def is_kept_for_outputs(left: str) -> bool:
    """Return whether a machine was left undestroyed because its outputs had not been fetched.
    `left` is the saved text that describes the leftover machine.
    """
    return "outputs" in left


def gpu_device_list(gpus: str) -> str:
    """Return the device list from a provider's `gpus` detail: `0,1` from `0,1 (A100)`."""
    return gpus.partition(" (")[0]


def is_about_offers(topic: str) -> bool:
    """Return whether the topic of a `doctor` check concerns machines for rent or their prices."""
    return topic.startswith(("offers", "price"))


def command_and_output(details: str, cause: str = "") -> tuple[str, list[str]]:
    """Split the details of a failure message into the command and its last lines of output.

    Blank lines and traceback underlines (`^^^`) are dropped, and so is the last line if `cause`
    already quotes it.
    """
    command, _, output = details.removeprefix(_COMMAND).partition(_OUTPUT)
    lines = [line for line in output.split(" | ") if line.strip(" ~^")]
    if lines and cause.endswith(f": {lines[-1].strip()}"):
        lines.pop()
    return command.removesuffix("; it printed nothing"), lines


class TracebackFrame(NamedTuple):
    """The place at which a Python program has raised an exception."""

    file: str
    position: str
    """The line and the function, such as `line 2, in step`."""
    source: str


_FRAME = (
    r'(?:^| \| ) +File "((?:(?! \| ).)*)", (line \d+(?:, in \S+)?)'
    r'(?: \|  +(?! |File ")((?:(?! \|  +File ").)*?))??(?: \|  [ ~^]*)?'
    r" \| ((?:[\w<>]+\.)*_?[A-Z]\w*)(?:: |$| \| )"
)
"""Matches a traceback's last frame and the exception's name, in lines that ` | ` has joined."""


def last_traceback_frame(details: str, cause: str) -> TracebackFrame | None:
    """Find where the Python exception in the failure message `cause` was raised, from the traceback
    in `details`.  Return None if there is no such traceback.
    """
    # Remove the rank prefixes that PyTorch adds to each line.
    output = re.sub(r"\[rank\d+\]: ", "", details.partition(_OUTPUT)[2])
    for file, position, source, exception in reversed(re.findall(_FRAME, output)):
        # Match only the first 30 characters of the exception, because a long `cause` has had its
        # middle cut out.
        if exception[:30] in cause:
            return TracebackFrame(file, position, source)
    return None


_OWN_NOTE = re.compile(
    r"\[(keeper\] \d+ bytes are |cluster-reconciler\] |\d+ lines are not shown; "
    r"|lines that were not kept: |output that was not kept: "
    r"|the start of the log is gone, |any output after the reconciler's end )"
)


def is_note_from_this_tool(line: str, stream: str | None) -> bool:
    """Return whether this program, rather than the node's command, wrote this line of output."""
    # Treat every "[keeper] " line on stderr as the keeper's.  On stdout, the keeper only writes a
    # note about missing bytes, which `_OWN_NOTE` matches.
    if stream == "stderr" and line.startswith("[keeper] "):
        return True
    return _OWN_NOTE.match(line) is not None


def is_old_dropped_lines_marker(text: str) -> bool:
    """Return whether this line of saved output is the marker that version 0.2.0 wrote in place of
    lines that it dropped.
    """
    return text.startswith("[lines that were not kept: ")


class CauseAndAdvice(NamedTuple):
    """An error message, split into its cause and its advice."""

    cause: str
    advice: str
    """The part of an error message that tells the user what to do.  It may be empty."""


def split_at_last_semicolon(text: str) -> CauseAndAdvice:
    """Split an error message into cause and advice at its last semicolon."""
    cause, _, advice = text.rpartition("; ")
    return CauseAndAdvice(cause, advice) if cause else CauseAndAdvice(text, "")


def split_at_first_semicolon(text: str) -> CauseAndAdvice:
    """Split an error message into cause and advice at its first semicolon."""
    cause, _, advice = text.partition("; ")
    return CauseAndAdvice(cause, advice)


def strip_expected_prefix(text: str) -> str:
    """Return what a parser's error asks for: "a size" from "expected a size"."""
    return text.removeprefix("expected ")


def quoted_error(cause: str) -> str:
    """Return the command's own error text from a failure message.

    For example, "exited with code 1: KeyError: 'a'" gives "KeyError: 'a'".
    """
    return cause.partition(": ")[2]


def split_at_quoted_errors(text: str) -> list[str]:
    """Split a message into alternating parts: our own words at even indexes, and a command's quoted
    error or output at odd indexes.

    A semicolon ends an error, because advice may follow.
    """
    return re.split(rf"((?:exited with code \d+|was ended by SIG\w+): [^;\n]*|{_COMMAND}.*)", text)
