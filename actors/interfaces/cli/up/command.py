"""The subcommand `up`: passes options and signals to a supervisor, and prints the outcome."""

import os
import signal
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli import exit_codes, log, results
from cluster_reconciler.actors.interfaces.cli.arguments import (
    Options,
    background_reconciler_flags,
    start_mode_from_options,
)
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
from cluster_reconciler.actors.interfaces.cli.up.consent import DECLINED, confirm_price
from cluster_reconciler.actors.interfaces.cli.up.metrics import metrics_address, serve_metrics
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen, print_results
from cluster_reconciler.actors.runs.control.api.jobs import rerun_command
from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.launch import (
    STARTED,
    StartupReporter,
    read_secrets_from_stdin,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.chosen_provider import (
    load_shape_with_provider,
    provider_option_of_active_run,
)
from cluster_reconciler.actors.runs.manager.run_service import RunSettings
from cluster_reconciler.actors.runs.manager.supervisor import Departure, RunEnd, Supervisor
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading
from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document
from cluster_reconciler.actors.runs.start.endings import mark_results_seen
from cluster_reconciler.actors.runs.start.own_process import run_reconciler
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.interfaces.cli.up import attached
lazy from cluster_reconciler.actors.interfaces.prometheus.collector import MetricsCollector

_CODES = {
    RunEnd.COMPLETED: exit_codes.DONE,
    RunEnd.UNREAD: exit_codes.READER_GONE,
    RunEnd.REFUSED: exit_codes.INVALID,
    RunEnd.BUDGET_USED_UP: exit_codes.BUDGET_SPENT,
    RunEnd.NOT_CONVERGED: exit_codes.NOT_CONVERGED,
    RunEnd.FAILED: exit_codes.LEFT_OR_DIED,
}
_DEPARTURES = {signal.SIGHUP: Departure.UNWATCHED, signal.SIGTERM: Departure.TERMINATED}


def up(options: Options, output: Output, *, rerun: str | None = None) -> int:
    """Run `up`, and return the exit code.

    `rerun` is the command to suggest for failed jobs, in place of `up --resume`.
    """
    if options.handed_over:
        read_secrets_from_stdin()
    provider = options.provider or provider_option_of_active_run(options.file, options.run)
    # If the user passed `--stale`, suggest that option for a rerun too.  The usual suggestion,
    # `--resume`, would skip jobs with stale results.
    mode = Mode.STALE if options.stale else Mode.RESUME
    rerun = rerun or rerun_command(options.file, mode=mode, provider=provider)
    started_files.exclude_own_log_from_code()
    loading = _load_if_sets_idle_timeout(options)
    if loading and loading.loaded:
        return attached.AttachedSession(options, output, rerun).run(loading, loading.loaded)
    session = UpSession(options, output, rerun)
    with on_signals(session.handle_signal, session.survives_hangup):
        try:
            return session.run()
        finally:
            log.reset_log_to_stderr()


def _load_if_sets_idle_timeout(options: Options) -> Loading | None:
    """Load and return the shape file if it uses `idle_timeout` to keep machines after the jobs end.

    Such machines outlive a foreground `up`, so the caller must start a background reconciler for
    them.  Return None for other files, and for options such as `--service` that make this process
    the reconciler.
    """
    # Detect a real `up --once`.  The `run` subcommand also sets `options.once`, but only to get the
    # same style of output.
    is_once = options.once and options.verb == "up"
    if options.service or is_once or options.watch or options.keep or options.finish:
        return None
    # Ignore errors in the options or the file here, because `UpSession` reports them.
    with suppress(OSError, ValueError, RequestRefused):
        _validate_up_options(options)
        if _sets_idle_timeout(options.file):
            loading = load_shape_with_provider(
                options.file, options.provider, run=options.run, starts=True
            )
            loaded = loading.loaded
            groups = loaded.shape.groups if loaded else ()
            return loading if any(group.idle_timeout and group.count for group in groups) else None
    return None


def _sets_idle_timeout(file: str) -> bool:
    """Return whether any group in the shape file sets `idle_timeout`.

    The file is only parsed, because loading it fully is slow.
    """
    tree = read_document(file).tree
    groups = tree.get("groups") if isinstance(tree, dict) else None
    if isinstance(groups, dict):
        groups = [*groups.values()]
    if not isinstance(groups, list):
        return False
    return any(isinstance(group, dict) and "idle_timeout" in group for group in groups)


def _run_settings(options: Options) -> RunSettings:
    """Convert the command-line options of `up` into the settings for managing the run."""
    return RunSettings(
        file=options.file,
        provider=options.provider,
        background=options.service,
        is_detached=options.report_to is not None,
        once=options.once,
        watch=options.watch,
        timeout=options.timeout,
        drain_timeout=options.drain_timeout,
        trace=options.trace,
        unattended=options.unattended,
        finish=options.finish,
        pass_of=options.pass_of,
        stays=bool(options.watch or options.metrics or options.trace),
        takes_over=options.run,
        only_takes_over=options.only_takes_over,
        reports_nodes=options.json or options.once,
        keep=options.keep,
        mode=start_mode_from_options(options),
        rerun=tuple(options.rerun),
        lasting_options=tuple(background_reconciler_flags(options, options.provider)),
    )


def _validate_up_options(options: Options) -> None:
    files = [Path(f).resolve() for f in (options.file, options.trace, options.log_file) if f]
    if len(files) != len({*files}):
        raise RequestRefused("the shape file, --trace and --log must be different files")
    if options.watch and options.once:
        raise RequestRefused("--watch cannot be combined with --once")
    if options.keep and options.once:
        raise RequestRefused("--keep cannot be combined with --once")
    if options.service and options.timeout is not None:
        raise RequestRefused("--timeout cannot be combined with --service; use `wait --timeout`")
    metrics_address(options)


class UpSession:
    """Runs the `up` subcommand: manages the run in this process through a `Supervisor`, and handles
    the terminal, signals and metrics for it.
    """

    def __init__(self, options: Options, output: Output, rerun: str | None = None) -> None:
        self._options, self._output = options, output
        self._rerun = rerun or rerun_command(options.file)
        # The screen reports a failed write to stdout through this future.
        lost: Future[OSError] = Future()
        self._screen = UpScreen(options, output, lost.set_result)
        self._supervisor = Supervisor(_run_settings(options), self._screen)
        self._service, self._reporter = self._supervisor.service, self._supervisor.reporter
        self._metrics: MetricsCollector | None = None
        self._port = ExitStack()
        self._start_report = StartupReporter(options.report_to)
        self._signal: signal.Signals | None = None
        """The first signal that was received, if any."""
        self._has_hung_up = False
        # Attach the handler only now, because it uses `self._supervisor`.
        lost.add_done_callback(lambda done: self._on_stdout_error(done.result()))

    def run(self) -> int:
        """Supervise the run until it ends, print the report, and return the exit code."""
        try:
            _validate_up_options(self._options)
            log.configure_log(self._options, self._output, self._screen.warn)
        except Exception as error:  # noqa: BLE001 - `--json` gets its report after any error
            self._reporter.record_exception(error, option="--log")
            code = exit_codes.INVALID
        else:
            code = self._exit_code(run_reconciler(self._supervisor, self))
        if (status := self._supervisor.results) is not None:
            print_results(status, self._reporter, self._screen, self._rerun)
            code = code or results.exit_code_for_run(status)
        if not (self._options.service or self._supervisor.drains_on_exit) and self._service.folder:
            run = Connection(self._service.folder, None)
            self._screen.warn(printable(run.no_reconciler_message()))
        self._start_report.send(self._reporter.report.error or "")
        is_read = self._print_report(code)
        self._supervisor.release()
        is_seen = is_read and not (self._options.finish or self._has_hung_up)
        if status is not None and status.finished and is_seen:
            # Mark the results as reported last of all.  If this process is killed earlier, the next
            # `up` shows them instead of rerunning the jobs.
            self._output.last_step = partial(mark_results_seen, status)
        # Do not exit with success if part of stdout was lost.
        return code if is_read or code != exit_codes.DONE else exit_codes.READER_GONE

    def _exit_code(self, ending: RunEnd) -> int:
        """Return the exit code of `up` for the way in which the run has ended."""
        # A closed terminal causes both a write error and SIGHUP.  Exit with the signal's code.
        is_hangup = ending is RunEnd.UNREAD and self._signal is signal.SIGHUP
        if self._signal is not None and (ending is RunEnd.INTERRUPTED or is_hangup):
            return exit_codes.signal_exit_code(self._signal)
        return _CODES[ending]

    def _print_report(self, code: int) -> bool:
        """Print the final report of `up`.

        Return False if some of stdout was lost, because a write failed or the reader was too slow.
        """
        report = replace(self._supervisor.report(), exit_code=code)
        return self._screen.end(report, self._supervisor.cleanup_advice())

    # -- the steps of the run ---------------------------------------------------------------------

    def before_start(self, folder: RunFolder | None) -> None:
        """Open the run's log file, and start the metrics server."""
        if folder is not None and self._options.service:
            log.add_rotating_log(folder.log, self._options, self._service.record_warning_event)
        if address := metrics_address(self._options):
            is_ending = self._service.is_ending
            self._metrics = serve_metrics(address, self._screen, self._port, is_ending=is_ending)

    def confirm_quote(self, quote: Quote, is_over: Callable[[], bool]) -> None:
        """Show the price quote and ask for confirmation.  Raises RequestRefused if it is declined.

        A background reconciler passes the question to the `up -d` command that launched it.
        """
        if not self._options.once:
            self._screen.report_shape_edit_result(quote)
        self._screen.flush()
        if self._options.report_to is None:
            confirm_price(quote, self._options, self._output, is_over)
        elif not self._start_report.ask_to_confirm(quote, is_over):
            raise RequestRefused(DECLINED)

    def after_start(self, desired: ShapeFileApplier) -> None:
        """Announce that the cluster has started, and begin to show its status on the terminal and
        in the metrics.
        """
        if self._metrics is not None:
            name = printable(desired.file.name) or None
            self._metrics._add_cluster(desired.cluster, name, desired.provisioning.why_stalled)
        self._start_report.send(STARTED)
        self._screen.start_live_table(desired.cluster, self._service.folder, self._service.hint)

    def after_stop(self) -> None:
        """Close the metrics server once the cluster has stopped, so that a later `up` can use the
        port.
        """
        self._port.close()

    # -- interruptions ----------------------------------------------------------------------------

    def _on_stdout_error(self, error: OSError) -> None:
        """Tell the supervisor that stdout cannot be written, unless `--service` was given."""
        if not self._options.service:
            is_pipe = isinstance(error, BrokenPipeError)
            self._supervisor.lose_stdout("the pipe on stdout was closed" if is_pipe else None)

    def survives_hangup(self) -> bool:
        """Note that the terminal was closed, and return whether the reconciler carries on."""
        self._has_hung_up = True
        return self._supervisor.outlives_terminal

    def handle_signal(self, number: signal.Signals, count: int) -> None:
        """Begin a graceful shutdown on the first signal, and exit immediately on the second."""
        name = "Ctrl-C" if number is signal.SIGINT else number.name
        if count == 1:
            self._signal = number
            if number in _DEPARTURES:
                self._supervisor.note_departure(_DEPARTURES[number])
            self._supervisor.interrupt(number.name)
            is_asked = self._service.desired is None and self._reporter.report.quote is not None
            if self._supervisor.drains_on_exit and not is_asked:
                fetching = (
                    " and fetching the outputs" if self._supervisor.has_outputs_to_fetch() else ""
                )
                second = f"a second {name} ends at once and may leave machines"
                self._screen.warn(f"{name}: stopping{fetching}; {second}")
        elif count == 2:
            self._exit_now(name, exit_codes.signal_exit_code(self._signal or number))

    def _exit_now(self, name: str, code: int) -> None:
        """Report which machines may be left behind, and exit the process within two seconds even if
        a thread is blocked.
        """
        code = code if self._supervisor.leftover_machines() == () else exit_codes.LEFT_OR_DIED
        signal.signal(signal.SIGALRM, lambda *_: os._exit(code))
        signal.setitimer(signal.ITIMER_REAL, 1.5)
        self._reporter.report_error(
            f"{name} again: exiting at once, without waiting for the machines to be removed"
        )
        self._screen.timeout_s = 0.5
        self._print_report(code)
        self._supervisor.abort()
        os._exit(code)
