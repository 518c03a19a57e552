"""`up -d`: starts a reconciler in the background, and waits for its nodes."""

import sys
from collections.abc import Callable
from functools import partial

from cluster_reconciler.actors.interfaces.cli.arguments import (
    Options,
    background_reconciler_flags,
    start_mode_from_options,
)
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.running import reporting
from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.interfaces.cli.up.consent import confirm_price
from cluster_reconciler.actors.interfaces.cli.up.metrics import metrics_address, print_metrics_url
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.api.wording import (
    cli_flags_by_resume_mode,
    up_flags_for_mode,
)
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.client.waiting import require_success
from cluster_reconciler.actors.runs.control.errors import NotReady, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.shape_files.faults import format_faults, shown_at_start
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, load
from cluster_reconciler.actors.runs.start.detached import (
    DetachedStart,
    EarlierResults,
    launch_reconciler,
)
from cluster_reconciler.actors.runs.start.endings import mark_results_seen
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.table import PreviousRunCondition, StartMethod
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.executors.support.durations import FINISH
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs


@reporting.with_error_reporting
def up(options: Options, output: Output) -> int:
    """Implement `up -d`: start a background reconciler, and wait until the nodes are running and
    the jobs have begun.

    The exit code is 0 on success, 4 on a timeout, and 2 if nothing was started.

    If the user has not yet seen the previous run's results, no new run starts.  This prints those
    results instead, with the exit code that the `wait` subcommand would give.
    """
    if options.logs and options.verb == "up":
        raise RequestRefused("--logs cannot be combined with -d; `logs -f` shows the output")
    metrics_address(options)
    started_files.exclude_own_log_from_code()
    loading = load_shape_with_provider(options.file, options.provider, run=options.run, starts=True)
    # Print the shape file's warnings, except for the `run` subcommand, which has printed them.
    if options.verb != "run":
        output.alert(*map(str, shown_at_start(loading.cautions)))
    if (loaded := loading.loaded) is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    if options.verb != "run" and not options.quiet:
        output.inform(loaded.where_groups_run())
    start = _make_detached_start(
        StartMethod.DETACHED, loaded, options, output, _DetachedStartTerminal(options, output)
    )
    try:
        status = start.run(wait=not options.no_wait)
    except NotReady as late:
        if start.folder:
            reporting.print_power_off_advice(late.status, options, output)
        raise
    except KeyboardInterrupt:
        if start.folder and start.folder.pid() is not None:
            output.inform(f"Ctrl-C ends only the wait; {_next_steps_hint(start.folder)}")
        elif start.may_have_launched:
            output.inform("Ctrl-C came during the start; `ps` shows whether the run has begun")
        raise
    if isinstance(status, EarlierResults):
        output.last_step = partial(mark_results_seen, status.results)
        return reporting.print_success(require_success(status.results), options, output)
    assert start.folder is not None, "a run with a status must have a folder"
    return _print_startup_summary(start.folder, status, options, output)


def _print_startup_summary(
    folder: RunFolder, status: RunStatus, options: Options, output: Output
) -> int:
    """Print the run's status and useful next commands after `up -d`, and return the exit code."""
    # Without `-d`, this is a foreground `up` on a controller, which runs the `wait` subcommand
    # next.  Print nothing, and set `options.run` to tell `wait` which run to wait for.
    if not options.detach:
        options.run = folder.path.name
        return DONE
    code = reporting.print_summary(status, options, output)
    reporting.print_power_off_advice(status, options, output)
    if status.run.jobs and not options.quiet:
        # After the `run` subcommand, add `-r NAME` to each suggested command.  Without the name,
        # the command could select a newer run that was started in the same folder.
        named = partial(
            hint, Connection(folder, None).current_files(), anywhere=options.verb == "run"
        )
        wait, logs, down = map(named, ("wait", "logs -f", "down"))
        end = "" if status.finished and status.ends_with_jobs else f", {down} ends the run"
        output.inform_escaped(f"{wait} gives the results, {logs} shows the output{end}")
    elif status.run.state != "ended" and not options.quiet:
        output.inform(_next_steps_hint(folder))
    return code


