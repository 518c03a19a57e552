"""The subcommands for a running cluster.  Each calls the client, and prints its result."""

# ruff: noqa: PLC0415  # most commands need none of these slow modules

import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.cli.output import Output, as_json, harmless, terminal_width
from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.cli.running.fitting import fitted, shortened
from cluster_reconciler.actors.cli.running.reporting import (
    print_report,
    print_success,
    print_summary,
    progress,
    reported,
)
from cluster_reconciler.actors.cli.running.uncollected import with_uncollected
from cluster_reconciler.actors.control.api.costs import (
    cost_line,
    is_priced,
    shares_text,
    spent_text,
)
from cluster_reconciler.actors.control.api.jobs import is_spent, jobs_of, short_path
from cluster_reconciler.actors.control.api.reports import (
    DownReport,
    FetchReport,
    LogLine,
    RunList,
    RunStatus,
)
from cluster_reconciler.actors.control.api.short_status import unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import stale_lines
from cluster_reconciler.actors.control.client import selection
from cluster_reconciler.actors.control.client.live import LookUp, reader_of
from cluster_reconciler.actors.control.client.run import Run, connection_of
from cluster_reconciler.actors.control.client.tables import all_results, needed_for
from cluster_reconciler.actors.control.client.teardown import keeps_trying
from cluster_reconciler.actors.control.client.waiting import kept_lines, why_held
from cluster_reconciler.actors.control.errors import ControlError, NotUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, run_folders
from cluster_reconciler.actors.control.run_dir.stored import (
    RunFiles,
    StoredSource,
    as_folder,
    saved_source,
)
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import ShapeError, Step
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.uncoded import is_kept_for_outputs, is_own_note

WATCH_S = 0.5


