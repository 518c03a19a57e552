"""The subcommands for a running cluster.  Each calls the client, and prints its result."""

import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.output import (
    Output,
    as_json,
    sanitize_line,
    terminal_width,
    wrap_sentences,
)
from cluster_reconciler.actors.interfaces.cli.repeated_advice import RepeatedAdviceFilter
from cluster_reconciler.actors.interfaces.cli.running import tables
from cluster_reconciler.actors.interfaces.cli.running.fitting import (
    fit_status_to_screen,
    shorten_status,
)
from cluster_reconciler.actors.interfaces.cli.running.reporting import (
    print_report,
    print_success,
    print_summary,
    progress_printer,
    with_error_reporting,
)
from cluster_reconciler.actors.interfaces.cli.running.uncollected import with_uncollected_results
from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.costs import (
    cost_line,
    has_cost_or_budget,
    spend_by_provider_text,
    spent_text,
)
from cluster_reconciler.actors.runs.control.api.jobs import (
    is_budget_spent,
    job_nodes,
    relative_if_under_cwd,
)
from cluster_reconciler.actors.runs.control.api.reports import (
    DownReport,
    FetchReport,
    LogLine,
    Quote,
    RunList,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.short_status import unlisted_tasks
from cluster_reconciler.actors.runs.control.api.stale_jobs import stale_summary_lines
from cluster_reconciler.actors.runs.control.client import selection
from cluster_reconciler.actors.runs.control.client.live import LookUp, create_run_reader
from cluster_reconciler.actors.runs.control.client.run import Run, connection_of
from cluster_reconciler.actors.runs.control.client.tables import all_results, needed_columns
from cluster_reconciler.actors.runs.control.client.waiting import (
    unfetched_output_lines,
    why_jobs_cannot_finish,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, NotUp, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    RunFiles,
    StoredSource,
    as_folder,
    saved_status_source,
)
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import ShapeError, Step
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.uncoded import is_kept_for_outputs, is_note_from_this_tool
lazy from cluster_reconciler.actors.interfaces.cli.running.result_table import (
    as_csv,
    as_plain_text,
    as_terminal_text,
)
lazy from cluster_reconciler.actors.interfaces.cli.up.consent import confirm_price, quote_lines
lazy from cluster_reconciler.actors.interfaces.cli.up.detached import take_over_to_wait
lazy from cluster_reconciler.actors.interfaces.cli.up.restart import restart_reconciler
lazy from cluster_reconciler.actors.runs.control.client.all_runs import list_runs
lazy from cluster_reconciler.actors.runs.control.client.teardown import cleanup_retry_advice
lazy from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
lazy from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
lazy from cluster_reconciler.actors.runs.manager.given_up import clean_up_abandoned_nodes
lazy from cluster_reconciler.actors.runs.manager.run_identity import (
    project_may_have_active_run,
    run_to_apply,
)
lazy from cluster_reconciler.messages.chosen_jobs import chosen_jobs

WATCH_INTERVAL_S = 0.5
_SHOWS_A_RUN = {"status", "logs", "events", "results"}


def print_log_lines(
    run: Run, names: list[str], lines: Iterable[LogLine], options: Options, output: Output
) -> bool:
    """Print the output of the nodes in `names` as `logs` does.  Return whether there was any."""
    values = run.node_values(*names)
    width = max(map(len, values), default=0)
    starts: dict[str, tuple[int, int]] = {}
    for line in lines:
        start = line.attempt, line.life
        if options.all and not options.json and starts.get(line.node, start) != start:
            output.inform(printable(f"--- {line.node} started again ---"))
        starts[line.node] = start
        row = values.pop(line.node, None)
        if row and not options.json:
            output.inform(printable(f"{line.node}: {row_text(row)}"))
        width = max(width, len(line.node))
        head = "" if names == [line.node] else f"{printable(line.node):<{width}} | "
        at = f"{line.at.astimezone():%F %T} " if options.timestamps else ""
        text = as_json(line) if options.json else f"{head}{at}{sanitize_line(line.text)}"
        if is_note_from_this_tool(line.text, line.stream) and not options.json:
            output.inform(text, fit=False)
        else:
            output.data(text)
    return bool(starts)


def _raise_if_stdout_closed(output: Output) -> None:
    output.check_stdout_closed()
    if output.failure is not None:
        raise BrokenPipeError


def ps(options: Options, output: Output) -> int:
    """List the runs."""
    runs = list_runs(ended=options.all)
    table = tables.history_table if options.all else tables.runs_table
    output.data(as_json(RunList(runs)) if options.json else table(runs))
    if not options.json:
        output.inform_escaped(
            *tables.ps_warnings(runs),
            *tables.ended_program_warnings(),
            *(tables.older_runs_hint() if options.all else ()),
        )
    return DONE


def status_change_key(status: RunStatus) -> object:
    """Return the part of a status whose change makes `status --watch` print it again."""
    nodes = [
        replace(n, until=None, started_at=None, last_failure_at=None, usage=None)
        for n in status.nodes
    ]
    # Round the spend to whole dollars and drop its countdowns, so that the status is not reprinted
    # on every poll.
    spend = status.run.spend
    if spend:
        spend = replace(spend, total=spend.total // 1, stops_in=0, ends_in=0)
    return (
        status.run.state,
        status.run.pid,
        nodes,
        [
            *tables.unlisted_task_lines(status),
            *stale_summary_lines((), unlisted_tasks(status), with_remarks=True),
        ],
        status.differences,
        status.outdated_inputs,
        len(status.warnings),
        status.output,
        spend,
    )


@with_error_reporting
def status(options: Options, output: Output) -> int:
    """Show the run or one node.  Return 1 if the run has not ended but has no reconciler."""
    run, words = parse_run_and_arguments(
        options, output, most=1, results=True, look_up=with_uncollected_results
    )
    redraws = options.watch and output.stdout_is_terminal and not options.json
    reader = create_run_reader(connection_of(run), with_uncollected_results, short=True)

    def read_status() -> RunStatus:
        """Return the status to show, shortened unless the user named a node or gave `--json`."""
        if words or options.json:
            return run.status(*words)
        return shorten_status(reader.status(None, details=True))

    def fit(text: str) -> str:
        """Complete the suggested commands in a line about one node, and wrap the line."""
        return wrap_sentences(output.complete_commands(text), terminal_width(sys.stdout))

    current = read_status()
    shown = None
    while True:
        is_node = bool(words) and [node.node for node in current.nodes] == words
        complete = output.complete_commands
        of_node = partial(
            tables.single_node_status_lines, verbose=options.verbose > 0, complete=fit
        )
        of_run = partial(
            tables.status_lines, width=terminal_width(sys.stdout), verbose=options.verbose > 0
        )
        text = "\n".join(of_node(current) if is_node else map(complete, of_run(current)))
        if not (is_node or options.verbose):
            # Use a new filter, because each redraw replaces the earlier one.
            text = RepeatedAdviceFilter().without_repeats(text)
        news = status_change_key(current)
        if redraws:
            width, height = shutil.get_terminal_size()
            lines = fit_status_to_screen(text, current, width, height)
            output.data("\x1b[H\x1b[J" + "\n".join(lines))
        elif news != shown:
            text = (
                tables.highlight_loss_and_cost_lines(text, current, complete)
                if output.stdout_has_colour
                else text
            )
            gap = "\n" if options.watch else ""
            # `fit` has wrapped a node's details.  Its last output must stay as it is.
            show = output.data if options.json or is_node else output.report
            show(as_json(current) if options.json else text + gap)
        if current.run.state == "ended":
            output.inform_escaped(*tables.killed_program_warnings(current.run))
            files = connection_of(run).current_files()
            if current.warnings and not options.json:
                # `over` holds the warnings that were saved while the run was active.  They no
                # longer apply, so print only the other warnings.
                over = saved_status_source(files).last_status().warnings
                output.inform_escaped(*(text for text in current.warnings if text not in over))
            if options.json or current.run.succeeded == current.run.jobs:
                return DONE
            if way := selection.resume_advice(files, background=current.run.background):
                output.inform_escaped(
                    f"raise budget.total; {way}" if is_budget_spent(current) else way
                )
            return DONE
        if not options.watch:
            return LEFT_OR_DIED if current.run.pid is None and not current.run.next_pass else DONE
        _raise_if_stdout_closed(output)
        time.sleep(WATCH_INTERVAL_S)
        try:
            current, shown = read_status(), news
        except RequestRefused as ended:
            output.inform_escaped(str(ended))
            return DONE


@with_error_reporting
def logs(options: Options, output: Output) -> int:
    """Print the nodes' output, prefixed with their names unless a single node was requested."""
    run, names = parse_run_and_arguments(options, output, ended=True)
    lines = run.logs(
        *names,
        tail=options.tail,
        previous=options.previous,
        all=options.all,
        follow=options.follow,
        idle=partial(_raise_if_stdout_closed, output),
    )
    files = connection_of(run).current_files()
    output.inform_escaped(*tables.out_of_date_warnings(saved_status_source(files).info(), "log"))
    unconnected = StoredSource(files).unconnected_nodes() if isinstance(files, RunFolder) else []
    selected = run.node_values(*names) if unconnected else {}
    if unread := [node for node in unconnected if node.node in selected]:
        output.inform_escaped(
            f"no live output from {join_first_few([node.node for node in unread])} yet: "
            f"{unread[0].node} waits for {unread[0].waits_for}"
        )
    has_lines = print_log_lines(run, names, lines, options, output)
    # If `files` is not a `RunFolder`, the run's folder was deleted, and we searched only the copies
    # of the logs in the outputs folder.  Tell the user why that search can find nothing.
    if not has_lines and options.tail != 0 and not isinstance(files, RunFolder):
        output.inform(
            "no log is kept: nothing was printed, the run had no outputs, or the log was removed "
            "from .results/logs in the outputs folder; another user's log can be read only after "
            "they have run `chmod -R a+rX` on .results"
        )
    return DONE


@with_error_reporting
def events(options: Options, output: Output) -> int:
    """Print the events of the run, or of some nodes."""
    run, names = parse_run_and_arguments(options, output, ended=True)
    for event in run.events(
        *names,
        tail=options.tail,
        steps=options.verbose > 0,
        follow=options.follow,
        idle=partial(_raise_if_stdout_closed, output),
    ):
        text = tables.event_line(event, dated=True, verbose=options.verbose > 0)
        if options.json:
            output.data(as_json(event))
        else:
            text = text if options.verbose else output.advice.without_repeats(text)
            output.report(output.complete_commands(text))
    return DONE


@with_error_reporting
def results(options: Options, output: Output) -> int:
    """Print the table of job results.  Failed jobs do not affect the exit code."""
    if options.csv and options.json:
        raise RequestRefused("--csv cannot be combined with --json")
    if options.descending and options.sort is None:
        raise RequestRefused("--descending requires --sort COLUMN")
    if options.all:
        table_of, names = all_results, [*filter(None, [options.run]), *options.names]
    else:
        run, names = parse_run_and_arguments(
            options, output, results=True, look_up=with_uncollected_results
        )
        table_of = run.results
    columns, over = (
        [name for text in given or () for name in text.split(",")]
        for given in (options.columns, options.mean_over)
    )
    width = None
    # Adjust only the text table: fit it to the terminal, and show the columns that it is sorted by.
    # CSV and JSON keep exactly the requested columns.
    if not (options.csv or options.json):
        width = terminal_width(sys.stdout)
        if columns:
            columns += options.sort or ()
    table = table_of(
        *names,
        sort=options.sort,
        descending=options.descending,
        columns=columns,
        mean_over=over,
        top=None if width else options.top,
    )
    output.alert(*table.warnings)
    if options.json:
        output.data(as_json(table.without_nan()))
    elif options.csv:
        output.data(as_csv(table))
    elif width:
        text = as_terminal_text(table, width, needed_columns(options.sort, columns), options.top)
        output.report(output.complete_commands(text))
    else:
        output.data(as_plain_text(table))
    output.inform_escaped(*table.mixed_software, *table.pruning)
    if table.spent:
        output.inform_escaped(f"the run has spent about {spend_by_provider_text(table.spent)}")
    return DONE


@with_error_reporting
def apply(options: Options, output: Output) -> int:
    """Show what a shape file would change in the run, ask for confirmation, and apply it."""
    run, files = parse_run_and_arguments(options, output, most=1)
    file = files[0] if files else run.status(details=False).run.file
    plan = run.plan(file, restart=not options.no_restart)
    output.alert(*(text for text in plan.warnings if text not in plan.advice))
    later = [f"! {text} (needs `restart --reconciler`)" for text in plan.needs_restart]
    head = f"run {printable(run.name)}: {plan.summary if plan.changed else 'no changes'}"
    keeps = options.keep and run.status(details=False).ends_with_jobs
    kept = ["~ --keep: from now on the run goes on when its jobs have ended"] if keeps else []
    if keeps and not plan.changed:
        head += " to the nodes"
    price = quote_lines(plan.quote) if plan.quote else []
    outdated = () if plan.new_versions else plan.outdated_inputs
    unapplied = [f"! {text}" for text in (*plan.other_values, *outdated)]
    text = "\n".join([head, *plan.lines, *kept, *later, *unapplied, *price])
    if options.json:
        output.data(as_json(plan))
    else:
        output.report(output.complete_commands(text))
    if options.dry_run:
        return DONE
    if plan.changed and not options.yes:
        confirm("apply this?", text, "not applied", options, output)
    return _change_run_and_report(run, partial(run.apply, plan, keep=options.keep), options, output)


def confirm(question: str, plan: str, refusal: str, options: Options, output: Output) -> None:
    """Ask the user to confirm `plan`, and raise RequestRefused with `refusal` if they do not.

    The plan is shown again if it did not go to a terminal as text.
    """
    if not sys.stdin.isatty():
        raise RequestRefused("cannot ask for confirmation without a terminal; add --yes")
    if options.json or not sys.stdout.isatty():
        output.inform(plan)
    output.inform(f"{question} [y/N] ", end="", fit=False)
    if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
        raise RequestRefused(refusal)


@with_error_reporting
def scale(options: Options, output: Output) -> int:
    """Change the number of nodes in the given groups of a run."""
    run, words = parse_run_and_arguments(options, output, least=1)
    counts = {}
    for word in words:
        group, _, count = word.rpartition("=")
        if not group or not count.isdecimal() or len(count) > 18:
            raise RequestRefused(f"cannot scale: expected GROUP=N, such as worker=3, found {word}")
        if group in counts:
            raise RequestRefused(f"group {group} is named twice; give it one count")
        counts[group] = int(count)
    if not options.remove and (quote := run.quote(counts)):
        confirm_price(quote, options, output)
    return _change_run_and_report(
        run, partial(run.scale, counts, remove=options.remove), options, output
    )


@with_error_reporting
def stop(options: Options, output: Output) -> int:
    """Run the `stop` subcommand, which stops the given nodes or groups."""
    run, names = parse_run_and_arguments(options, output, least=1)
    return _change_run_and_report(
        run, partial(run.stop, *names), options, output, partial(_stop_notes, run)
    )


def _stop_notes(run: Run, status: RunStatus) -> Iterator[str]:
    """Yield notes on what `stop` means for the unfinished jobs that it has stopped."""
    if held := why_jobs_cannot_finish(connection_of(run), status):
        yield held
    elif any(group.is_job and group.stopped for group in status.groups):
        yield (
            "`up --resume` runs a stopped job again unless it has succeeded; `cancel` prevents that"
        )


@with_error_reporting
def cancel(options: Options, output: Output) -> int:
    """Cancel jobs, and print which jobs were cancelled."""
    run, words = parse_run_and_arguments(options, output, least=1, results=True)
    notes = partial(_messages_after_cancel, run, words)
    return _change_run_and_report(run, partial(run.cancel, *words), options, output, notes)


def _messages_after_cancel(run: Run, words: list[str], status: RunStatus) -> Iterator[str]:
    """Yield messages that say which jobs `cancel` has cancelled, and which had succeeded."""
    jobs, chosen = {job.node: job for job in job_nodes(status)}, []
    # Find the jobs that the arguments of `cancel` select.  Ignore an error about an unknown job,
    # because a concurrent `apply` may have just removed that job.
    with suppress(ShapeError):
        chosen = chosen_jobs(words, {name: job.values for name, job in jobs.items()})
    gangs = {jobs[name].group for name in chosen} & {g.group for g in status.groups if g.together}
    named = {*chosen}
    chosen = [name for name, job in jobs.items() if name in named or job.group in gangs]
    if done := [name for name in chosen if jobs[name].state == "succeeded"]:
        yield f"already succeeded, so not cancelled: {join_first_few(done)}"
    if given_up := [name for name in chosen if jobs[name].state in {"cancelled", "stopping"}]:
        yield f"cancelled: {join_first_few(given_up, 10)}; {run.hint('start', *words)} undoes that"
    if not status.failure:
        yield from _resume_hints(run, status)


@with_error_reporting
def start(options: Options, output: Output) -> int:
    """Start stopped or cancelled nodes.  If the run has ended, only undo `cancel`."""
    run, names = parse_run_and_arguments(options, output, least=1, results=True)
    return _change_run_and_report(
        run, partial(run.start, *names), options, output, partial(_resume_hints, run)
    )


def _resume_hints(run: Run, status: RunStatus) -> Iterator[str]:
    """If the run has ended with unfinished jobs, yield a hint on the command that runs them."""
    info = status.run
    if info.state == "ended" and info.succeeded + info.cancelled < info.jobs:
        again = selection.rerun_instruction(
            connection_of(run).current_files(), info.file, background=info.background
        )
        yield f"the run has ended; {again} runs the jobs that are left"


@with_error_reporting
def restart(options: Options, output: Output) -> int:
    """Restart nodes or the reconciler, or run the failed jobs again."""
    if options.new_machine:
        return _replace_machines(options, output)
    if options.reconciler:
        return restart_reconciler(options, output)
    if not options.failed:
        run, names = parse_run_and_arguments(options, output, least=1, results=True)
        code = _change_run_and_report(run, partial(run.restart, *names), options, output)
        output.alert(*connection_of(run).outdated_input_warnings())
        return code
    run, names = parse_run_and_arguments(options, output, results=True)
    current = run.status(details=False)
    # Do not print "no job has failed" for an ended run, because `rerun_failed` below raises its own
    # error for such a run.
    may_report = not options.quiet and current.run.state != "ended"
    among = (n for n in current.nodes if not names or {n.node, n.group} & {*names})
    failed = (
        n for n in among if n.result == "failed" or (n.is_job and n.failover and n.failover.awaits)
    )
    if not any(failed) and may_report:
        output.inform(
            "no job has failed among the named nodes and groups" if names else "no job has failed"
        )
    return _change_run_and_report(run, partial(run.rerun_failed, *names), options, output)


def _replace_machines(options: Options, output: Output) -> int:
    """Restart nodes on new machines, for `restart --new-machine`, and return the exit code.

    First warn that the nodes lose their files, and have the user confirm any price.
    """
    if options.failed or options.reconciler:
        other = "--failed" if options.failed else "--reconciler"
        raise RequestRefused(f"--new-machine cannot be combined with {other}")
    run, names = parse_run_and_arguments(options, output, least=1)
    price = connection_of(run).send_request(protocol.PriceReplace(tuple(names)))
    output.inform_escaped(
        f"new machines for {join_first_few(names)}: the nodes lose their files, "
        "except fetched `outputs`"
    )
    if isinstance(price, Quote):
        confirm_price(price, options, output)
    code = _change_run_and_report(
        run, partial(run.restart, *names, new_machine=True), options, output
    )
    if not options.no_wait:
        output.alert(*connection_of(run).outdated_input_warnings())
    return code


def _change_run_and_report(
    run: Run,
    call: Callable[..., RunStatus],
    options: Options,
    output: Output,
    notes: Callable[[RunStatus], Iterable[str]] = lambda _: (),
) -> int:
    """Perform an action such as `run.stop`, print the new status, and return the exit code.

    `call` is the action.  `notes(status)` gives further messages to print.
    """
    try:
        changed = call(wait=not options.no_wait, timeout=options.timeout)
        if not options.quiet:
            output.inform_escaped(*notes(changed))
        return print_summary(changed, options, output)
    except KeyboardInterrupt:
        output.inform(
            f"Ctrl-C ends only the wait; {run.hint('status')} shows the progress of the change"
        )
        raise


@with_error_reporting
def wait(options: Options, output: Output) -> int:
    """Wait until the run's jobs have ended or, if it has no jobs, until all nodes are running."""
    run, _ = parse_run_and_arguments(options, output, most=0, results=True)
    folder = connection_of(run).folder
    info = StoredSource(folder).info()
    is_alone = info.state == "unattended" and not (run.has_ended() or folder.is_ending())
    if is_alone and info.finishes_jobs and StoredSource(folder).results() is None:
        take_over_to_wait(folder, options, output)
    final = (run.wait_can_leave if options.can_leave else run.wait)(options.timeout)
    if options.can_leave and final.leaving and not final.finished:
        code = print_summary(final, options, output)
        output.inform_escaped(*() if options.quiet else tables.power_off_advice_lines(final))
        return code
    return (print_success if final.run.jobs else print_summary)(final, options, output)


@with_error_reporting
def fetch(options: Options, output: Output) -> int:
    """Carry out `fetch` for a run that is managed on this machine, by listing its output folders.

    Nothing needs downloading, because the reconciler fetches outputs automatically.
    """
    run, _ = parse_run_and_arguments(
        options, output, most=0, ended=True, look_up=with_uncollected_results
    )
    current = run.status(details=False)
    is_alone = current.run.pid is None and current.run.state not in {"ended", "running"}
    errors = [*current.unfetched, *(current.warnings if is_alone else ())]
    if not (options.quiet or is_alone):
        output.inform_escaped(
            f"run {run.name} has no controller, so outputs arrive here when their node ends"
        )
    folders = [node.outputs for node in current.nodes if node.outputs]
    return print_fetch_report(run.name, folders, errors, options, output)


def print_fetch_report(
    name: str, folders: list[str], errors: list[str], options: Options, output: Output
) -> int:
    """Print the fetched folders and any errors, and return the exit code of `fetch`."""
    code = LEFT_OR_DIED if errors else DONE
    output.inform_escaped(*errors)
    if options.json:
        output.data(as_json(FetchReport(name, tuple(folders), tuple(errors), code)))
    elif folders and not options.quiet:
        output.data("\n".join(printable(relative_if_under_cwd(folder)) for folder in folders))
    elif not (errors or options.quiet):
        output.inform("there are no new outputs")
    return code


def _print_current_cost(run: Run, output: Output) -> None:
    """Print what the run costs per hour and has cost so far, if it has paid machines.

    If the run has warned that another run uses the same name, repeat that warning.  This reads only
    the run's files, so it does not hang on an unresponsive reconciler.
    """
    spend = StoredSource(connection_of(run).folder).spend()
    if spend and spend.machines:
        output.inform(cost_line(spend))
    with suppress(ControlError):
        warnings = [event.text for event in run.events() if event.step == Step.NAME_COLLISION]
        output.inform_escaped(*warnings[-1:])


@with_error_reporting
def down(options: Options, output: Output) -> int:
    """End the run, if there is one.

    Returns 1 if machines may be left, or if outputs were lost without `--abandon-outputs`.
    """
    try:
        run, _ = parse_run_and_arguments(options, output, most=0)
    except NotUp as not_up:
        report = _report_nothing_to_take_down(not_up, options, output)
    else:
        if not options.quiet:
            _print_current_cost(run, output)
        report = run.down(options.timeout, abandon_outputs=options.abandon_outputs)
        _print_down_report(run, report, options, output)
    if options.json:
        output.data(as_json(report))
    is_lost = report.unfetched and not options.abandon_outputs
    return DONE if report.drained and not is_lost else LEFT_OR_DIED


def _report_nothing_to_take_down(not_up: NotUp, options: Options, output: Output) -> DownReport:
    """Handle `down` when no active run was found: tell the user, and return a report."""
    message = "\n".join([str(not_up), *selection.still_up_messages()])
    # Fail if a run may still be up, so that a script does not conclude that its machines are gone.
    if project_may_have_active_run():
        raise NotUp(message) from None
    output.inform_multiline(
        f"{message}\nnothing was changed; `gc FILE` looks for machines without a run"
    )
    name = options.run or "".join(options.names[:1])
    with suppress(RequestRefused):
        last = selection.find_run(name or None, ended=True)
        output.inform_escaped(*clean_up_abandoned_nodes(as_folder(last)))
    return DownReport(name, drained=True)


def _print_down_report(run: Run, report: DownReport, options: Options, output: Output) -> None:
    """Print the outcome of `down`: any machines or outputs left behind, the spend, and advice."""
    spend = report.spend if report.spend and has_cost_or_budget(report.spend) else None
    output.inform_escaped(*report.unfetched)
    if not report.drained and not report.unchecked:
        output.inform_escaped(
            *str(report.error).split("\n"), *(f"  {lease}" for lease in report.left)
        )
        retries = (
            cleanup_retry_advice(connection_of(run).folder) or f"{run.hint('down')} tries again"
        )
        output.inform_multiline(f"machines may be left{'' if run.has_ended() else f'; {retries}'}")
        if any(map(is_kept_for_outputs, report.left)):
            output.inform_escaped(f"{run.hint('down --abandon-outputs')} discards their outputs")
        if spend:
            output.inform(cost_line(spend))
    elif not options.json and not options.quiet:
        rest = f": {'no machine' if report.kept_outputs else 'nothing'} is left"
        if report.unchecked:
            rest = "" if report.drained else ", but machines may be left"
        spent = f"; {spent_text(spend)}" if spend else ""
        print_report(f"run {printable(report.name)} has ended{rest}{spent}", options, output)
    output.inform_escaped(*(f"not checked: {text}" for text in report.unchecked))
    output.inform_escaped(*unfetched_output_lines(report.kept_outputs))
    if run.has_ended() and not options.quiet:
        output.inform_escaped(
            *filter(None, [selection.resume_advice(connection_of(run).current_files())])
        )
    if options.run is None and not options.names:
        output.inform_escaped(*selection.still_up_messages(besides=connection_of(run).folder))


def parse_run_and_arguments(
    options: Options,
    output: Output,
    *,
    least: int = 0,
    most: int = sys.maxsize,
    ended: bool = False,
    results: bool = False,
    look_up: LookUp | None = None,
) -> tuple[Run, list[str]]:
    """Split a subcommand's positional arguments into (the run, the other arguments).

    For example, `restart demo worker-1` gives the run `demo` and `["worker-1"]`.  The subcommand
    takes from `least` to `most` other arguments, and any other number raises RequestRefused.

    The run's name is optional.  Unless `--run` is given, the first argument is taken as that name
    if there would otherwise be too many, or if it names a run and not a node or group of the
    current project.  The path of the run's shape file can take the place of its name.

    `ended` and `results` allow a run that has ended, as in `find_run`.
    """
    name = options.run
    words = list(options.names)
    if name is None and len(words) > least:
        changes = least > 0 or options.verb == "restart"
        past = ended or results
        is_run = len(words) > most or _first_argument_names_run(
            options, changes=changes, ended=past
        )
        name = words.pop(0) if is_run else None
    if not least <= len(words) <= most:
        cause = f"unexpected argument {words[most]}" if words else "missing node or group name"
        raise RequestRefused(f"{cause}; `{options.verb} --help` has an example")
    folder: RunFiles
    if name is None and words and options.verb == "apply":
        folder = run_to_apply(words[0])
    else:
        for_table = options.verb == "results"
        folder = selection.find_run(name, ended=ended, results=results, for_table=for_table)
    run = Run(
        folder,
        progress_printer(options, output, folder if options.verb == "wait" else None),
        look_up,
    )
    output.complete_commands = CommandSuggestions(folder).add_run_to_commands
    if name is None and options.verb in _SHOWS_A_RUN and selection.has_other_runs(folder):
        origin = folder.origin()
        file = (
            f" ({relative_if_under_cwd(origin.file)})"
            if origin.file and not origin.is_command
            else ""
        )
        output.inform_escaped(f"showing run {run.name}{file}; choose another with -r NAME or FILE")
    return run, words


def _first_argument_names_run(options: Options, *, changes: bool, ended: bool) -> bool:
    """Return whether a subcommand's first argument selects a run, rather than a node or group.

    With `ended`, past runs count too.  If the subcommand `changes` the run, an ambiguous argument
    raises RequestRefused.
    """
    first, *others = options.names
    folders: list[RunFiles] = [*active_run_folders()]
    if ended:
        # Search past runs only if the argument is no node or group of an active run, because
        # reading their records is slow.
        nodes = (
            n
            for run in selection.matching_runs(folders, None)
            for n in saved_status_source(run).last_status().nodes
        )
        if not any(first in {node.node, node.group} for node in nodes):
            folders += selection.past_runs()
    is_file = options.verb != "apply" and selection.is_shape_file_argument(first)
    if not (is_file or any(selection.matches_run_name_or_id(folder, first) for folder in folders)):
        return False
    project_run = None
    with suppress(RequestRefused):
        project_run = selection.find_run(None, ended=ended)
    groups = (
        {group.group for group in saved_status_source(project_run).last_status().groups}
        if project_run
        else _declared_groups()
    )
    if groups is None and changes and options.verb != "scale":
        raise RequestRefused(
            f"cannot tell whether {first} means a run or a group, because "
            f"{selection.current_project_file()} cannot be read; correct the file, "
            "or name the run with --run"
        )
    groups = groups or set()
    is_part = first in groups or (first[-1].isdigit() and first.rpartition("-")[0] in groups)
    if not is_part or options.verb in {"scale", "apply"}:
        return True
    if is_file:
        return False
    if changes:
        raise RequestRefused(f"{first} is both a run and a node or group; name the run with --run")
    return project_run is None or (
        bool(others) and selection.matches_run_name_or_id(project_run, first)
    )


def _declared_groups() -> set[str] | None:
    """Return the group names in the current project's file, or None if it cannot be read."""
    if (project := selection.current_project_file()) is None:
        return set()
    try:
        opener = trusted_opener(str(project))
        loaded = load_shape_with_provider(str(project), advises=False, opener=opener).loaded
    except RequestRefused:
        # Ignore an untrusted shape file, which must not affect how arguments are interpreted.
        return set()
    return {group.group_id for group in loaded.shape.groups} if loaded else None