def launch_background_run(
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
    caller = _DetachedStartTerminal(options, output, ask, is_over)
    outcome = _make_detached_start(
        StartMethod.FOLLOWING, loaded, options, output, caller
    ).launch_or_attach()
    if isinstance(outcome, EarlierResults):
        output.last_step = partial(mark_results_seen, outcome.results)
        return outcome.results
    return Connection(outcome, None)


def _make_detached_start(
    way: StartMethod,
    loaded: LoadedShape,
    options: Options,
    output: Output,
    caller: _DetachedStartTerminal,
) -> DetachedStart:
    """Build the object that starts a background run with these command-line options."""
    mode = start_mode_from_options(options)
    request = StartRequest(
        way=way,
        mode=mode,
        rerun=tuple(options.rerun),
        loaded=loaded,
        inform=output.inform,
        wording=cli_flags_by_resume_mode(mode, options.rerun),
        timeout=options.timeout,
        named=options.run,
        needs_cluster=bool(options.keep or options.watch or options.trace),
    )
    arguments = _reconciler_arguments(options, loaded)
    start = DetachedStart(request, caller, arguments, has_own_options=bool(options.unattended))

    def add_run_to_commands(text: str) -> str:
        return CommandSuggestions(start.folder).add_run_to_commands(text) if start.folder else text

    output.complete_commands = add_run_to_commands
    return start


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
    loaded = load(file, provider=record.default_provider, advises=False).loaded
    before = run_identity.stored_shape_file(record, file)
    if loaded is None or before is None or not run_identity.is_unedited_file(before, loaded):
        output.inform(
            printable(
                f"{file} has changed since the run started, so `wait` does not take over the run"
            )
        )
        return
    output.inform_escaped("no reconciler manages the run, so a new one takes over")
    last = run_identity.stored_shape_file(record) or loaded
    by_default = record.unattended_jobs is UnattendedJobs.FINISH_BY_DEFAULT
    had_option = not (last.finishes_jobs or by_default)
    words = [f"--run={folder.path.name}", *[f"--unattended={FINISH}"] * had_option]
    words += ["--only-takes-over", "--", file]
    try:
        launch_reconciler(folder, words, lambda quote: confirm_price(quote, options, output))
    except RequestRefused:
        # Ignore the refusal if the folder is gone: another reconciler has then ended the run and
        # collected its results.
        if folder.path.exists():
            raise


def _next_steps_hint(folder: RunFolder) -> str:
    """Return a hint that names the commands for inspecting and for ending a background run."""
    status, logs, down = (hint(folder, verb) for verb in ("status", "logs", "down"))
    return printable(f"{status} and {logs} show the run, {down} ends it")


def _reconciler_arguments(options: Options, loaded: LoadedShape) -> list[str]:
    """Return the command-line arguments to pass on to the background reconciler."""
    words = background_reconciler_flags(options, loaded.default_provider)
    if options.run:
        words.append(f"--run={options.run}")
    if options.keep:
        words.append("--keep")
    return [
        *words,
        *up_flags_for_mode(start_mode_from_options(options), options.rerun),
        "--",
        options.file,
    ]


class _DetachedStartTerminal:
    """Handles the terminal while `up -d` starts a background run: prints progress, and asks the
    user to confirm the price.

    It implements the `BackgroundStartCallbacks` protocol.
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
        self._ask = ask or (lambda quote: confirm_price(quote, options, output))
        self._is_over = is_over
        self.progress = reporting.progress_printer(options, output)

    def note(self, text: str) -> None:
        """Print a message, unless `--quiet` was given."""
        if not self._options.quiet:
            self._inform(text)

    def confirm_price(self, quote: Quote) -> None:
        self._ask(quote)

    def before_launch(self) -> None:
        """Abort the launch with RequestRefused if the user has interrupted the command."""
        if self._is_over():
            raise RequestRefused("interrupted, so nothing was started")

    def report_launched(self) -> None:
        """Print the URL of the new reconciler's Prometheus metrics, if `--metrics` was given."""
        if address := metrics_address(self._options):
            print_metrics_url(address, self.note, self._inform)

    def report_already_up(self, last: LastRun, run: RunInfo) -> None:
        """Say that the run is already active, and that an edited file or new options are unused."""
        options = self._options
        record = last.record
        where = "" if run.background else ", started without -d"
        where = ", a Python program" if record and record.program else where
        keeper = "Slurm runs its reconciler" if run.next_pass else f"process {run.pid}{where}"
        self._inform(printable(f"run {run.name} is up already ({keeper})"))
        if last.last_applied_shape and PreviousRunCondition.OTHER_SHAPE in last:
            file = printable(options.file)
            apply = printable(hint(last.folder, "apply", options.file))
            self._inform(f"{file} differs from what runs, and is not used; {apply} changes the run")
        given = options.watch, options.trace, options.log_file, options.keep, options.metrics
        if any(given) or options.unattended is not None:
            self._inform("the run's options stay as they are until the reconciler is started again")
