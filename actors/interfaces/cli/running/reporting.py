"""Prints the progress, results and errors of the subcommands for a running cluster."""

import sys
from collections.abc import Callable
from functools import wraps

from cluster_reconciler.actors.interfaces.cli import exit_codes, results
from cluster_reconciler.actors.interfaces.cli.arguments import Options, Verb
from cluster_reconciler.actors.interfaces.cli.job_events import JobEventCondenser
from cluster_reconciler.actors.interfaces.cli.output import (
    Output,
    as_json,
    terminal_width,
    wrap_sentences,
)
from cluster_reconciler.actors.interfaces.cli.running import tables
from cluster_reconciler.actors.runs.control import errors
from cluster_reconciler.actors.runs.control.api.costs import budget_advice
from cluster_reconciler.actors.runs.control.api.jobs import rerun_command
from cluster_reconciler.actors.runs.control.api.reports import ErrorReport, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.api.stale_jobs import stale_summary_lines
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.selection import (
    hint,
    locate_run_files,
    rerun_instruction,
)
from cluster_reconciler.actors.runs.control.client.waiting import leftover_messages, nodes_in_queues
from cluster_reconciler.actors.runs.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, saved_status_source
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.uncoded import reason_in_queue
lazy from cluster_reconciler.actors.runs.control.run_dir import recorded
lazy from cluster_reconciler.actors.runs.resume import history

_NOTABLE_KINDS = {"failed", "retry", "warning", "ready", "reaped", "progress"}
_NOTABLE_KINDS |= {"succeeded", "given_up", "fetched", "finished", "budget_spent"}
_CODES = {
    errors.NotUp: exit_codes.INVALID,
    errors.RequestRefused: exit_codes.INVALID,
    errors.NotReady: exit_codes.NOT_CONVERGED,
    errors.RunFailed: exit_codes.JOBS_FAILED,
    errors.OutOfBudget: exit_codes.BUDGET_SPENT,
    errors.BudgetUsedUp: exit_codes.BUDGET_SPENT,
}
NAMED_MAX, QUEUED_MAX = 20, 5


def with_error_reporting(verb: Verb, *, only: int | None = None) -> Verb:
    """Decorate a subcommand so that a ControlError becomes a message and an exit code.

    If `only` is given, it is the exit code for every error.
    """

    @wraps(verb)
    def run_and_report_errors(options: Options, output: Output) -> int:
        """Run the subcommand and return its exit code, printing any ControlError as a message."""
        try:
            return verb(options, output)
        except BrokenPipeError:
            # The reader of stdout has gone, so stop quietly.  `main` sees the write error in
            # `output.failure`, and turns this exit code into `READER_GONE`.
            return exit_codes.DONE
        except errors.ControlError as error:
            return print_error(error, options, output, only)

    return run_and_report_errors


def exit_code_for_error(error: Exception) -> int:
    """Return the exit code for a ControlError."""
    return _CODES.get(type(error), exit_codes.LEFT_OR_DIED)


def print_error(error: Exception, options: Options, output: Output, only: int | None) -> int:
    """Print the error with advice, and return the exit code for it.

    The argument `only`, if given, overrides that exit code.
    """
    code = only or exit_code_for_error(error)
    status = error.status if isinstance(error, errors.NotReady) else None
    if isinstance(error, errors.RunFailed) and not options.json:
        _print_results(error.status, options, output)
    output.inform_multiline(output.advice.without_repeats(str(error)))
    if options.json:
        output.data(as_json(ErrorReport(str(error), code, status)))
    elif isinstance(error, errors.OutOfBudget):
        run = error.status.run
        provider = locate_run_files(run).origin().default_provider
        again = rerun_command(run.file, background=run.background, provider=provider)
        output.inform_escaped(budget_advice(again if run.jobs and run.file else None))
    elif isinstance(error, errors.RunFailed):
        _print_rerun_hint(error.status, output)
    elif status is not None:
        _print_unready_nodes(status, options, output)
    return code


