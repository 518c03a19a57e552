"""The verb `up`: starts, follows and drains a cluster.

The main thread makes all decisions.  Other threads wait for what may happen, and put into `_news`
what the main thread has to do then.  Signals interrupt the main thread.
"""

import os
import re
import signal
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Event
from time import monotonic
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.cli import exit_codes, words
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.log import configure_log, keep_log, restore_log
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.signals import told_of_signals
from cluster_reconciler.actors.cli.up.detached import once_timeout
from cluster_reconciler.actors.cli.up.reports import UpReport
from cluster_reconciler.actors.cli.up.screen import UpScreen
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.giving_up import Failures
from cluster_reconciler.actors.control.launch import STARTED, StartReport
from cluster_reconciler.actors.driver.events import EventKind
from cluster_reconciler.actors.driver.status import ClusterStatus
from cluster_reconciler.actors.runtime import errors
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.service.desired_shape import DesiredShape
from cluster_reconciler.actors.service.file_watcher import FileWatcher
from cluster_reconciler.actors.service.run_service import RunService, ServiceSettings
from cluster_reconciler.actors.service.start_cluster import start_cluster
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.providers.process.leases import SLUG_MAX
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES


def up(options: Options, output: Output, start: Callable[..., Cluster] | None = None) -> int:
    """Run `up` and return the exit code.  The cluster of a `start` has no folder."""
    session = UpSession(options, output, start)
    with told_of_signals(session.signal_came):
        try:
            return session.run()
        finally:
            restore_log()


