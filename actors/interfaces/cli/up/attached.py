"""Runs `up` in the foreground for a shape with `idle_timeout`.  The machines outlive this process,
so a background reconciler manages the run, and this process only displays it.
"""

import signal
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime

from msgspec import convert
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.interfaces.cli import exit_codes, results
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.running.reporting import exit_code_for_error
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
from cluster_reconciler.actors.interfaces.cli.up import detached
from cluster_reconciler.actors.interfaces.cli.up.consent import confirm_price
from cluster_reconciler.actors.interfaces.cli.up.follower import RunFollower
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen, print_results
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.costs import idle_machines_text
from cluster_reconciler.actors.runs.control.api.reports import LogLine, Quote, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.client import waiting
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.errors import ControlError, NotReady, RequestRefused
from cluster_reconciler.actors.runs.manager.report import RunReporter
from cluster_reconciler.actors.runs.manager.run_identity import stored_shape_file
from cluster_reconciler.actors.runs.manager.supervisor import Departure
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, Loading
from cluster_reconciler.actors.system.text import printable


class AttachedSession:
    """Runs a foreground `up` by starting a background reconciler and showing its progress."""

    def __init__(self, options: Options, output: Output, rerun: str) -> None:
        self._options, self._output, self._rerun = options, output, rerun
        self._lost: Future[OSError] = Future()
        self._screen = UpScreen(options, output, self._lost.set_result)
        self._reporter = RunReporter(options.file, self._screen)
        self._signals: list[signal.Signals] = []
        self._began, self._code = datetime.now(UTC), exit_codes.DONE

    def run(self, loading: Loading, loaded: LoadedShape) -> int:
        """Start the run, show it until its jobs have ended, and return the exit code."""
        screen, reporter = self._screen, self._reporter
        screen.loaded(loading)
        screen.flush()
        reporter.update_report(run_id=loaded.shape.run_id, generation=loaded.shape.generation)
        try:
            # Install the handlers before the launch.  Otherwise a signal could end this process,
            # and leave behind a run that the user believes has stopped.
            with on_signals(self._on_signal):
                run = detached.launch_background_run(
                    loaded, self._options, self._output, self._confirm_price, self._is_interrupted
                )
                status = run if isinstance(run, RunStatus) else self._show_until_jobs_end(run)
        except KeyboardInterrupt:
            reporter.report_error(
                "exiting at once, without waiting for the machines to be removed; "
                "`ps` shows the run"
            )
            code = exit_codes.LEFT_OR_DIED
        except ControlError as error:
            reporter.report_error(str(error))
            is_declined = self._signals and isinstance(error, RequestRefused)
            code = (
                exit_codes.signal_exit_code(self._signals[0])
                if is_declined
                else exit_code_for_error(error)
            )
        else:
            print_results(status, reporter, screen, self._rerun)
            for text in waiting.leftover_messages(status):
                screen.alert(printable(text))
            reporter.update_report(drained=status.run.state == "ended")
            if isinstance(run, Connection) and (
                text := idle_machines_text(status, run.hint("down"))
            ):
                screen.alert(printable(text))
            code = self._code or results.exit_code_for_run(status)
        is_read = screen.end(replace(reporter.report, exit_code=code))
        return code if is_read or code else exit_codes.READER_GONE

    def _on_signal(self, number: signal.Signals, count: int) -> None:
        """Record a signal, so that the run can be stopped.  The second raises KeyboardInterrupt."""
        self._signals.append(number)
        if count == 2:
            raise KeyboardInterrupt

    def _is_interrupted(self) -> bool:
        return bool(self._signals)

    def _confirm_price(self, quote: Quote) -> None:
        """Add the quote to the report, show it, and ask the user to accept it if required."""
        self._reporter.update_report(quote=quote)
        self._screen.report_shape_edit_result(quote)
        confirm_price(quote, self._options, self._output, self._is_interrupted)

    def _show_until_jobs_end(self, run: Connection) -> RunStatus:
        """Show events until the jobs have ended, and return the final status.

        Raises ControlError.
        """
        has_output = self._screen.shows(EventKind.OUTPUT)
        follower = RunFollower(Run(run.folder), has_output=has_output, since=self._began)
        for item in follower.events_and_output(lambda: self._stop_run_if_needed(run)):
            self._screen.event(_to_cluster_event(item))
        try:
            return follower.outcome.result()
        except NotReady as unsuccessful:
            return unsuccessful.status

    def _stop_run_if_needed(self, run: Connection) -> None:
        """Ask the run to shut down after a signal, a closed stdout pipe, or an expired `--timeout`.

        If the jobs are to go on, as after a closed terminal, raise ControlError instead.
        """
        if self._code:
            return
        limit = self._options.timeout
        if self._signals:
            first = self._signals[0]
            self._code, why = (
                exit_codes.signal_exit_code(first),
                first.name.replace("SIGINT", "Ctrl-C"),
            )
            self._reporter.update_report(signal=first.name)
        elif self._lost.done():
            self._code, why = exit_codes.READER_GONE, "stdout can no longer be written"
        elif limit is not None and datetime.now(UTC) > self._began + limit:
            self._code, why = exit_codes.NOT_CONVERGED, "not all jobs have ended in time"
        else:
            return
        is_asked = self._code in {
            exit_codes.signal_exit_code(signal.SIGINT),
            exit_codes.NOT_CONVERGED,
        }
        if not is_asked and self._leaves_jobs(run):
            raise ControlError(f"{why}; the jobs go on, and {run.hint('wait')} gives their results")
        self._screen.warn(f"{why}: stopping the run, and fetching the outputs")
        # Request the shutdown twice: by a marker file, which works even if the reconciler is dead,
        # and by a message.  Ignore errors here, because `RunFollower` reports them.
        with suppress(ControlError):
            run.folder.mark_ending()
            run.ask(protocol.Down(), protocol.Done)

    def _leaves_jobs(self, run: Connection) -> bool:
        """Return whether the jobs go on after SIGTERM, or a closed terminal or stdout."""
        record = run.folder.record()
        if not (record and (file := stored_shape_file(record))):
            return False
        is_terminated = self._signals[:1] == [signal.SIGTERM]
        departure = Departure.TERMINATED if is_terminated else Departure.UNWATCHED
        return departure.leaves_jobs(file, record.unattended_jobs)


def _to_cluster_event(item: RunEvent | LogLine) -> ClusterEvent:
    """Convert a background run's event or log line into the event type that `up` prints."""
    if isinstance(item, RunEvent):
        return convert({**asdict(item), "text": item.text + item.details}, ClusterEvent)
    fields = {"kind": EventKind.OUTPUT, "line": item.text, "line_number": item.number}
    text = f"{item.stream}[{item.number}] {item.text}"
    return convert({**asdict(item), **fields, "text": text}, ClusterEvent)