def print_report(text: str, options: Options, output: Output) -> None:
    """Print a table or summary on stdout.

    A foreground `run` subcommand prints it on stderr instead, because stdout has the job's output.
    """
    text = output.advice.without_repeats(output.complete_commands(text))
    text = wrap_sentences(text, _report_width(options))
    if _reports_on_stderr(options):
        output.inform(text, fit=False)
    else:
        output.data(text)


def _reports_on_stderr(options: Options) -> bool:
    """Return whether tables and summaries go to stderr, because stdout has the job's output."""
    return options.verb == "run" and not options.detach


def _report_width(options: Options) -> int | None:
    """Return the width of the terminal that gets tables and summaries, or None without one."""
    return terminal_width(sys.stderr if _reports_on_stderr(options) else sys.stdout)


def _print_results(status: RunStatus, options: Options, output: Output) -> None:
    table = [results.result_text(status, _report_width(options))] if status.run.jobs else []
    print_report("\n".join([*table, *tables.cost_lines(status)]), options, output)
    output.inform_escaped(*results.comparison_hints(status))
    output.alert(*tables.idle_machine_lines(status))


def _print_rerun_hint(status: RunStatus, output: Output) -> None:
    """Suggest the command that runs the failed jobs again, such as `up --resume`."""
    run = status.run
    if left := tables.killed_program_warnings(run):
        # Only the program has the state file.  `up` would run the jobs again.
        output.inform_escaped(*left)
        return
    folder = locate_run_files(status.run)
    can_restore = bool(run.file) and _would_revert_restore_results(folder)
    mode = Mode.STALE if can_restore else Mode.RESUME
    if run.state != "ended" and not status.is_warm:
        output.inform_escaped(
            results.rerun_hint(status, hint(folder, "restart --failed"), is_up=True)
        )
        output.inform_escaped(
            *results.fresh_start_hints(status, with_stale=can_restore, is_up=True)
        )
        if can_restore and results.has_running_service(status):
            output.inform_escaped(
                f"if an edit caused the failure, undo it, and use {hint(folder, 'apply')}, "
                "which keeps the run up"
            )
        elif can_restore:
            again = rerun_instruction(folder, run.file, background=run.background, mode=mode)
            output.inform_escaped(
                "to get the earlier results of the failed jobs back, undo your edit, "
                f"and use {hint(folder, 'down')} and then {again}"
            )
    elif run.file and not is_superseded(folder):
        again = rerun_instruction(folder, run.file, background=run.background, mode=mode)
        output.inform_escaped(results.rerun_hint(status, again, with_stale=can_restore))
        output.inform_escaped(*results.fresh_start_hints(status, with_stale=can_restore))


def _would_revert_restore_results(files: RunFiles) -> bool:
    """Return whether undoing an edit could bring back a job's earlier successful result.

    That applies if the job's later tries failed at once or never ran.  `up --stale` would then keep
    the earlier result.
    """
    records, own = recorded.records_of(files)
    starts = [start for start in records.starts if own and start.record.run == own.record.run]
    return history.has_restorable_success(starts)


def _print_unready_nodes(status: RunStatus, options: Options, output: Output) -> None:
    """Print the run's summary, the services that are not running, and failed or unfinished jobs."""
    calm, done = {"stopped", "running"}, {"succeeded", "skipped", "cancelled"}
    late = [n for n in status.nodes if n.state not in (calm | done if n.is_service else done)]
    late.sort(key=lambda node: (node.error is None, node.state == "queued"))
    print_report(tables.run_summary_line(status), options, output)
    if late:
        lines = tables.node_table_lines(late[:NAMED_MAX], status.at, width=_report_width(options))
        print_report("\n".join(lines), options, output)
    if len(late) > NAMED_MAX:
        print_report(f"and {len(late) - NAMED_MAX} more", options, output)
    output.alert(*tables.warning_lines(status))
    folder = locate_run_files(status.run)
    more = hint(folder, "status", *(node.node for node in late[:1]))
    down = hint(folder, "down")
    output.inform_escaped(
        f"the reconciler keeps running: {more} shows details, {down} ends the run"
    )