def print_lines(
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
        text = as_json(line) if options.json else f"{head}{at}{harmless(line.text)}"
        if is_own_note(line.text, line.stream) and not options.json:
            output.inform(text, fit=False)
        else:
            output.data(text)
    return bool(starts)


def _check_reader(output: Output) -> None:
    output.look_for_reader()
    if output.failure is not None:
        raise BrokenPipeError


def ps(options: Options, output: Output) -> int:
    """List the runs."""
    from cluster_reconciler.actors.control.client.all_runs import list_runs

    runs = list_runs(ended=options.all)
    table = tables.history_table if options.all else tables.runs_table
    output.data(as_json(RunList(runs)) if options.json else table(runs))
    if not options.json:
        output.inform_escaped(
            *tables.run_notes(runs), *(tables.record_notes() if options.all else ())
        )
    return DONE


def watched_part(status: RunStatus) -> object:
    """Return the part of a status whose change makes `status --watch` print it again."""
    nodes = [
        replace(n, until=None, started_at=None, last_failure_at=None, usage=None)
        for n in status.nodes
    ]
    # Reprint for the spend only once per dollar, not on every poll.
    spend = status.run.spend
    if spend:
        spend = replace(spend, total=spend.total // 1, stops_in=0, ends_in=0)
    return (
        status.run.state,
        nodes,
        [*tables.unlisted_lines(status), *stale_lines((), unlisted_in(status), with_remarks=True)],
        status.differences,
        len(status.warnings),
        status.output,
        spend,
    )


@reported
def status(options: Options, output: Output) -> int:
    """Show the run or one node.  Return 1 if the run has not ended but has no reconciler."""
    run, words = _run_and_words(options, output, most=1, results=True, look_up=with_uncollected)
    redraws = options.watch and output.stdout_is_terminal and not options.json
    reader = reader_of(connection_of(run), with_uncollected, short=True)

    def ask() -> RunStatus:
        if words or options.json:
            return run.status(*words)
        return shortened(reader.status(None, details=True))

    current = ask()
    shown = None
    while True:
        is_node = bool(words) and [node.node for node in current.nodes] == words
        of_node = partial(tables.node_lines, verbose=options.verbose > 0)
        of_run = partial(tables.status_lines, width=terminal_width(sys.stdout))
        text = "\n".join(of_node(current) if is_node else of_run(current))
        news = watched_part(current)
        if redraws:
            width, height = shutil.get_terminal_size()
            lines = fitted(text, current, width, height)
            output.data("\x1b[H\x1b[J" + "\n".join(lines))
        elif news != shown:
            gap = "\n" if options.watch else ""
            output.data(as_json(current) if options.json else text + gap)
        if current.run.state == "ended":
            files = connection_of(run).readable()
            if current.warnings and not options.json:  # Those from the run's own time are over.
                over = saved_source(files).last_status().warnings
                output.inform_escaped(*(text for text in current.warnings if text not in over))
            if options.json or current.run.succeeded == current.run.jobs:
                return DONE
            if way := selection.way_to_continue(files, background=current.run.background):
                output.inform_escaped(f"raise budget.total; {way}" if is_spent(current) else way)
            return DONE
        if not options.watch:
            return LEFT_OR_DIED if current.run.pid is None and not current.run.next_pass else DONE
        _check_reader(output)
        time.sleep(WATCH_S)
        try:
            current, shown = ask(), news
        except RequestRefused as ended:
            output.inform_escaped(str(ended))
            return DONE


@reported
def logs(options: Options, output: Output) -> int:
    """Print the nodes' output, prefixed with their names unless a single node was requested."""
    run, names = _run_and_words(options, output, ended=True)
    lines = run.logs(
        *names,
        tail=options.tail,
        previous=options.previous,
        all=options.all,
        follow=options.follow,
        idle=partial(_check_reader, output),
    )
    files = connection_of(run).readable()
    output.inform_escaped(*tables.behind_lines(saved_source(files).info(), "log"))
    has_lines = print_lines(run, names, lines, options, output)
    # A run without a folder is known only from its records.
    if not has_lines and options.tail != 0 and not isinstance(files, RunFolder):
        output.inform(
            "no log is kept: nothing was printed, the run had no outputs, or the log was removed "
            "from .results/logs in the outputs folder; another user's log can be read only after "
            "they have run `chmod -R a+rX` on .results"
        )
    return DONE


@reported
def events(options: Options, output: Output) -> int:
    """Print the events of the run, or of some nodes."""
    run, names = _run_and_words(options, output, ended=True)
    for event in run.events(
        *names,
        tail=options.tail,
        steps=options.verbose > 0,
        follow=options.follow,
        idle=partial(_check_reader, output),
    ):
        text = tables.event_line(event, dated=True, verbose=options.verbose > 0)
        output.data(as_json(event) if options.json else text)
    return DONE


@reported
def results(options: Options, output: Output) -> int:
    """Print the table of job results.  Failed jobs do not affect the exit code."""
    from cluster_reconciler.actors.cli.running.result_table import as_csv, as_fitted, as_text

    if options.csv and options.json:
        raise RequestRefused("--csv with --json: expected one of the two")
    if options.descending and options.sort is None:
        raise RequestRefused("--descending needs a column; add --sort COLUMN")
    if options.all:
        table_of, names = all_results, [*filter(None, [options.run]), *options.names]
    else:
        run, names = _run_and_words(options, output, results=True, look_up=with_uncollected)
        table_of = run.results
    columns, over = (
        [name for text in given or () for name in text.split(",")]
        for given in (options.columns, options.mean_over)
    )
    width = None
    if not (options.csv or options.json):  # Programs get only what they ask for.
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
    output.inform_escaped(*table.warnings)
    if options.json:
        output.data(as_json(table.without_nan()))
    elif options.csv:
        output.data(as_csv(table))
    elif width:
        output.data(as_fitted(table, width, needed_for(options.sort, columns), options.top))
    else:
        output.data(as_text(table))
    output.inform_escaped(*table.mixed_software)
    if table.spent:
        output.inform_escaped(f"the run has spent about {shares_text(table.spent)}")
    return DONE


@reported
def apply(options: Options, output: Output) -> int:
    """Show what a shape file would change in the run, ask for confirmation, and apply it."""
    run, files = _run_and_words(options, output, most=1)
    file = files[0] if files else run.status(details=False).run.file
    plan = run.plan(file, restart=not options.no_restart)
    from cluster_reconciler.actors.cli.up.consent import quote_lines

    for warning in plan.warnings:
        output.inform(warning)
    later = [f"! {text} (needs `restart --reconciler`)" for text in plan.needs_restart]
    head = f"run {printable(run.name)}: {plan.summary if plan.changed else 'no changes'}"
    keeps = options.keep and run.status(details=False).ends_with_jobs
    kept = ["~ --keep: from now on the run goes on when its jobs have ended"] if keeps else []
    if keeps and not plan.changed:
        head += " to the nodes"
    price = quote_lines(plan.quote) if plan.quote else []
    variables = [f"! {text}" for text in plan.other_values]
    text = "\n".join([head, *plan.lines, *kept, *later, *variables, *price])
    output.data(as_json(plan) if options.json else text)
    if options.dry_run:
        return DONE
    if plan.changed and not options.yes:
        if not sys.stdin.isatty():
            raise RequestRefused("there is no terminal to ask on, so nothing changes; add --yes")
        if options.json or not sys.stdout.isatty():
            output.inform(text)
        output.inform("apply this? [y/N] ", end="", fit=False)
        if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
            raise RequestRefused("not applied")
    return _change(run, partial(run.apply, plan, keep=options.keep), options, output)


@reported
def scale(options: Options, output: Output) -> int:
    """Change the number of nodes in the given groups of a run."""
    run, words = _run_and_words(options, output, least=1)
    counts = {}
    for word in words:
        group, _, count = word.rpartition("=")
        if not group or not count.isdecimal() or len(count) > 18:
            raise RequestRefused(f"expected GROUP=N, such as worker=3, found {word}")
        if group in counts:
            raise RequestRefused(f"group {group} is named twice; give it one count")
        counts[group] = int(count)
    if not options.remove and (quote := run.quote(counts)):
        from cluster_reconciler.actors.cli.up.consent import agree

        agree(quote, options, output)
    return _change(run, partial(run.scale, counts, remove=options.remove), options, output)


@reported
def stop(options: Options, output: Output) -> int:
    """Stop nodes, and say what follows if some of them are unfinished jobs."""
    run, names = _run_and_words(options, output, least=1)
    return _change(run, partial(run.stop, *names), options, output, partial(_stop_notes, run))


def _stop_notes(run: Run, status: RunStatus) -> Iterator[str]:
    if held := why_held(connection_of(run), status):
        yield held
    elif any(group.is_job and group.stopped for group in status.groups):
        yield "`up --resume` runs a stopped job again unless it has succeeded; `cancel` gives it up"


@reported
def cancel(options: Options, output: Output) -> int:
    """Give up jobs, and say which those are."""
    run, words = _run_and_words(options, output, least=1, results=True)
    notes = partial(_cancel_notes, run, words)
    return _change(run, partial(run.cancel, *words), options, output, notes)


def _cancel_notes(run: Run, words: list[str], status: RunStatus) -> Iterator[str]:
    from cluster_reconciler.messages.chosen_jobs import chosen_jobs  # slow

    jobs, chosen = {job.node: job for job in jobs_of(status)}, []
    with suppress(ShapeError):  # An `apply` may have removed them meanwhile.
        chosen = chosen_jobs(words, {name: job.values for name, job in jobs.items()})
    gangs = {jobs[name].group for name in chosen} & {g.group for g in status.groups if g.together}
    named = {*chosen}
    chosen = [name for name, job in jobs.items() if name in named or job.group in gangs]
    if done := [name for name in chosen if jobs[name].state == "succeeded"]:
        yield f"already succeeded, so not cancelled: {some(done)}"
    if given_up := [name for name in chosen if jobs[name].state in {"cancelled", "stopping"}]:
        yield f"cancelled: {some(given_up, 10)}; {run.hint('start', *words)} undoes that"
    yield from _resume_notes(run, status)


@reported
def start(options: Options, output: Output) -> int:
    """Start stopped or cancelled nodes.  If the run has ended, only undo `cancel`."""
    run, names = _run_and_words(options, output, least=1, results=True)
    return _change(run, partial(run.start, *names), options, output, partial(_resume_notes, run))


def _resume_notes(run: Run, status: RunStatus) -> Iterator[str]:
    """Yield how to run the remaining jobs, if the run has ended."""
    info = status.run
    if info.state == "ended" and info.succeeded + info.cancelled < info.jobs and not status.failure:
        again = selection.rerun_of(
            connection_of(run).readable(), info.file, background=info.background
        )
        yield f"the run has ended; {again} runs the jobs that are left"


@reported
def restart(options: Options, output: Output) -> int:
    """Restart nodes or the reconciler, or run the failed jobs again."""
    if options.reconciler:
        from cluster_reconciler.actors.cli.up.restart import restart_reconciler

        return restart_reconciler(options, output)
    if not options.failed:
        run, names = _run_and_words(options, output, least=1, results=True)
        return _change(run, partial(run.restart, *names), options, output)
    run, names = _run_and_words(options, output, results=True)
    current = run.status(details=False)
    may_report = not options.quiet and current.run.state != "ended"  # An ended run refuses.
    among = (n for n in current.nodes if not names or {n.node, n.group} & {*names})
    failed = (n for n in among if n.result == "failed" or (n.failover and n.failover.awaits))
    if not any(failed) and may_report:
        output.inform("no job has failed among these" if names else "no job has failed")
    return _change(run, partial(run.rerun_failed, *names), options, output)


def _change(
    run: Run,
    call: Callable[..., RunStatus],
    options: Options,
    output: Output,
    notes: Callable[[RunStatus], Iterable[str]] = lambda _: (),
) -> int:
    try:
        changed = call(wait=not options.no_wait, timeout=options.timeout)
        if not options.quiet:
            output.inform_escaped(*notes(changed))
        return print_summary(changed, options, output)
    except KeyboardInterrupt:
        output.inform(
            f"Ctrl-C ends only the wait; {run.hint('status')} shows how far the change is"
        )
        raise


@reported
def wait(options: Options, output: Output) -> int:
    """Wait until the run's jobs have ended or, if it has no jobs, until all nodes are running."""
    run, _ = _run_and_words(options, output, most=0, results=True)
    folder = connection_of(run).folder
    info = StoredSource(folder).info()
    is_alone = info.state == "unattended" and not (run.has_ended() or folder.is_ending())
    if is_alone and info.finishes_jobs and StoredSource(folder).results() is None:
        from cluster_reconciler.actors.cli.up.detached import take_over_to_wait

        take_over_to_wait(folder, options, output)
    final = (run.wait_can_leave if options.can_leave else run.wait)(options.timeout)
    if options.can_leave and final.leaving and not final.finished:
        code = print_summary(final, options, output)
        output.inform_escaped(*() if options.quiet else tables.leaving_lines(final))
        return code
    return (print_success if final.run.jobs else print_summary)(final, options, output)


@reported
def fetch(options: Options, output: Output) -> int:
    """Carry out `fetch` for a run that is managed on this machine, by listing its output folders.

    Nothing needs downloading, because the reconciler fetches outputs automatically.
    """
    run, _ = _run_and_words(options, output, most=0, ended=True, look_up=with_uncollected)
    current = run.status(details=False)
    is_alone = current.run.pid is None and current.run.state not in {"ended", "running"}
    errors = [*current.unfetched, *(current.warnings if is_alone else ())]
    if not (options.quiet or is_alone):
        output.inform_escaped(
            f"run {run.name} has no controller, so outputs arrive here when their node ends"
        )
    folders = [node.outputs for node in current.nodes if node.outputs]
    return print_fetched(run.name, folders, errors, options, output)


def print_fetched(
    name: str, folders: list[str], errors: list[str], options: Options, output: Output
) -> int:
    """Print the fetched folders and any errors, and return the exit code of `fetch`."""
    code = LEFT_OR_DIED if errors else DONE
    output.inform_escaped(*errors)
    if options.json:
        output.data(as_json(FetchReport(name, tuple(folders), tuple(errors), code)))
    elif folders and not options.quiet:
        output.data("\n".join(printable(short_path(folder)) for folder in folders))
    elif not (errors or options.quiet):
        output.inform("there are no new outputs")
    return code


def _print_rate(run: Run, output: Output) -> None:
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


@reported
def down(options: Options, output: Output) -> int:
    """End the run, if there is one.

    Returns 1 if machines may be left, or if outputs were lost without `--abandon-outputs`.
    """
    try:
        run, _ = _run_and_words(options, output, most=0)
    except NotUp as not_up:
        report = _down_without_run(not_up, options, output)
    else:
        if not options.quiet:
            _print_rate(run, output)
        report = run.down(options.timeout, abandon_outputs=options.abandon_outputs)
        _print_down(run, report, options, output)
    if options.json:
        output.data(as_json(report))
    is_lost = report.unfetched and not options.abandon_outputs
    return DONE if report.drained and not is_lost else LEFT_OR_DIED


def _down_without_run(not_up: NotUp, options: Options, output: Output) -> DownReport:
    from cluster_reconciler.actors.service.given_up import check_given_up
    from cluster_reconciler.actors.service.run_identity import may_be_up_here

    message = "\n".join([str(not_up), *selection.still_up_here()])
    if may_be_up_here():  # A script must not conclude that its machines are gone.
        raise NotUp(message) from None
    output.inform_lines(
        f"{message}\nnothing was changed; `gc FILE` looks for machines without a run"
    )
    name = options.run or "".join(options.names[:1])
    with suppress(RequestRefused):
        last = selection.find_run(name or None, ended=True)
        output.inform_escaped(*check_given_up(as_folder(last)))
    return DownReport(name, drained=True)


def _print_down(run: Run, report: DownReport, options: Options, output: Output) -> None:
    spend = report.spend if report.spend and is_priced(report.spend) else None
    output.inform_escaped(*report.unfetched)
    if not report.drained and not report.unchecked:
        output.inform_escaped(
            *str(report.error).split("\n"), *(f"  {lease}" for lease in report.left)
        )
        retries = keeps_trying(connection_of(run).folder) or f"{run.hint('down')} tries again"
        output.inform_lines(f"machines may be left{'' if run.has_ended() else f'; {retries}'}")
        if any(map(is_kept_for_outputs, report.left)):
            output.inform_escaped(f"{run.hint('down --abandon-outputs')} gives their outputs up")
        if spend:
            output.inform(cost_line(spend))
    elif not options.json and not options.quiet:
        rest = f": {'no machine' if report.kept_outputs else 'nothing'} is left"
        if report.unchecked:
            rest = "" if report.drained else ", but machines may be left"
        spent = f"; {spent_text(spend)}" if spend else ""
        print_report(f"run {printable(report.name)} has ended{rest}{spent}", options, output)
    output.inform_escaped(*(f"not checked: {text}" for text in report.unchecked))
    output.inform_escaped(*kept_lines(report.kept_outputs))
    if run.has_ended() and not options.quiet:
        output.inform_escaped(
            *filter(None, [selection.way_to_continue(connection_of(run).readable())])
        )
    if options.run is None and not options.names:
        output.inform_escaped(*selection.still_up_here(besides=connection_of(run).folder))


def _run_and_words(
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
    current project.

    `ended` and `results` allow a run that has ended, as in `find_run`.
    """
    name = options.run
    words = list(options.names)
    if name is None and len(words) > least:
        changes = least > 0 or options.verb == "restart"
        past = ended or results
        is_run = len(words) > most or _starts_with_run(options, changes=changes, ended=past)
        name = words.pop(0) if is_run else None
    if not least <= len(words) <= most:
        cause = f"{words[most]} is one word too many" if words else "a node or group is missing"
        raise RequestRefused(f"{cause}; `{options.verb} --help` has an example")
    folder: RunFiles
    if name is None and words and options.verb == "apply":
        from cluster_reconciler.actors.service.run_identity import run_to_apply

        folder = run_to_apply(words[0])
    else:
        for_table = options.verb == "results"
        folder = selection.find_run(name, ended=ended, results=results, for_table=for_table)
    return Run(folder, progress(options, output), look_up), words


def _starts_with_run(options: Options, *, changes: bool, ended: bool) -> bool:
    first, *others = options.names
    folders: list[RunFiles] = [*run_folders()]
    if ended:
        # Reading the records is slow, and needless for a node or group of a run that is up.
        nodes = (
            n
            for run in selection.candidates(folders, None)
            for n in saved_source(run).last_status().nodes
        )
        if not any(first in {node.node, node.group} for node in nodes):
            folders += selection.past_runs()
    if not any(selection.is_called(folder, first) for folder in folders):
        return False
    project_run = None
    with suppress(RequestRefused):
        project_run = selection.find_run(None, ended=ended)
    groups = (
        {group.group for group in saved_source(project_run).last_status().groups}
        if project_run
        else _declared_groups()
    )
    if groups is None and changes and options.verb != "scale":
        raise RequestRefused(
            f"{selection.current_project()} cannot be read, so {first} may be a run or one of its "
            "groups; correct the file, or name the run with --run"
        )
    groups = groups or set()
    is_part = first in groups or (first[-1].isdigit() and first.rpartition("-")[0] in groups)
    if not is_part or options.verb in {"scale", "apply"}:
        return True
    if changes:
        raise RequestRefused(f"{first} is both a run and a node or group; name the run with --run")
    return project_run is None or (bool(others) and selection.is_called(project_run, first))


def _declared_groups() -> set[str] | None:
    """Return the group names in the current project's file, or None if it cannot be read."""
    from cluster_reconciler.actors.control.run_dir.found import admitted
    from cluster_reconciler.actors.service.chosen_provider import load_for_run

    if (project := selection.current_project()) is None:
        return set()
    try:
        loaded = load_for_run(str(project), opener=admitted(str(project))).loaded
    except RequestRefused:  # A foreign file has no say in what the user's words mean.
        return set()
    return {group.group_id for group in loaded.shape.groups} if loaded else None
