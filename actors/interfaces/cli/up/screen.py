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
from typing import TextIO

from msgspec import Struct
from msgspec.structs import replace
from rich.cells import cell_len

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.formatting import (
    describe_drain_waits,
    event_line,
    node_table_lines,
)
from cluster_reconciler.actors.interfaces.cli.job_events import JobEventCondenser
from cluster_reconciler.actors.interfaces.cli.output import (
    Output,
    as_json,
    highlight,
    sanitize_line,
    terminal_width,
    wrap_sentences,
    wrap_to_terminal,
)
from cluster_reconciler.actors.interfaces.cli.repeated_causes import RepeatedErrorTracker
from cluster_reconciler.actors.interfaces.cli.results import (
    comparison_hints,
    fresh_start_hints,
    rerun_hint,
    result_text,
)
from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runs.control.api.costs import (
    budget_advice,
    cost_line,
    has_cost_or_budget,
    why_out_of_budget,
)
from cluster_reconciler.actors.runs.control.api.jobs import (
    FetchProgressThrottle,
    job_nodes,
    uses_provider_lists,
    why_unsuccessful,
)
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.waiting import unfetched_output_lines
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.report import RunListener, RunReporter, UpReport
from cluster_reconciler.actors.runs.manager.status_view import describe_node_counts
from cluster_reconciler.actors.runs.shape_files.faults import (
    Caution,
    Fault,
    format_faults,
    shown_at_start,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.runtime.event_log import RepeatedWarningDetector
from cluster_reconciler.actors.runtime.subscriptions import is_about_output
from cluster_reconciler.actors.system.text import counted, joined_lines, printable
from cluster_reconciler.actors.system.writer import BackgroundLineWriter, dropped_lines_notice
from cluster_reconciler.executors.providers.process.leases import SLUG_MAX
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.uncoded import is_note_from_this_tool, last_traceback_frame
lazy from cluster_reconciler.actors.interfaces.cli.up.live_numbers import LiveMetricsReader
lazy from cluster_reconciler.actors.interfaces.cli.up.live_view import LiveView

PROBLEM_KINDS = {EventKind.FAILED, EventKind.RETRY, EventKind.WARNING, EventKind.DROPPED}
PROBLEM_KINDS |= {EventKind.GIVEN_UP, EventKind.BUDGET_SPENT}
"""Events that are printed even with --quiet."""
DEFAULT_KINDS = {*PROBLEM_KINDS, EventKind.READY, EventKind.REAPED, EventKind.PROGRESS}
DEFAULT_KINDS |= {EventKind.SUCCEEDED, EventKind.FETCHED, EventKind.FINISHED}
DETAILS = {EventKind.OUTPUT, EventKind.REFUSED}
_HIGHLIGHTED = {EventKind.WARNING, EventKind.BUDGET_SPENT}
_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)
"""The ANSI colours for node names.  Red is left out, because it stands for failures."""


class EventLine(Struct, frozen=True, tag_field="type", tag="event"):
    """A cluster event, wrapped for printing as one line of `up --json`."""

    event: ClusterEvent


class NodeOutputFormatter:
    """Prefixes each line of output with its node's name, for `up --logs`.  Not thread-safe."""

    def __init__(self, *, is_coloured: bool) -> None:
        self._is_coloured = is_coloured
        self._colours: dict[str, int] = {}
        self._width = 0

    def register_node(self, node: str) -> None:
        """Register a node: assign it a colour, and widen the name column to fit it."""
        if node not in self._colours:
            self._colours[node] = _COLOURS[len(self._colours) % len(_COLOURS)]
            self._width = max(self._width, cell_len(printable(node)))

    def format_line(self, event: ClusterEvent) -> str:
        """Prefix a line of a node's output with the node's name, as in `web-0 | text`."""
        node = str(event.node)
        self.register_node(node)
        name = printable(node)
        head = f"{name}{' ' * (self._width - cell_len(name))} |"
        if self._is_coloured:
            head = f"\x1b[{self._colours[node]}m{head}\x1b[0m"
        return f"{head} {sanitize_line(event.text if event.line is None else event.line)}"