def progress_printer(
    options: Options, output: Output, files: RunFiles | None = None
) -> Callable[[RunEvent], None]:
    """Return a callback that prints notable events on stderr while a subcommand waits.

    If the run's `files` are given and stderr is a terminal, repetitive job events are omitted.
    """
    has_shown_abandon_hint = False
    jobs: dict[str, bool] = {}

    def is_job_group(name: str) -> bool:
        """Return whether the saved status lists this group as a job.  False without a terminal."""
        if files and not jobs and terminal_width(sys.stderr):
            stored = saved_status_source(Connection(files, None).current_files()).last_status()
            jobs.update((group.group, group.is_job) for group in stored.groups)
        return jobs.get(name, False)

    job_events = JobEventCondenser(is_job_group)

    def print_event(event: RunEvent) -> None:
        """Print a notable event on stderr, with advice if a node is queued or a download fails."""
        nonlocal has_shown_abandon_hint
        if event.kind in _NOTABLE_KINDS and not options.quiet:
            line = tables.event_line(event)
            if event.kind in {"warning", "budget_spent"}:
                output.alert(line)
            elif short := job_events.condense(event, event.kind, line):
                output.inform(output.advice.without_repeats(short))
            if event.step == Step.QUEUED and getattr(options, "detach", False):
                output.inform(
                    "the node is queued; Ctrl-C ends only this wait, and --no-wait skips it"
                )
            if event.step == Step.FETCH_FAILED and not has_shown_abandon_hint:
                has_shown_abandon_hint = True
                way_out = "to stop trying and discard the outputs, run `down --abandon-outputs`"
                output.inform(f"the download is retried while the node's machine exists; {way_out}")

    return print_event


def print_summary(status: RunStatus, options: Options, output: Output) -> int:
    """Print the run's summary after a successful change or wait, and return 0."""
    output.alert(*tables.warning_lines(status))
    if options.json:
        output.data(as_json(status))
    elif not options.quiet:
        output.report("\n".join([tables.run_summary_line(status), *tables.cost_lines(status)]))
        output.alert(*stale_summary_lines(status.nodes))
        _print_queued_nodes(status, output)
    return exit_codes.DONE


def print_power_off_advice(status: RunStatus, options: Options, output: Output) -> None:
    """Say whether the user may turn this computer off, highlighted if that risks work or money."""
    if not options.quiet:
        show = output.alert if tables.is_power_off_risky(status) else output.inform_escaped
        show(*tables.power_off_advice_summary(status))


def _print_queued_nodes(status: RunStatus, output: Output) -> None:
    """Tell the user which nodes are waiting in a scheduler's queue, and why."""
    if not (queued := nodes_in_queues(status)):
        return
    folder = locate_run_files(status.run)
    are, them = ("is", "it") if len(queued) == 1 else ("are", "them")
    output.inform(f"{counted(len(queued), 'node')} {are} queued:")
    for node in queued[:QUEUED_MAX]:
        output.inform_escaped(f"  {node.node}: {reason_in_queue(str(node.waits_for))}")
    if len(queued) > QUEUED_MAX:
        output.inform(f"  and {len(queued) - QUEUED_MAX} more")
    output.inform_escaped(f"{hint(folder, 'status')} and {hint(folder, 'wait')} follow {them}")


def print_success(status: RunStatus, options: Options, output: Output) -> int:
    """Print the results of a run whose jobs have all succeeded, and return the exit code."""
    output.alert(*status.unfetched, *leftover_messages(status))
    if options.json:
        output.data(as_json(status))
    elif not options.quiet:
        _print_results(status, options, output)
    return results.exit_code_for_run(status)
