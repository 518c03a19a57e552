"""Prints the output of `up` to stdout and stderr, as text or JSON, quietly or verbosely.

With --once, stdout gets the table or the JSON document, and events go to stderr.  Without it, the
events go to stdout, and a terminal shows a live table of the nodes below them.
"""

import re
import shlex
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace
from rich.cells import cell_len

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.formatting import drain_waits, event_line, node_lines
from cluster_reconciler.actors.cli.output import Output, as_json, fitted, harmless, terminal_width
from cluster_reconciler.actors.cli.repeated_causes import RepeatedCauses
from cluster_reconciler.actors.cli.results import comparison_hints, rerun_hint, result_text
from cluster_reconciler.actors.control.api.costs import (
    budget_advice,
    cost_line,
    is_priced,
    why_out_of_budget,
)
from cluster_reconciler.actors.control.api.jobs import (
    FetchProgress,
    jobs_of,
    lists_providers,
    why_unsuccessful,
)
from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.client.waiting import kept_lines
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.runtime.event_log import Echoes
from cluster_reconciler.actors.runtime.subscriptions import is_about_output
from cluster_reconciler.actors.service.report import RunListener, RunReporter, UpReport
from cluster_reconciler.actors.service.status_view import summary
from cluster_reconciler.actors.shapes.faults import Caution, Fault, format_faults
from cluster_reconciler.actors.shapes.shape_file import Loading
from cluster_reconciler.actors.system.text import counted, joined_lines, printable
from cluster_reconciler.actors.system.writer import Writer, missing
from cluster_reconciler.executors.providers.process.leases import SLUG_MAX
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.uncoded import is_own_note, last_frame

if TYPE_CHECKING:
    from cluster_reconciler.actors.cli.up.live_view import LiveView

TROUBLE = {EventKind.FAILED, EventKind.RETRY, EventKind.WARNING, EventKind.DROPPED}
TROUBLE |= {EventKind.GIVEN_UP, EventKind.BUDGET_SPENT}
"""Events that are printed even with --quiet."""
NEWS = {*TROUBLE, EventKind.READY, EventKind.REAPED, EventKind.PROGRESS}
NEWS |= {EventKind.SUCCEEDED, EventKind.FETCHED, EventKind.FINISHED}
DETAILS = {EventKind.OUTPUT, EventKind.REFUSED}
_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)
"""The ANSI colours for node names.  Red is left out, because it stands for failures."""


class EventLine(Struct, frozen=True, tag_field="type", tag="event"):
    """A cluster event, wrapped for printing as one line of `up --json`."""

    event: ClusterEvent


class NodeOutput:
    """Prefixes each line of output with its node's name, for `up --logs`.  Not thread-safe."""

    def __init__(self, *, is_coloured: bool) -> None:
        self._is_coloured = is_coloured
        self._colours: dict[str, int] = {}
        self._width = 0

    def meet(self, node: str) -> None:
        """Register a node: assign it a colour, and widen the name column to fit it."""
        if node not in self._colours:
            self._colours[node] = _COLOURS[len(self._colours) % len(_COLOURS)]
            self._width = max(self._width, cell_len(printable(node)))

    def line(self, event: ClusterEvent) -> str:
        """Format a line that a node printed with the node's name in front, as in `web-0
        | text`.
        """
        node = str(event.node)
        self.meet(node)
        name = printable(node)
        head = f"{name}{' ' * (self._width - cell_len(name))} |"
        if self._is_coloured:
            head = f"\x1b[{self._colours[node]}m{head}\x1b[0m"
        return f"{head} {harmless(event.text if event.line is None else event.line)}"


