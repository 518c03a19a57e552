"""Prints the progress, results and errors of the subcommands for a running cluster."""

import sys
from collections.abc import Callable
from functools import wraps

from cluster_reconciler.actors.cli import exit_codes, results
from cluster_reconciler.actors.cli.arguments import Options, Verb
from cluster_reconciler.actors.cli.output import Output, as_json, terminal_width
from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.control import errors
from cluster_reconciler.actors.control.api.costs import budget_advice
from cluster_reconciler.actors.control.api.jobs import rerun_command
from cluster_reconciler.actors.control.api.reports import ErrorReport, RunEvent, RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import stale_lines
from cluster_reconciler.actors.control.client.selection import files_of, hint, rerun_of
from cluster_reconciler.actors.control.client.waiting import in_queues, remains_of
from cluster_reconciler.actors.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.uncoded import reason_in_queue

_NEWS = {"failed", "retry", "warning", "ready", "reaped", "progress"}
_NEWS |= {"succeeded", "given_up", "fetched", "finished", "budget_spent"}
_CODES = {
    errors.NotUp: exit_codes.INVALID,
    errors.RequestRefused: exit_codes.INVALID,
    errors.NotReady: exit_codes.NOT_CONVERGED,
    errors.RunFailed: exit_codes.JOBS_FAILED,
    errors.OutOfBudget: exit_codes.BUDGET_SPENT,
    errors.BudgetUsedUp: exit_codes.BUDGET_SPENT,
}
NAMED_MAX, QUEUED_MAX = 20, 5


def reported(verb: Verb, *, only: int | None = None) -> Verb:
    """Decorate a subcommand so that a ControlError becomes a message and an exit code.

    If `only` is given, it is the exit code for every error.
    """

    @wraps(verb)
    def run(options: Options, output: Output) -> int:
        try:
            return verb(options, output)
        except BrokenPipeError:
            return exit_codes.DONE  # `main` takes the code from `output.failure`.
        except errors.ControlError as error:
            return print_error(error, options, output, only)

    return run


def code_of(error: Exception) -> int:
    """Return the exit code for a ControlError."""
    return _CODES.get(type(error), exit_codes.LEFT_OR_DIED)


def print_error(error: Exception, options: Options, output: Output, only: int | None) -> int:
    """Print the error with advice, and return the exit code for it.

    The argument `only`, if given, overrides that exit code.
    """
    code = only or code_of(error)
    status = error.status if isinstance(error, errors.NotReady) else None
    if isinstance(error, errors.RunFailed) and not options.json:
        _print_results(error.status, options, output)
    output.inform_lines(str(error))
    if options.json:
        output.data(as_json(ErrorReport(str(error), code, status)))
    elif isinstance(error, errors.OutOfBudget):
        run = error.status.run
        provider = files_of(run).origin().default_provider
        again = rerun_command(run.file, background=run.background, provider=provider)
        output.inform_escaped(budget_advice(again if run.jobs and run.file else None))
    elif isinstance(error, errors.RunFailed):
        _print_rerun(error.status, output)
    elif status is not None:
        _print_late(status, options, output)
    return code


def print_report(text: str, options: Options, output: Output) -> None:
    """Print a table or summary on stdout.

    A foreground `run` subcommand prints it on stderr instead, because stdout has the job's output.
    """
    if _reports_on_stderr(options):
        output.inform(text, fit=False)
    else:
        output.data(text)


def _reports_on_stderr(options: Options) -> bool:
    return options.verb == "run" and not options.detach


def _report_width(options: Options) -> int | None:
    return terminal_width(sys.stderr if _reports_on_stderr(options) else sys.stdout)


def _print_results(status: RunStatus, options: Options, output: Output) -> None:
    table = [results.result_text(status, _report_width(options))] if status.run.jobs else []
    print_report("\n".join([*table, *tables.cost_lines(status)]), options, output)
    output.inform_escaped(*results.comparison_hints(status), *tables.warm_lines(status))


def _print_rerun(status: RunStatus, output: Output) -> None:
    run = status.run
    folder = files_of(status.run)
    if run.state != "ended" and not status.is_warm:
        output.inform_escaped(results.rerun_hint(status, hint(folder, "restart --failed")))
    elif run.file and not is_superseded(folder):
        output.inform_escaped(
            results.rerun_hint(status, rerun_of(folder, run.file, background=run.background))
        )


def _print_late(status: RunStatus, options: Options, output: Output) -> None:
    calm, done = {"stopped", "running"}, {"succeeded", "skipped", "cancelled"}
    late = [n for n in status.nodes if n.state not in (calm | done if n.is_service else done)]
    late.sort(key=lambda node: (node.error is None, node.state == "queued"))
    print_report(tables.headline(status), options, output)
    if late:
        lines = tables.nodes_lines(late[:NAMED_MAX], status.at, width=_report_width(options))
        print_report("\n".join(lines), options, output)
    if len(late) > NAMED_MAX:
        print_report(f"and {len(late) - NAMED_MAX} more", options, output)
    output.inform_escaped(*tables.warning_lines(status))
    folder = files_of(status.run)
    more = hint(folder, "status", *(node.node for node in late[:1]))
    down = hint(folder, "down")
    output.inform_escaped(f"the reconciler goes on: {more} tells more, {down} ends the run")


def progress(options: Options, output: Output) -> Callable[[RunEvent], None]:
    """Return a callback that prints notable events on stderr while a subcommand waits."""
    has_shown_abandon_hint = False

    def tell(event: RunEvent) -> None:
        nonlocal has_shown_abandon_hint
        if event.kind in _NEWS and not options.quiet:
            output.inform(tables.event_line(event))
            if event.step == Step.QUEUED and getattr(options, "detach", False):
                output.inform("it is queued; Ctrl-C ends only this wait, and --no-wait skips it")
            if event.step == Step.FETCH_FAILED and not has_shown_abandon_hint:
                has_shown_abandon_hint = True
                way_out = "`down --abandon-outputs` gives up"
                output.inform(f"it is tried again while its machine lasts; {way_out}")

    return tell


def print_summary(status: RunStatus, options: Options, output: Output) -> int:
    """Print the run's summary after a successful change or wait, and return 0."""
    output.inform_escaped(*tables.warning_lines(status))
    if options.json:
        output.data(as_json(status))
    elif not options.quiet:
        output.data("\n".join([tables.headline(status), *tables.cost_lines(status)]))
        output.inform_escaped(*stale_lines(status.nodes))
        _print_queued(status, output)
    return exit_codes.DONE


def _print_queued(status: RunStatus, output: Output) -> None:
    if not (queued := in_queues(status)):
        return
    folder = files_of(status.run)
    are, them = ("is", "it") if len(queued) == 1 else ("are", "them")
    output.inform(f"{counted(len(queued), 'node')} {are} queued:")
    for node in queued[:QUEUED_MAX]:
        output.inform_escaped(f"  {node.node}: {reason_in_queue(str(node.waits_for))}")
    if len(queued) > QUEUED_MAX:
        output.inform(f"  and {len(queued) - QUEUED_MAX} more")
    output.inform_escaped(f"{hint(folder, 'status')} and {hint(folder, 'wait')} follow {them}")


def print_success(status: RunStatus, options: Options, output: Output) -> int:
    """Print the results of a run whose jobs have all succeeded, and return the exit code."""
    output.inform_escaped(*status.unfetched, *remains_of(status))
    if options.json:
        output.data(as_json(status))
    elif not options.quiet:
        _print_results(status, options, output)
    return results.exit_code_of(status)