class UpScreen(RunListener):
    """Prints the output of `up`.  It is thread-safe, and only `flush`, `start_live_table` and `end`
    block."""

    timeout_s = 10.0
    """The seconds that `end` waits for the remaining output to be written if stdout is blocked."""

    def __init__(self, options: Options, output: Output, lost: Callable[[OSError], None]) -> None:
        """Start the writers for both streams.  `lost` is called when stdout becomes unwritable."""
        self._options = options
        self.repeats_stale = options.stale
        kinds = (DEFAULT_KINDS, {*DEFAULT_KINDS, EventKind.OUTPUT}, set(EventKind))[
            min(options.verbose, 2)
        ]
        if options.json:
            kinds = set(EventKind) - (set() if options.verbose else DETAILS)
        if options.verb == "run" and not options.verbose:
            kinds = {*PROBLEM_KINDS, EventKind.PROGRESS, EventKind.FETCHED} - {EventKind.GIVEN_UP}
        self._shown_kinds = PROBLEM_KINDS if options.quiet else kinds
        self._logs: NodeOutputFormatter | None = None
        self._shows_output = not options.once or (options.verb == "run" and not options.json)
        """Whether the output of the nodes goes to stdout."""
        if options.logs:
            self._shown_kinds = {*self._shown_kinds, EventKind.OUTPUT}
            is_coloured = (
                output.stdout_has_colour if self._shows_output else output.stderr_has_colour
            )
            self._logs = NodeOutputFormatter(is_coloured=is_coloured)
        self._output = output
        self._is_command = options.verb == "run"
        self._progress, self._echoes = FetchProgressThrottle(), RepeatedWarningDetector()
        self._causes = RepeatedErrorTracker()
        self._job_groups: set[str] = set()
        self._job_events = JobEventCondenser(self._job_groups.__contains__)
        self._unlimited: set[str] = set()
        """The sweeps without `max_failures`, until a line has named that key."""
        self._view: LiveView | None = None
        self._status: Callable[..., ClusterStatus] | None = None
        self._hint: Callable[..., str] = _format_command
        self._has_logs = True
        """Whether the run has a folder, which the `logs` subcommand reads."""
        # The `run` subcommand (`_is_command`) prints the nodes' output, so it needs no `logs` hint.
        self._has_shown_log_hint = self._is_command
        self._has_shown_abandon_hint = False
        self._has_provider_list = False
        self._data = BackgroundLineWriter(self._write_to_stdout, lost, self._note_dropped_lines)
        self._new_prose = partial(
            BackgroundLineWriter, lambda text, _: output.inform(text, end="", fit=False), lost
        )
        self._prose = self._new_prose()

    def flush(self) -> None:
        """Wait up to a second for queued messages to be printed, so that they appear before a
        prompt.

        This must not be called once `start_live_table` has started the live table of nodes.
        """
        before, self._prose = self._prose, self._new_prose()
        before.end(1.0)

    def start_live_table(
        self, cluster: RunningCluster, folder: RunFolder | None, hint: Callable[..., str]
    ) -> None:
        """Begin to show a continuously updated table of the nodes, if stdout is a terminal and the
        options allow it.

        Without the run's `folder`, it has no metrics.  `hint(subcommand)` returns the command line
        to suggest in messages.  Call this once, on the main thread, before the first cluster event.
        """
        self._status, self._hint = cluster.status, hint
        self._has_logs = folder is not None
        options, output = self._options, self._output
        if folder is not None:
            output.complete_commands = CommandSuggestions(folder).add_run_to_commands
        if options.json or options.quiet or self._is_command or not output.stdout_is_terminal:
            return
        if sys.stderr.isatty():
            # Stderr shares the terminal with the live table.  Send its messages (`_prose`) through
            # the table's writer thread (`_data`), so that they do not garble the table.
            before, self._prose = self._prose, self._data
            before.end(1.0)
        numbers = LiveMetricsReader(cluster, folder) if folder else None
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
            self._print_log_hints(event)
        if event.step is Step.FETCH_FAILED and not self._has_shown_abandon_hint:
            self._has_shown_abandon_hint = True
            abandon = self._hint("down --abandon-outputs")
            self.warn(
                "the download is retried while the node's machine exists; to stop trying and "
                f"discard the outputs, run {abandon}"
            )

    def _print_log_hints(self, event: ClusterEvent) -> None:
        """Tell the user how to see the output of the event's node, and where its logs are."""
        if event.details and self._has_logs:
            self.inform(self._logs_hint(event))
        if self._status:
            # Ignore a failed status query, so that the remaining events are still printed.
            with suppress(ClusterError):
                self._print_log_location(str(event.node), self._status())

    def _logs_hint(self, event: ClusterEvent) -> str:
        """Return a hint that names the `logs` command for the node that the event is about."""
        logs = self._hint("logs", str(event.node))
        return printable(f"{logs} shows its output, and with --all that of each try")

    def _error_location_lines(self, event: ClusterEvent) -> list[str]:
        """Return the lines that show where a failure was raised, the first time for each place."""
        if event.kind is not EventKind.FAILED or self._options.verbose:
            return []
        # If the nodes' output is shown, the whole traceback is on screen already.
        if self._is_command or self.shows(EventKind.OUTPUT):
            return []
        frame = last_traceback_frame(event.details, event.cause)
        if frame is None or not self._causes.is_new_error_location(frame):
            return []
        lines = [f'File "{frame.file}", {frame.position}']
        if frame.source:
            lines.append(f"  {frame.source}")
        if self._has_logs:
            self._has_shown_log_hint = True
            lines.append(self._logs_hint(event))
        return [printable(f"    {line}") for line in lines]

    def _print_log_location(self, name: str, status: ClusterStatus) -> None:
        """Print a glob pattern for the folders that keep the logs of the node `name`."""
        # Put the node's name into the glob only if the name is short and has no special characters.
        # Other names are truncated or altered in the log folder's name, so they would not match.
        is_plain = len(name) <= SLUG_MAX and re.fullmatch(r"\w[\w.-]*", name, re.ASCII)
        pattern = f"run-{status.run_id}-{f'{name}-' if is_plain else ''}*"
        for node in status.nodes:
            if node.node == name and (folder := node.details.get("logs_when_ended")):
                self.inform(printable(f"any output of {name} is kept in {folder}/{pattern}/"))

    def _print_event(self, event: ClusterEvent) -> None:
        """Print an event or a node's output, unless the options hide it or it is a repeat."""
        options = self._options
        logs = self._logs
        is_bulk = is_about_output(event)
        if logs is not None and event.node is not None:
            # Register the node before it prints anything, so that the column of node names in the
            # log output is wide enough from the start.
            logs.register_node(event.node)
        if (EventKind.OUTPUT if is_bulk else event.kind) not in self._shown_kinds:
            return
        if not (options.json or options.verbose) and self._echoes.repeats_warning(event):
            return
        if not is_bulk and self._progress.should_suppress_event(event.node, event.step, event.at):
            return
        is_data = self._shows_output if event.kind is EventKind.OUTPUT else not options.once
        writer, stream = (self._data, sys.stdout) if is_data else (self._prose, sys.stderr)
        if options.json and not options.once:
            text = as_json(EventLine(event))
        elif logs is not None and event.kind is EventKind.OUTPUT:
            # Print a node's output without wrapping long lines, so that users can copy them intact.
            text = logs.format_line(event)
            if is_note_from_this_tool(event.line or "", event.stream):
                writer = self._prose
        else:
            place = self._error_location_lines(event)
            if line := self._event_text(event, stream, is_news=bool(place)):
                writer.write(line, is_bulk=is_bulk)
            if place:
                # If stdout is a pipe, print the traceback on stderr, to keep one line per event.
                (writer if terminal_width(stream) else self._prose).write("\n".join(place))
            self._suggest_max_failures(event)
            return
        writer.write(text, is_bulk=is_bulk)

    def _event_text(self, event: ClusterEvent, stream: TextIO, *, is_news: bool) -> str | None:
        """Return the event's text for this stream, or None if a terminal omits it as a repeat."""
        line = event_line(event, verbose=self._options.verbose > 0)
        if not is_about_output(event):
            line = self._output.complete_commands(line)
        if self._options.verbose:
            return wrap_to_terminal(line, stream)
        advise_once = self._output.advice.without_repeats
        if not terminal_width(stream):
            return wrap_to_terminal(advise_once(line), stream)
        if event.kind in _HIGHLIGHTED and self._output.colour:
            return highlight(wrap_to_terminal(line, stream))
        short = self._job_events.condense(event, event.kind.value, line)
        return wrap_to_terminal(advise_once(short or line), stream) if short or is_news else None

    def _suggest_max_failures(self, event: ClusterEvent) -> None:
        """Suggest `max_failures` when a second task of a sweep has failed with the same cause."""
        if event.kind is not EventKind.GIVEN_UP or event.node is None:
            return
        group = group_of(event.node)
        if group in self._unlimited and self._causes.is_error_shared_in_group(
            event.text, event.node, group
        ):
            self._unlimited.remove(group)
            self.inform("`max_failures` skips the rest of a sweep that keeps failing")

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
        """Handle the news that all nodes are running: tell the user, and say how to stop them."""
        self.inform(
            f"converged: {describe_node_counts(status)}; {self._how_to_stop_run()} stops them"
        )

    def report_jobs_ended_run_kept(self, status: RunStatus) -> None:
        """Print the results when all jobs have ended but the run stays up, as with `--keep`.

        Also say how to retry failed jobs, and how to end the run.
        """
        self.print_job_table(status)
        if why := why_unsuccessful(status):
            advice = rerun_hint(status, self._hint("restart --failed"), is_up=True)
            self.warn(printable(f"{why}; {advice}"))
        self.inform(f"the run is kept; {self._how_to_stop_run()} ends it")

    def _how_to_stop_run(self) -> str:
        """Return what to suggest for stopping the run: `down` with `--service`, or "Ctrl-C"."""
        return self._hint("down") if self._options.service else "Ctrl-C"

    def draining(self, status: ClusterStatus, left: timedelta) -> None:
        """Print what each node is still waiting for while the run shuts down."""
        self.inform(describe_drain_waits(status, left))

    def report_shape_edit_result(self, report: Struct) -> None:
        """With `--json`, print a quote or the outcome of a shape file edit as one JSON line."""
        if self._options.json:
            self._data.write(as_json(report))

    def report_final_node_states(self, status: ClusterStatus) -> None:
        """Print the table of nodes if `--once` was given.

        `--json` always hides the table.  `--quiet` hides it if the cluster has converged.
        """
        options = self._options
        if options.once and not options.json and not (options.quiet and status.converged):
            table = "\n".join(line for line, _ in node_table_lines(status.nodes, status.at))
            self._data.write(wrap_to_terminal(table, sys.stdout))

    def print_job_table(self, status: RunStatus) -> None:
        """Print the table of job results.  With `--quiet`, skip it if all jobs have succeeded."""
        self._has_provider_list = uses_provider_lists(status)
        options = self._options
        if not options.json and not (options.quiet and not why_unsuccessful(status)):
            width = terminal_width(sys.stderr if self._is_command else sys.stdout)
            table = self._output.complete_commands(result_text(status, width))
            table = self._output.advice.without_repeats(table)
            (self._prose if self._is_command else self._data).write(wrap_sentences(table, width))
            for line in comparison_hints(status):
                self.inform(line)

    def loaded(self, loading: Loading) -> None:
        """Report on a shape file that has just been loaded.

        Print its errors and warnings.  If it is valid, also print the run's name and node count.
        """
        self.faults(loading.faults, () if self._is_command else loading.cautions)
        if (loaded := loading.loaded) is not None:
            for group in () if self._is_command else loaded.shape.job_groups():
                self._job_groups.add(group.group_id)
                lifecycle = lifecycle_of(group)
                if not (lifecycle.max_failures or lifecycle.together):
                    self._unlimited.add(group.group_id)
            file = "" if self._is_command else f"{printable(self._options.file)}: "
            nodes = counted(sum(group.count for group in loaded.shape.groups), "node")
            self.inform(f"{file}run {printable(loaded.name) or loaded.shape.run_id}, {nodes}")
            if not self._is_command:
                self.inform(loaded.where_groups_run())

    def faults(self, faults: tuple[Fault, ...], cautions: tuple[Caution, ...]) -> None:
        """Print the errors (`faults`) and warnings (`cautions`) found in the shape file."""
        for line in format_faults(faults, sources=sys.stderr.isatty()):
            self.warn(line)
        for caution in shown_at_start(cautions):
            self.alert(str(caution))

    def inform(self, text: str) -> None:
        """Print a message, except with --quiet."""
        if not self._options.quiet:
            self.warn(text)

    def warn(self, text: str) -> None:
        """Print a message, also with --quiet."""
        text = self._output.advice.without_repeats(self._output.complete_commands(text))
        self._prose.write(wrap_to_terminal(text, sys.stderr))

    def alert(self, text: str) -> None:
        """Print a highlighted message about a wrong or lost result, spending or a secret."""
        self._prose.write(self._output.format_alert(text))

    def end(self, report: UpReport, way_out: str | None = None) -> bool:
        """Print the final report of `up`, and stop the threads that write to the terminal.

        If machines may be left behind, they are listed, followed by the advice `way_out`.  Return
        False if some of stdout was lost, because a write failed or the reader was too slow.
        """
        if report.left:
            lines = (f"  {joined_lines(str(lease))}" for lease in report.left)
            head = f"{counted(len(report.left), 'machine')} left, or perhaps left:"
            hint = (
                way_out
                or "the next `up` of this run lists these machines and reclaims those that it can"
            )
            self.alert("\n".join([head, *lines, hint]))
        elif report.drained and not report.results and not report.unchecked:
            self.inform(f"drained: {'no machine' if report.kept_outputs else 'nothing'} is left")
        for text in unfetched_output_lines(report.kept_outputs):
            self.warn(joined_lines(text))
        for text in report.unchecked:
            self.alert(f"not checked: {joined_lines(text)}")
        if report.spend is not None and has_cost_or_budget(report.spend):
            self.inform(cost_line(report.spend, has_list=self._has_provider_list))
        last = [as_json(report)] if self._options.json else []
        timeout = self.timeout_s
        if not self._data.end(timeout / 5, *last):
            self.warn(
                f"nothing is reading stdout; lines still unread in {timeout:g} s will be dropped"
            )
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
            return _dropped_lines_event(count)
        if self._is_command:
            self.warn(dropped_lines_notice(count))
            return None
        return dropped_lines_notice(count)

    def _write_to_stdout(self, text: str, is_last: bool) -> None:
        """Write text to stdout, through the live view if there is one.

        Runs on the writer thread.
        """
        output = self._output
        if self._view is not None:
            self._view.draw(text, is_last=is_last)
        elif text:
            output.data(text, end="")
        else:
            output.check_stdout_closed()
        if output.failure is not None:
            raise output.failure