class UpScreen(RunListener):
    """Prints the output of `up`.  It is thread-safe, and only `flush`, `follow` and `end` block."""

    timeout_s = 10.0
    """The seconds that `end` waits for the remaining output to be written if stdout is blocked."""

    def __init__(self, options: Options, output: Output, lost: Callable[[OSError], None]) -> None:
        """Start the writers for both streams.  `lost` is called when stdout becomes unwritable."""
        self._options = options
        self.repeats_stale = options.stale
        kinds = (NEWS, {*NEWS, EventKind.OUTPUT}, set(EventKind))[min(options.verbose, 2)]
        if options.json:
            kinds = set(EventKind) - (set() if options.verbose else DETAILS)
        if options.verb == "run" and not options.verbose:
            kinds = {*TROUBLE, EventKind.PROGRESS, EventKind.FETCHED} - {EventKind.GIVEN_UP}
        self._shown_kinds = TROUBLE if options.quiet else kinds
        self._logs: NodeOutput | None = None
        self._shows_output = not options.once or (options.verb == "run" and not options.json)
        """Whether the output of the nodes goes to stdout."""
        if options.logs:
            self._shown_kinds = {*self._shown_kinds, EventKind.OUTPUT}
            is_coloured = output.colours_data if self._shows_output else output.colours_messages
            self._logs = NodeOutput(is_coloured=is_coloured)
        self._output = output
        self._is_command = options.verb == "run"
        self._progress, self._echoes = FetchProgress(), Echoes()
        self._causes = RepeatedCauses()
        self._unlimited: set[str] = set()
        """The sweeps without `max_failures`, until a line has named that key."""
        self._view: LiveView | None = None
        self._status: Callable[..., ClusterStatus] | None = None
        self._hint: Callable[..., str] = _plain_hint
        self._has_logs = True
        """Whether the run has a folder, which the `logs` subcommand reads."""
        self._has_shown_log_hint = self._is_command  # `run` shows the output anyway.
        self._has_shown_abandon_hint = False
        self._has_provider_list = False
        self._data = Writer(self._write_data, lost, self._note_dropped_lines)
        self._new_prose = partial(
            Writer, lambda text, _: output.inform(text, end="", fit=False), lost
        )
        self._prose = self._new_prose()

    def flush(self) -> None:
        """Wait up to a second for queued messages to be printed, so that they appear before a
        prompt.

        This must not be called once `follow` has started the live table of nodes.
        """
        before, self._prose = self._prose, self._new_prose()
        before.end(1.0)

    def follow(
        self, cluster: RunningCluster, folder: RunFolder | None, hint: Callable[..., str]
    ) -> None:
        """Begin to show a continuously updated table of the nodes, if stdout is a terminal and the
        options allow it.

        Without the run's `folder`, it has no numbers.  `hint(subcommand)` returns the command line
        to suggest in messages.  Call this once, on the main thread, before the first cluster event.
        """
        self._status, self._hint = cluster.status, hint
        self._has_logs = folder is not None
        options, output = self._options, self._output
        if options.json or options.quiet or self._is_command or not output.stdout_is_terminal:
            return
        if sys.stderr.isatty():
            # It is the same terminal, so the same thread must write to it.
            before, self._prose = self._prose, self._data
            before.end(1.0)
        from cluster_reconciler.actors.cli.up.live_numbers import LiveNumbers  # noqa: PLC0415
        from cluster_reconciler.actors.cli.up.live_view import LiveView  # noqa: PLC0415 - slow

        numbers = LiveNumbers(cluster, folder) if folder else None
        self._view = LiveView(
            output, partial(cluster.internals.short_status, details=False), numbers
        )

    def shows(self, kind: EventKind) -> bool:
        """Return whether events of this kind are printed."""
        return kind in self._shown_kinds

    def event(self, event: ClusterEvent) -> None:
        """Print the event, unless the verbosity settings hide its kind.

        After the first node failure, also say where the node's logs are.  After the first failed
        download of outputs, say how to give them up.
        """
        self._print_event(event)
        if event.kind is EventKind.FAILED and not self._has_shown_log_hint:
            self._has_shown_log_hint = True
            self._point_to_output(event)
        if event.step is Step.FETCH_FAILED and not self._has_shown_abandon_hint:
            self._has_shown_abandon_hint = True
            abandon = self._hint("down --abandon-outputs")
            self.warn(f"it is tried again while its machine lasts; {abandon} gives the outputs up")

    def _point_to_output(self, event: ClusterEvent) -> None:
        if event.details and self._has_logs:
            self.inform(self._logs_hint(event))
        if self._status:
            with suppress(ClusterError):  # The remaining events must still be printed.
                self._print_kept_logs(str(event.node), self._status())

    def _logs_hint(self, event: ClusterEvent) -> str:
        logs = self._hint("logs", str(event.node))
        return printable(f"{logs} shows its output, and with --all that of each try")

    def _traceback_end(self, event: ClusterEvent) -> list[str]:
        """Return the lines that show where a failure was raised, the first time for each place."""
        if event.kind is not EventKind.FAILED or self._options.verbose:
            return []
        if self._is_command or self.shows(EventKind.OUTPUT):  # The whole traceback is on screen.
            return []
        frame = last_frame(event.details, event.cause)
        if frame is None or not self._causes.is_new(frame):
            return []
        lines = [f'File "{frame.file}", {frame.position}']
        if frame.source:
            lines.append(f"  {frame.source}")
        if self._has_logs:
            self._has_shown_log_hint = True
            lines.append(self._logs_hint(event))
        return [printable(f"    {line}") for line in lines]

    def _print_kept_logs(self, name: str, status: ClusterStatus) -> None:
        # In a folder's name, other characters are replaced and long names are cut.
        is_plain = len(name) <= SLUG_MAX and re.fullmatch(r"\w[\w.-]*", name, re.ASCII)
        pattern = f"run-{status.run_id}-{f'{name}-' if is_plain else ''}*"
        for node in status.nodes:
            if node.node == name and (folder := node.details.get("logs_when_ended")):
                self.inform(printable(f"any output of {name} is kept in {folder}/{pattern}/"))

    def _print_event(self, event: ClusterEvent) -> None:
        options = self._options
        logs = self._logs
        is_bulk = is_about_output(event)
        if logs is not None and event.node is not None:
            logs.meet(event.node)  # All nodes are inserted before one prints, so lines align.
        if (EventKind.OUTPUT if is_bulk else event.kind) not in self._shown_kinds:
            return
        if not (options.json or options.verbose) and self._echoes.is_echo(event):
            return
        if not is_bulk and self._progress.is_too_soon(event.node, event.step, event.at):
            return
        is_data = self._shows_output if event.kind is EventKind.OUTPUT else not options.once
        writer, stream = (self._data, sys.stdout) if is_data else (self._prose, sys.stderr)
        if options.json and not options.once:
            text = as_json(EventLine(event))
        elif logs is not None and event.kind is EventKind.OUTPUT:
            text = logs.line(event)  # Not broken between words: people copy it.
            if is_own_note(event.line or "", event.stream):
                writer = self._prose
        else:
            text = event_line(event, verbose=options.verbose > 0)
            if event.kind in {EventKind.FAILED, EventKind.GIVEN_UP} and not options.verbose:
                when = f" at {event.at.astimezone():%H:%M:%S}"
                advice = self._advice_on_repeat(event)
                text = self._causes.shortened(text, printable(str(event.node)), when) + advice
            text = "\n".join([fitted(text, stream), *self._traceback_end(event)])
        writer.write(text, is_bulk=is_bulk)

    def _advice_on_repeat(self, event: ClusterEvent) -> str:
        """Return the words that name `max_failures` when a sweep first repeats a cause."""
        if event.node is None or (group := group_of(event.node)) not in self._unlimited:
            return ""
        if not self._causes.is_shared(event.text, event.node, group):
            return ""
        self._unlimited.remove(group)
        return "; `max_failures` skips the rest of a sweep that keeps failing"

    def converged(self, event: ClusterEvent) -> None:
        """Print "generation N is converged", which scripts wait for.

        The line is skipped on a terminal, where the live table shows the same.
        """
        options = self._options
        writer, stream = (self._prose, sys.stderr) if options.once else (self._data, sys.stdout)
        if not (options.quiet or (options.json and not options.once) or stream.isatty()):
            text = f"generation {event.generation} is converged"
            writer.write(event_line(replace(event, text=text)))

    def running(self, status: ClusterStatus) -> None:
        """Print that all nodes are running, and how to stop them."""
        self.inform(f"converged: {summary(status)}; {self._how_to_end()} stops them")

    def kept(self, status: RunStatus) -> None:
        """Print the jobs' results for a run that stays up afterwards, and how to retry jobs or end
        the run.
        """
        self.results(status)
        if why := why_unsuccessful(status):
            self.warn(printable(f"{why}; {rerun_hint(status, self._hint('restart --failed'))}"))
        self.inform(f"the run is kept; {self._how_to_end()} ends it")

    def _how_to_end(self) -> str:
        return self._hint("down") if self._options.service else "Ctrl-C"

    def draining(self, status: ClusterStatus, left: timedelta) -> None:
        """Print what each node is still waiting for while the run shuts down."""
        self.inform(drain_waits(status, left))

    def line(self, report: Struct) -> None:
        """Print the report as one line of JSON if `--json` was given, and otherwise do nothing."""
        if self._options.json:
            self._data.write(as_json(report))

    def nodes(self, status: ClusterStatus) -> None:
        """Print the table of nodes if `--once` was given.

        `--json` always hides the table.  `--quiet` hides it if the cluster has converged.
        """
        options = self._options
        if options.once and not options.json and not (options.quiet and status.converged):
            table = "\n".join(line for line, _ in node_lines(status.nodes, status.at))
            self._data.write(fitted(table, sys.stdout))

    def results(self, status: RunStatus) -> None:
        """Print the table of the jobs.  --quiet hides it if all have succeeded."""
        self._has_provider_list = lists_providers(status)
        options = self._options
        if not options.json and not (options.quiet and not why_unsuccessful(status)):
            width = terminal_width(sys.stderr if self._is_command else sys.stdout)
            (self._prose if self._is_command else self._data).write(result_text(status, width))
            for line in comparison_hints(status):
                self.inform(line)

    def loaded(self, loading: Loading) -> None:
        """Print the shape file's errors and warnings, and for a valid file, the run's name and node
        count.
        """
        self.faults(loading.faults, () if self._is_command else loading.cautions)
        if (loaded := loading.loaded) is not None:
            for group in () if self._is_command else loaded.shape.job_groups():
                lifecycle = lifecycle_of(group)
                if not (lifecycle.max_failures or lifecycle.together):
                    self._unlimited.add(group.group_id)
            file = "" if self._is_command else f"{printable(self._options.file)}: "
            nodes = counted(sum(group.count for group in loaded.shape.groups), "node")
            self.inform(f"{file}run {printable(loaded.name) or loaded.shape.run_id}, {nodes}")

    def faults(self, faults: tuple[Fault, ...], cautions: tuple[Caution, ...]) -> None:
        """Print the faults and warnings of the shape file."""
        for line in (*format_faults(faults, sources=sys.stderr.isatty()), *cautions):
            self.warn(str(line))

    def inform(self, text: str) -> None:
        """Print a message, except with --quiet."""
        if not self._options.quiet:
            self.warn(text)

    def warn(self, text: str) -> None:
        """Print a message, also with --quiet."""
        self._prose.write(fitted(text, sys.stderr))

    def end(self, report: UpReport, way_out: str | None = None) -> bool:
        """Print the final report of `up`, and stop the threads that write to the terminal.

        If machines may be left behind, they are listed, followed by the advice `way_out`.  Return
        False if some of stdout was lost, because a write failed or the reader was too slow.
        """
        if report.left:
            lines = (f"  {joined_lines(str(lease))}" for lease in report.left)
            head = f"{counted(len(report.left), 'machine')} left, or perhaps left:"
            hint = way_out or "the next `up` of this run names them and takes back what it can"
            self.warn("\n".join([head, *lines, hint]))
        elif report.drained and not report.results and not report.unchecked:
            self.inform(f"drained: {'no machine' if report.kept_outputs else 'nothing'} is left")
        for text in kept_lines(report.kept_outputs):
            self.warn(joined_lines(text))
        for text in report.unchecked:
            self.warn(f"not checked: {joined_lines(text)}")
        if report.spend is not None and is_priced(report.spend):
            self.inform(cost_line(report.spend, has_list=self._has_provider_list))
        last = [as_json(report)] if self._options.json else []
        timeout = self.timeout_s
        if not self._data.end(timeout / 5, *last):
            self.warn(f"stdout's reader does not read; what is left is lost in {timeout:g} s")
        is_read = self._data.end(timeout) and self._output.failure is None
        self._prose.end(timeout / 5)
        return is_read

    def _note_dropped_lines(self, count: int) -> str | None:
        """Report that `count` lines of output were dropped.  Return the text to write to stdout, if
        any.

        Under the `run` subcommand without `--json`, stdout belongs to the user's command.  The
        notice is then printed on stderr here, and the result is None.
        """
        if self._options.json:
            return _missing_event(count)
        if self._is_command:
            self.warn(missing(count))
            return None
        return missing(count)

    def _write_data(self, text: str, is_last: bool) -> None:
        """Write text to stdout, through the live view if there is one.

        Runs on the writer thread.
        """
        output = self._output
        if self._view is not None:
            self._view.draw(text, is_last=is_last)
        elif text:
            output.data(text, end="")
        else:
            output.look_for_reader()
        if output.failure is not None:
            raise output.failure


