"""Runs `up` in the foreground for a shape with `idle_timeout`.  The machines outlive this process,
so a background reconciler manages the run, and this process only displays it.
"""

import signal
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime

from msgspec import convert
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.cli import exit_codes, results
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.running.reporting import code_of
from cluster_reconciler.actors.cli.signals import on_signals
from cluster_reconciler.actors.cli.up import detached
from cluster_reconciler.actors.cli.up.consent import agree
from cluster_reconciler.actors.cli.up.follower import RunFollower
from cluster_reconciler.actors.cli.up.screen import UpScreen, print_results
from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.costs import warm_text
from cluster_reconciler.actors.control.api.reports import LogLine, Quote, RunEvent, RunStatus
from cluster_reconciler.actors.control.client import waiting
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.errors import ControlError, NotReady, RequestRefused
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.service.report import RunReporter
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading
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
        reporter.note(run_id=loaded.shape.run_id, generation=loaded.shape.generation)
        try:
            # Before the start, so that no signal leaves a run that the user takes for stopped.
            with on_signals(self._signal_came):
                run = detached.launch(
                    loaded, self._options, self._output, self._agree, self._is_over
                )
                status = run if isinstance(run, RunStatus) else self._follow(run)
        except KeyboardInterrupt:
            reporter.failed("ends at once, without waiting for the machines; `ps` shows the run")
            code = exit_codes.LEFT_OR_DIED
        except ControlError as error:
            reporter.failed(str(error))
            is_declined = self._signals and isinstance(error, RequestRefused)
            code = exit_codes.after_signal(self._signals[0]) if is_declined else code_of(error)
        else:
            print_results(status, reporter, screen, self._rerun)
            for text in waiting.remains_of(status):
                screen.warn(printable(text))
            reporter.note(drained=status.run.state == "ended")
            if isinstance(run, Connection) and (text := warm_text(status, run.hint("down"))):
                screen.warn(printable(text))
            code = self._code or results.exit_code_of(status)
        is_read = screen.end(replace(reporter.report, exit_code=code))
        return code if is_read or code else exit_codes.READER_GONE

    def _signal_came(self, number: signal.Signals, count: int) -> None:
        self._signals.append(number)
        if count == 2:
            raise KeyboardInterrupt

    def _is_over(self) -> bool:
        return bool(self._signals)

    def _agree(self, quote: Quote) -> None:
        self._reporter.note(quote=quote)
        self._screen.line(quote)
        agree(quote, self._options, self._output, self._is_over)

    def _follow(self, run: Connection) -> RunStatus:
        """Show events until the jobs have ended, and return the final status.

        Raises ControlError.
        """
        has_output = self._screen.shows(EventKind.OUTPUT)
        follower = RunFollower(Run(run.folder), has_output=has_output, since=self._began)
        for item in follower.news(lambda: self._stop_if_due(run)):
            self._screen.event(_as_event(item))
        try:
            return follower.outcome.result()
        except NotReady as unsuccessful:
            return unsuccessful.status

    def _stop_if_due(self, run: Connection) -> None:
        """Ask the run to shut down after a signal, a closed stdout pipe, or an expired `--timeout`.

        If the run is set to finish its jobs unattended, a closed pipe or a signal other than Ctrl-C
        raises ControlError instead, and the jobs continue.
        """
        if self._code:
            return
        limit = self._options.timeout
        if self._signals:
            first = self._signals[0]
            self._code, why = exit_codes.after_signal(first), first.name.replace("SIGINT", "Ctrl-C")
            self._reporter.note(signal=first.name)
        elif self._lost.done():
            self._code, why = exit_codes.READER_GONE, "the reader of stdout is gone"
        elif limit is not None and datetime.now(UTC) > self._began + limit:
            self._code, why = exit_codes.NOT_CONVERGED, "not all jobs have ended in time"
        else:
            return
        is_asked = self._code in {exit_codes.after_signal(signal.SIGINT), exit_codes.NOT_CONVERGED}
        if not is_asked and StoredSource(run.folder).info().finishes_jobs:
            raise ControlError(f"{why}; the jobs go on, and {run.hint('wait')} gives their results")
        self._screen.warn(f"{why}: stopping, and fetching the outputs")
        # The wait reports any error, and the marker survives a dead reconciler.
        with suppress(ControlError):
            run.folder.mark_ending()
            run.ask(protocol.Down(), protocol.Done)


def _as_event(item: RunEvent | LogLine) -> ClusterEvent:
    if isinstance(item, RunEvent):
        return convert({**asdict(item), "text": item.text + item.details}, ClusterEvent)
    fields = {"kind": EventKind.OUTPUT, "line": item.text, "line_number": item.number}
    text = f"{item.stream}[{item.number}] {item.text}"
    return convert({**asdict(item), **fields, "text": text}, ClusterEvent)