def print_results(status: RunStatus, reporter: RunReporter, screen: UpScreen, rerun: str) -> None:
    """Print the outcome of the jobs, and any outputs that could not be fetched.

    If the run was unsuccessful, also print why, and suggest the command line `rerun` for trying
    again.
    """
    jobs = tuple(job_nodes(status))
    reporter.update_report(finished=status.finished, failure=status.failure, results=jobs)
    reporter.update_report(unfetched=status.unfetched, spend=status.run.spend)
    if jobs and status.refusal is None:
        screen.print_job_table(status)
    for text in status.unfetched:
        reporter.report_error(printable(text))
    if status.refusal is not None:
        # The run ended because a provider refused to supply machines.  Print no further reason,
        # because that error was printed when the shutdown began.
        return
    if why := why_out_of_budget(status):
        reporter.report_error(printable(why))
        screen.warn(printable(budget_advice(rerun if jobs else None)))
    elif why := why_unsuccessful(status):
        reporter.report_error(printable(why))
        screen.warn(printable(rerun_hint(status, rerun, with_stale=screen.repeats_stale)))
        for text in fresh_start_hints(status, with_stale=screen.repeats_stale):
            screen.warn(printable(text))


def _format_command(verb: str, *words: str) -> str:
    """Format a subcommand and its arguments for a message, shell-quoted and in backticks."""
    return f"`{shlex.join([*verb.split(), *words])}`"


def _dropped_lines_event(lines: int) -> str:
    """Return a JSON event which says that this many lines of output were dropped."""
    event = ClusterEvent(
        datetime.now(UTC), EventKind.DROPPED, None, None, dropped_lines_notice(lines)
    )
    return as_json(EventLine(event))