def print_results(status: RunStatus, reporter: RunReporter, screen: UpScreen, rerun: str) -> None:
    """Print the outcome of the jobs, and any outputs that could not be fetched.

    If the run was unsuccessful, also print why, and suggest the command line `rerun` for trying
    again.
    """
    jobs = tuple(jobs_of(status))
    reporter.note(finished=status.finished, failure=status.failure, results=jobs)
    reporter.note(unfetched=status.unfetched, spend=status.run.spend)
    if jobs and status.refusal is None:
        screen.results(status)
    for text in status.unfetched:
        reporter.failed(printable(text))
    if status.refusal is not None:
        return  # The refusal was reported before the drain.
    if why := why_out_of_budget(status):
        reporter.failed(printable(why))
        screen.warn(printable(budget_advice(rerun if jobs else None)))
    elif why := why_unsuccessful(status):
        reporter.failed(printable(why))
        screen.warn(printable(rerun_hint(status, rerun, with_stale=screen.repeats_stale)))


def _plain_hint(verb: str, *words: str) -> str:
    return f"`{shlex.join([*verb.split(), *words])}`"


def _missing_event(lines: int) -> str:
    event = ClusterEvent(datetime.now(UTC), EventKind.DROPPED, None, None, missing(lines))
    return as_json(EventLine(event))
