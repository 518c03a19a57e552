"""`up -d`: starts a reconciler in the background, and waits for its nodes."""

import sys
from collections.abc import Callable
from functools import partial

from cluster_reconciler.actors.cli.arguments import Options, lasting_options, mode_of
from cluster_reconciler.actors.cli.exit_codes import DONE
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.running import reporting
from cluster_reconciler.actors.cli.running.tables import leaving_lines
from cluster_reconciler.actors.cli.up.consent import agree
from cluster_reconciler.actors.cli.up.metrics import metrics_address, print_address
from cluster_reconciler.actors.control.api.reports import Quote, RunInfo, RunStatus
from cluster_reconciler.actors.control.api.wording import flags_with, start_flags
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.client.waiting import successful
from cluster_reconciler.actors.control.errors import NotReady, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.service.chosen_provider import load_for_run
from cluster_reconciler.actors.shapes.faults import format_faults
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.actors.start.detached import DetachedStart, Shown, launch_in
from cluster_reconciler.actors.start.endings import mark_reported
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.table import Fact, Way
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.durations import FINISH
from cluster_reconciler.executors.providers import started_files


@reporting.reported
def up(options: Options, output: Output) -> int:
    """Implement `up -d`: start a background reconciler, and wait until the nodes are running and
    the jobs have begun.

    The exit code is 0 on success, 4 on a timeout, and 2 if nothing was started.

    If the user has not yet seen the previous run's results, no new run starts.  This prints those
    results instead, with the exit code that the `wait` subcommand would give.
    """
    if options.logs and options.verb == "up":
        raise RequestRefused("--logs with -d: expected one of the two; `logs -f` shows the output")
    metrics_address(options)
    started_files.note_own_log()
    loading = load_for_run(options.file, options.provider, run=options.run, starts=True)
    # `run` has already printed the warnings.
    for caution in () if options.verb == "run" else loading.cautions:
        output.inform(str(caution))
    if (loaded := loading.loaded) is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    start = _start(Way.DETACHED, loaded, options, output, _Caller(options, output))
    try:
        status = start.run(wait=not options.no_wait)
    except NotReady as late:
        if start.folder and not options.quiet:
            output.inform_escaped(*leaving_lines(late.status))
        raise
    except KeyboardInterrupt:
        if start.folder and start.folder.pid() is not None:
            output.inform(f"Ctrl-C ends only the wait; {_next_steps(start.folder)}")
        elif start.may_have_launched:
            output.inform("Ctrl-C came during the start; `ps` shows whether the run has begun")
        raise
    if isinstance(status, Shown):
        output.last_step = partial(mark_reported, status.results)
        return reporting.print_success(successful(status.results), options, output)
    assert start.folder is not None, "the run has a status"
    return _report_start(start.folder, status, options, output)


def _report_start(folder: RunFolder, status: RunStatus, options: Options, output: Output) -> int:
    if not options.detach:  # On a controller, `wait` follows for this run.
        options.run = folder.path.name
        return DONE
    code = reporting.print_summary(status, options, output)
    if not options.quiet:
        output.inform_escaped(*leaving_lines(status))
    if status.run.jobs and not options.quiet:
        # After `run`, hints name the run, because the next `run` here would become the default.
        named = partial(hint, Connection(folder, None).readable(), anywhere=options.verb == "run")
        wait, logs, down = map(named, ("wait", "logs -f", "down"))
        end = "" if status.finished and status.ends_with_jobs else f", {down} ends the run"
        output.inform_escaped(f"{wait} gives the results, {logs} shows the output{end}")
    elif status.run.state != "ended" and not options.quiet:
        output.inform(_next_steps(folder))
    return code


def launch(
    loaded: LoadedShape,
    options: Options,
    output: Output,
    ask: Callable[[Quote], None],
    is_over: Callable[[], bool],
) -> Connection | RunStatus:
    """Start a background reconciler for the `loaded` shape file, and return a connection to it
    without waiting for the jobs.

    If the user has never seen the results of the previous run, start nothing and return that run's
    final status.

    `ask` is called to confirm the price.  `is_over()` says whether the user has interrupted the
    command.  Raises ControlError if the start fails or the run is already active.
    """
    caller = _Caller(options, output, ask, is_over)
    outcome = _start(Way.FOLLOWING, loaded, options, output, caller).open()
    if isinstance(outcome, Shown):
        output.last_step = partial(mark_reported, outcome.results)
        return outcome.results
    return Connection(outcome, None)