class UpSession:
    """One run of `up`."""

    def __init__(
        self, options: Options, output: Output, start: Callable[..., Cluster] | None
    ) -> None:
        self._options = options
        self._start_cluster = start
        self._news: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._output = output
        self._screen = UpScreen(options, output, self._reader_gone)
        self._report = UpReport(options.file)
        down = partial(self._news.put, partial(sys.exit, exit_codes.DONE))
        settings = ServiceSettings(
            background=options.service, once=options.once, unattended=options.unattended,
            watched=options.file if options.watch else None, finish=options.finish,
            takes_over=options.run,
        )  # fmt: skip
        self._service = RunService(settings, self._screen.warn, down)
        self._start_report = StartReport(options.report_to)
        self._drains = not options.service
        """False: the nodes are left for the next reconciler."""
        self._threads = ThreadPoolExecutor(max_workers=100)
        """For calls that end with the cluster at the latest."""
        self._cluster: Cluster | None = None
        self._events: Future[None] | None = None
        """The printing of events.  None: no thread could be started for it."""
        self._watcher = FileWatcher(options.file, self._screen)
        self._converging: Future[ClusterStatus] | None = None
        """The wait for the present shape."""
        self._gives_up = options.once and options.timeout is None
        self._limit = options.timeout
        self._failures = Failures()
        self._signal: signal.Signals | None = None
        """The first signal."""

    def run(self) -> int:
        """Run the cluster, drain it, and return the exit code."""
        code = exit_codes.DONE
        try:
            self._start()
            while True:
                with suppress(Empty):  # Python may notice a signal only after the wait.
                    self._news.get(timeout=1.0)()
        except SystemExit as stopped:
            code = int(stopped.code or 0)
        except errors.NotConverged as error:
            code = exit_codes.NOT_CONVERGED
            self._observe(error.status)
            self._failed(f"not all nodes are running in time: {words.summary(error.status)}")
        except Exception as error:  # noqa: BLE001  # the machines must be drained after any error
            # A failed start leaves no machines.
            code = exit_codes.INVALID if self._cluster is None else exit_codes.LEFT_OR_DIED
            self._failed(self._line_of(error))
        self._drains = self._drains or self._service.is_ending
        if self._cluster is not None:
            code = (self._drain if self._drains else self._leave)(self._cluster, code)
        self._service.end(self._left(), self._report.error)
        self._start_report.send(self._report.error or "")
        if code == exit_codes.READER_GONE and self._signal is signal.SIGHUP:
            code = exit_codes.after_signal(signal.SIGHUP)  # A closed terminal causes both.
        is_read = self._end(code)
        # A report that was not read is not a success.
        return code if is_read or code != exit_codes.DONE else exit_codes.READER_GONE

    def _start(self) -> None:
        """Load the file, and start its cluster and the threads that wait for news of it."""
        options, screen = self._options, self._screen
        files = [Path(f).resolve() for f in (options.file, options.trace, options.log_file) if f]
        if len(files) != len({*files}):
            raise errors.ClusterError("FILE, --trace and --log: expected different files")
        if options.watch and options.once:
            raise errors.ClusterError("--watch with --once: expected one of the two")
        if options.service and options.timeout is not None:
            raise errors.ClusterError("--timeout with --service: use `wait --timeout`")
        configure_log(options, self._output, screen.warn)
        loaded = None if options.finish else self._load()
        if self._start_cluster is None or loaded is None:
            desired = self._service.start(loaded, self._start_in)
        else:
            given = loaded, options.trace, options.drain_timeout
            desired = DesiredShape(self._start_cluster(*given), loaded)
        cluster = self._cluster = desired.cluster
        self._service.begin(desired)
        self._start_report.send(STARTED)
        # They are not printed here, because the log has reported them.
        leftovers = tuple(map(errors.named_leftover, cluster.leftovers))
        self._report = replace(self._report, leftovers=leftovers)
        self._events = self._begin(Future.result, self._tell_events, cluster)
        screen.follow(partial(cluster.status, details=False))
        self._await_convergence(cluster)
        if options.watch:
            applied = partial(self._news.put, partial(self._await_convergence, cluster))
            self._begin(Future.result, self._watcher.run, desired, applied)

    def _start_in(self, loaded: LoadedShape, folder: RunFolder | None) -> Cluster:
        options = self._options
        if folder is not None and options.service:
            keep_log(folder.log, options)
        OPEN_FILES.raise_limit()
        start = partial(Cluster.start, trace=options.trace, drain_timeout=options.drain_timeout)
        return start_cluster(loaded, partial(start, store=folder.store if folder else None))

    def _load(self) -> LoadedShape:
        options, screen = self._options, self._screen
        loading = load(options.file, starts=True)
        screen.faults(loading.faults, loading.cautions)
        loaded = loading.loaded
        if loaded is None:
            error = "the shape file has faults"
            self._report = replace(self._report, faults=loading.faults, error=error)
            sys.exit(exit_codes.INVALID)
        shape = loaded.shape
        if self._gives_up:
            self._limit = once_timeout(shape)
        self._report = replace(self._report, run_id=shape.run_id, generation=shape.generation)
        run = printable(loaded.name) or shape.run_id
        nodes = words.counted(sum(group.count for group in shape.groups), "node")
        screen.say(f"{printable(options.file)}: run {run}, {nodes}")
        return loaded

    def _leave(self, cluster: Cluster, code: int) -> int:
        """End without the nodes, and return the exit code."""
        self._watcher.ended.set()
        self._service.leave(self._signal.name if self._signal else self._report.error)
        cluster.close(drain=False)
        if self._events is not None:
            wait([self._events])
        return exit_codes.DONE if self._signal else code

    def _drain(self, cluster: Cluster, code: int) -> int:
        """Return the exit code."""
        limit = cluster.drain_timeout()
        self._service.refuse_changes()
        self._watcher.ended.set()
        self._screen.say(f"stopping all nodes, for at most {format_duration(limit)}")
        if self._report.counts is None:
            with suppress(Exception):  # The drain meets the same error, and reports it.
                self._observe(self._threads.submit(cluster.status).result(4.0))
        drained = Event()
        with suppress(RuntimeError):  # No thread can be started: the drain matters more.
            self._threads.submit(self._tell_waits, cluster, drained, limit)
        try:
            with suppress(errors.DrainIncomplete):  # The last may end during the close.
                cluster.drain(limit)
        except Exception as error:  # noqa: BLE001  # what may be left must still be reported
            code = exit_codes.LEFT_OR_DIED
            self._failed(self._line_of(error))
        drained.set()
        cluster.close(drain=False)
        if self._events is not None:
            wait([self._events])
        if (left := self._left()) and code != exit_codes.LEFT_OR_DIED:
            code = exit_codes.LEFT_OR_DIED
            self._failed(errors.why_left(left))
        return code

    def _tell_waits(self, cluster: Cluster, drained: Event, limit: timedelta) -> None:
        """Say which nodes a slow drain waits for, ever more rarely."""
        began, pause = monotonic(), 2.0
        while not drained.wait(pause):
            status = cluster.status(details=False)
            if status.nodes and not drained.is_set():
                left = limit - timedelta(seconds=monotonic() - began)
                self._screen.say(words.drain_waits(status, left))
            pause = min(pause * 4, 60.0)

    def _left(self) -> tuple[errors.LeftLease, ...] | None:
        """What is or may be left.  None: there is no cluster yet, or its nodes are to stay."""
        return self._cluster.possibly_left() if self._cluster and self._drains else None

    # -- news of the cluster ----------------------------------------------------------------------

    def _begin(
        self, then: Callable[[Future[Any]], object], work: Callable[..., object], *given: object
    ) -> Future[Any]:
        """Do the work on another thread, and then call `then` on the main thread."""
        try:
            future: Future[Any] = self._threads.submit(work, *given)
        except RuntimeError as error:
            advice = "raise the limit of processes (`ulimit -u`), or run fewer nodes"
            raise errors.ClusterError(f"no thread can be started: {advice}") from error
        future.add_done_callback(lambda done: self._news.put(partial(then, done)))
        return future

    def _await_convergence(self, cluster: Cluster) -> None:
        self._converging = self._begin(self._converged, cluster.wait_converged, self._limit)

    def _converged(self, done: Future[ClusterStatus]) -> None:
        if done is not self._converging:
            return  # It was for an earlier shape.
        status = done.result()
        self._limit = None  # A slow edit must not end the cluster.
        if self._options.once:
            self._observe(status)
            sys.exit(exit_codes.DONE)
        end = self._service.hint("down") if self._options.service else "Ctrl-C"
        self._screen.say(f"converged: {words.summary(status)}; {end} stops them")

    def _tell_events(self, cluster: Cluster) -> None:
        """Print the events, on a thread of their own.  At their end, raise the reason."""
        has_failed = False
        for event in cluster.events(past=True):
            self._screen.event(event)
            if event.kind is EventKind.CONVERGED:
                is_drain = event.generation == cluster.shape.generation and cluster.is_draining
                if not is_drain:  # A script would take that for its nodes being ready.
                    self._screen.converged(event)
            if event.kind is EventKind.FAILED and not has_failed:
                has_failed = True
                self._tell_kept_logs(cluster, str(event.node))
            if self._gives_up and (why := self._failures.why_give_up(event)):
                self._news.put(partial(self._give_up, cluster, str(event.node), why))
        cluster.status()
        raise errors.ClusterError("the cluster has ended by itself")

    def _tell_kept_logs(self, cluster: Cluster, name: str) -> None:
        try:
            status = cluster.status()
        except errors.ClusterError:
            return  # The remaining events must still be printed.
        # In a folder's name, other characters are replaced and long names are cut.
        is_plain = len(name) <= SLUG_MAX and re.fullmatch(r"\w[\w.-]*", name, re.ASCII)
        pattern = f"run-{status.run_id}-{f'{name}-' if is_plain else ''}*"
        for node in status.nodes:
            if node.node == name and (folder := node.details.get("logs_when_ended")):
                self._screen.say(printable(f"any output of {name} is kept in {folder}/{pattern}/"))

    def _give_up(self, cluster: Cluster, name: str, why: str) -> None:
        status = cluster.status()
        given_up = {"waits_for": "nothing, it is given up", "until": None}
        nodes = (replace(n, **given_up) if n.node == name else n for n in status.nodes)
        self._observe(replace(status, nodes=tuple(nodes)))
        self._failed(why)
        sys.exit(exit_codes.NOT_CONVERGED)

    # -- interruptions ----------------------------------------------------------------------------

    def _reader_gone(self, error: OSError) -> None:
        """Drain, because stdout can no longer be written.  A service needs no reader."""
        if self._options.service:
            return
        self._news.put(partial(sys.exit, exit_codes.READER_GONE))
        if isinstance(error, BrokenPipeError):
            self._screen.warn("stopping, because the reader of stdout is gone")

    def signal_came(self, number: signal.Signals, count: int) -> None:
        """Drain after the first signal, and end the process after the second."""
        name = "Ctrl-C" if number is signal.SIGINT else number.name
        if count == 1:
            self._signal = number
            self._news.put(partial(sys.exit, exit_codes.after_signal(number)))
            second = f"a second {name} ends at once and may leave machines"
            if self._drains:
                self._screen.warn(f"{name}: stopping; {second}")
        elif count == 2:
            self._force(name, exit_codes.after_signal(self._signal or number))

    def _force(self, name: str, code: int) -> None:
        """End within two seconds, whatever is blocked, and report what may be left."""
        code = code if self._left() == () else exit_codes.LEFT_OR_DIED
        signal.signal(signal.SIGALRM, lambda *_: os._exit(code))
        signal.setitimer(signal.ITIMER_REAL, 1.5)
        self._failed(f"{name} again: ends at once, without waiting for the machines")
        self._screen.patience_s = 0.5
        self._end(code)
        if self._cluster is not None:
            self._cluster.close(drain=False)
        os._exit(code)

    # -- reporting --------------------------------------------------------------------------------

    def _observe(self, status: ClusterStatus) -> None:
        same = ("generation", "converged", "counts", "nodes", "warnings")
        self._report = replace(self._report, **{name: getattr(status, name) for name in same})
        self._screen.nodes(status)

    def _line_of(self, error: Exception) -> str:
        """Python's own errors are unclear without their type, or the option whose file it is."""
        if isinstance(error, OSError) and error.filename:
            option = "--log" if error.filename == self._options.log_file else "--trace"
            return f"{option}: '{error.filename}' cannot be written: {error.strerror}"
        kind = f"{type(error).__name__}: " if type(error).__module__ == "builtins" else ""
        return words.one_line(f"{kind}{error}")

    def _failed(self, text: str) -> None:
        self._screen.warn(text)
        error = f"{self._report.error}\n{text}" if self._report.error else text
        self._report = replace(self._report, error=error)

    def _end(self, code: int) -> bool:
        """Print the report, and return whether it was read."""
        name, left = self._signal.name if self._signal else None, self._left()
        report = replace(self._report, drained=left == (), left=left or (), signal=name)
        return self._screen.end(replace(report, exit_code=code))
