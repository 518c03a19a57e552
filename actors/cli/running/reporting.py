"""What the verbs for a running cluster print while they wait, and at their end."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.control.errors import ControlError, NotReady, NotUp, RequestRefused
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.reports import ErrorReport, RunEvent, RunStatus
from cluster_reconciler.actors.control.selection import hint
from cluster_reconciler.actors.system.text import printable

Verb = Callable[[Options, Output], int]

_NEWS = {"failed", "retry", "warning", "ready", "reaped", "progress"}
_CODES = {
    NotUp: exit_codes.INVALID,
    RequestRefused: exit_codes.INVALID,
    NotReady: exit_codes.NOT_CONVERGED,
}
NAMED_MAX = 20


def reported(verb: Verb) -> Verb:
    """Turn a ControlError into a message and an exit code."""

    @wraps(verb)
    def run(options: Options, output: Output) -> int:
        try:
            return verb(options, output)
        except BrokenPipeError:
            return exit_codes.DONE  # `main` takes the code from `output.failure`.
        except ControlError as error:
            code = _CODES.get(type(error), exit_codes.LEFT_OR_DIED)
            status = error.status if isinstance(error, NotReady) else None
            output.say("\n".join(map(printable, str(error).split("\n"))))
            if options.json:
                output.data(as_json(ErrorReport(str(error), code, status)))
            elif status is not None:
                _tell_late(status, output)
            return code

    return run


def _tell_late(status: RunStatus, output: Output) -> None:
    late = [node for node in status.nodes if node.state not in {"running", "stopped"}]
    late = sorted(late, key=lambda node: node.error is None)[:NAMED_MAX]
    output.data(tables.headline(status))
    if late:
        output.data("\n".join(tables.nodes_lines(late, status.at)))
    folder = RunFolder(Path(status.run.folder))
    more, down = hint(folder, "status", *(node.node for node in late[:1])), hint(folder, "down")
    output.say(printable(f"the reconciler goes on: {more} tells more, {down} ends the run"))


def progress(options: Options, output: Output) -> Callable[[RunEvent], None]:
    """Prints the events of a wait on stderr."""

    def tell(event: RunEvent) -> None:
        if event.kind in _NEWS and not options.quiet:
            output.say(tables.event_line(event))

    return tell


def tell_result(status: RunStatus, options: Options, output: Output) -> int:
    """Print the end of a change or a wait."""
    for warning in status.warnings:
        output.say(printable(f"warning: {warning}"))
    if options.json:
        output.data(as_json(status))
    elif not options.quiet:
        output.data(tables.headline(status))
    return exit_codes.DONE