def _start(
    way: Way, loaded: LoadedShape, options: Options, output: Output, caller: "_Caller"
) -> DetachedStart:
    mode = mode_of(options)
    request = StartRequest(
        way=way,
        mode=mode,
        rerun=tuple(options.rerun),
        loaded=loaded,
        inform=output.inform,
        wording=flags_with(mode, options.rerun),
        timeout=options.timeout,
        named=options.run,
        needs_cluster=bool(options.keep or options.watch or options.trace),
    )
    arguments = _arguments(options, loaded)
    return DetachedStart(request, caller, arguments, has_own_options=bool(options.unattended))


def take_over_to_wait(folder: RunFolder, options: Options, output: Output) -> None:
    """Restart the run's reconciler, which is down, so that the `wait` subcommand can collect the
    jobs' results.

    If the shape file has been edited since the run began, only print a note.  A new reconciler
    would apply the edits, which could restart the jobs.  Raises ControlError.
    """
    record = folder.record()
    if record is None or not record.file:
        return
    file = record.first_file
    loaded = load(file, provider=record.default_provider).loaded
    before = run_identity.stored_file(record, file)
    if loaded is None or before is None or not run_identity.is_same(before, loaded):
        output.inform(
            printable(f"{file} is not as it was at the start, so `wait` does not take over")
        )
        return
    output.inform_escaped("no reconciler keeps the run, so a new one takes over")
    last = run_identity.stored_file(record) or loaded
    words = [f"--run={folder.path.name}", *[f"--unattended={FINISH}"] * (not last.finishes_jobs)]
    words += ["--only-takes-over", "--", file]
    try:
        launch_in(folder, words, lambda quote: agree(quote, options, output))
    except RequestRefused:
        if folder.path.exists():  # Else another reconciler has ended the run, and has its results.
            raise


def _next_steps(folder: RunFolder) -> str:
    status, logs, down = (hint(folder, verb) for verb in ("status", "logs", "down"))
    return printable(f"{status} and {logs} show the run, {down} ends it")


def _arguments(options: Options, loaded: LoadedShape) -> list[str]:
    """Return the command-line arguments to pass on to the background reconciler."""
    words = lasting_options(options, loaded.default_provider)
    if options.run:
        words.append(f"--run={options.run}")
    if options.keep:
        words.append("--keep")
    return [*words, *start_flags(mode_of(options), options.rerun), "--", options.file]


class _Caller:
    """Handles the terminal while `up -d` starts a background run: prints progress, and asks the
    user to confirm the price.

    It implements the `DetachedCaller` protocol.
    """

    def __init__(
        self,
        options: Options,
        output: Output,
        ask: Callable[[Quote], None] | None = None,
        is_over: Callable[[], bool] = lambda: False,
    ) -> None:
        self._options = options
        self._inform = output.inform
        self._ask = ask or (lambda quote: agree(quote, options, output))
        self._is_over = is_over
        self.progress = reporting.progress(options, output)

    def note(self, text: str) -> None:
        if not self._options.quiet:
            self._inform(text)

    def agree(self, quote: Quote) -> None:
        self._ask(quote)

    def launching(self) -> None:
        if self._is_over():
            raise RequestRefused("interrupted, so nothing was started")

    def launched(self) -> None:
        if address := metrics_address(self._options):
            print_address(address, self.note, self._inform)

    def found(self, last: LastRun, run: RunInfo) -> None:
        options = self._options
        record = last.record
        where = "" if run.background else ", in a terminal"
        where = ", a Python program" if record and record.program else where
        keeper = "Slurm runs its reconciler" if run.next_pass else f"process {run.pid}{where}"
        self._inform(printable(f"run {run.name} is up already ({keeper})"))
        if last.last_file and Fact.OTHER_SHAPE in last:
            file = printable(options.file)
            apply = printable(hint(last.folder, "apply", options.file))
            self._inform(f"{file} differs from what runs, and is not used; {apply} changes the run")
        given = options.watch, options.trace, options.log_file, options.keep, options.metrics
        if any(given) or options.unattended is not None:
            self._inform("its options stay as they are until the reconciler is started again")
