"""The subcommand `exec`: a command or a shell in one node, or a command in each node of a group."""

import os
import re
import shlex
import signal
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exec import terminal
from cluster_reconciler.actors.interfaces.cli.exec.common import (
    exec_client_for_run,
    print_skipped_nodes,
    with_cleanup_on_signals,
)
from cluster_reconciler.actors.interfaces.cli.exec.terminal import STDERR, STDIN, STDOUT
from cluster_reconciler.actors.interfaces.cli.exit_codes import NOT_RUN, READER_GONE
from cluster_reconciler.actors.interfaces.cli.output import (
    Output,
    as_json,
    is_terminal_background_job,
)
from cluster_reconciler.actors.interfaces.cli.signals import temporary_signal_handler
from cluster_reconciler.actors.runs.control import PARALLEL
from cluster_reconciler.actors.runs.control.api.protocol import Members
from cluster_reconciler.actors.runs.control.api.reports import ErrorReport, ExecReport, ExecResult
from cluster_reconciler.actors.runs.control.client.exec import (
    ClientSessions,
    command_request,
    error_with_node_name,
)
from cluster_reconciler.actors.runs.control.client.selection import matching_runs
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.system.descriptors import write_bytes
from cluster_reconciler.actors.system.text import counted, printable

LINE_BYTES_MAX = 1024 * 1024
"""The most bytes of an unfinished output line that `exec` buffers for each node of a group.  Longer
lines are split.
"""
NAMED_MAX = 20
NOT_FOUND = 127
_SHELL_SYNTAX = re.compile(r"[\s|&;<>$*`]")


class _NotWritten(Exception):
    """Raised when `exec` cannot print the output that it receives from a node.

    The OSError is in `__cause__`.
    """


@with_cleanup_on_signals
def exec(options: Options, output: Output) -> int:  # noqa: A001 - the name of the subcommand
    """Run a command or a shell in nodes.  Return its exit code, or 125 if that is unknown."""
    try:
        run, name = _parse_run_and_node(options)
        sessions = exec_client_for_run(run, options.timeout)
        members = sessions.resolve_nodes(name)
        if not options.json and _targets_one_node(name, members, options):
            results = [_exec_in_node(sessions, members.nodes[0], options)]
            if error := results[0].error:
                output.inform_multiline(error)
        else:
            print_skipped_nodes(members.idle, options, output)
            results = _exec_in_group(sessions, members.nodes, options)
            _print_failures(results, output)
    except ControlError as error:
        is_escape = isinstance(error.__cause__, terminal.HungUp)
        output.inform_multiline("\ndisconnected" if is_escape else str(error))
        if options.json:
            output.data(as_json(ErrorReport(str(error), NOT_RUN)))
        return NOT_RUN
    except _NotWritten as error:
        if isinstance(error.__cause__, BrokenPipeError):
            return READER_GONE
        output.inform(f"cannot write to stdout: {error}")
        return NOT_RUN
    codes = [result.exit_code for result in results]
    code = NOT_RUN if None in codes else max(filter(None, codes), default=0)
    words = options.command
    if NOT_FOUND in codes and _is_shell_line(words):
        line = f"{sessions.run.hint('exec', name)[:-1]} -- {shlex.join(['sh', '-c', *words])}`"
        output.inform_multiline(
            f"`exec` uses no shell, so the whole command was taken as a program name; try {line}"
        )
    if options.json:
        output.data(as_json(ExecReport(tuple(results), code, members.idle)))
    output.passes_code_on = code != 128 + signal.SIGINT or not sessions.is_interrupted
    return code


def _is_shell_line(command: Sequence[str]) -> bool:
    """Return whether the command is a single string with spaces or shell syntax, such as `"ls |
    wc"`.
    """
    return len(command) == 1 and bool(_SHELL_SYNTAX.search(command[0]))


def _parse_run_and_node(options: Options) -> tuple[str | None, str]:
    """Return (run name or None, node or group name) from the arguments of `exec`.

    Raises RequestRefused if the arguments are invalid.
    """
    run = options.run
    words = list(options.names)
    if run is None and words[1:] and matching_runs(active_run_folders(), words[0]):
        run = words.pop(0)
    if not words:
        raise RequestRefused("missing node or group name; example: `exec train-0 -- nvidia-smi`")
    if words[1:] and not options.command:
        shell = ["sh", "-c"] if _is_shell_line(words[1:]) else []
        meant = ["exec", *(["-r", run] if run else ()), words[0], "--", *shell, *words[1:]]
        raise RequestRefused(f"put `--` before the command: `{shlex.join(meant)}`")
    if words[2:] or (words[1:] and run):
        raise RequestRefused(f"unexpected argument {words[-1]}; name one node or group")
    if options.json and (options.tty or not options.command):
        raise RequestRefused("--json needs a command after `--`, and cannot be combined with --tty")
    return (words[0], words[1]) if words[1:] else (run, words[0])


def _targets_one_node(name: str, members: Members, options: Options) -> bool:
    """Return whether `exec` should connect to one node directly, rather than label each output line
    with a node's name.

    It should if `name` is a node rather than a group, or if the user wants a shell or terminal.
    Raises RequestRefused if a shell or terminal is requested for several nodes.
    """
    first, *others = members.nodes
    needs_one = bool(options.tty) or not options.command
    if others and needs_one:
        raise RequestRefused(
            f"{name} is a group, and a shell or terminal needs one node; name one, such as {first}"
        )
    return needs_one or first == name


def _exec_in_node(sessions: ClientSessions, node: str, options: Options) -> ExecResult:
    """Run the user's command or shell on one node, connected to this process's stdin and output."""
    reads = options.stdin and not is_terminal_background_job(STDIN)
    has_terminal = (
        reads and terminal.is_foreground_terminal() if options.tty is None else options.tty
    )
    is_raw = has_terminal and reads and os.isatty(STDIN)
    request = command_request(
        options.command, terminal.terminal_size_and_type() if has_terminal else None
    )
    source: Iterable[bytes] = iter(terminal.read_stdin_chunk, b"") if reads else ()
    with _forward_interrupts(sessions):
        return sessions.execute(
            node,
            request,
            terminal.handle_escape_keys(source) if is_raw else source,
            _write_node_output,
            lambda session: (
                terminal.forward_terminal_resizes(session, raw=is_raw)
                if has_terminal
                else nullcontext()
            ),
        )


def _exec_in_group(
    sessions: ClientSessions, nodes: Sequence[str], options: Options
) -> list[ExecResult]:
    """Run the user's `exec` command on several nodes in parallel, and return their results."""
    request = command_request(options.command)
    shared = terminal.SharedStdin()
    source = shared if options.stdin and not os.isatty(STDIN) else ()
    width = max(map(len, nodes))
    writing = threading.Lock()

    def exec_in_member(node: str) -> ExecResult:
        """Run the command on one node, and print its output, or capture that for `--json`."""
        try:
            if options.json:
                return sessions.execute_and_capture(node, request, source)
            with closing(
                _PrefixedLineWriter(f"{printable(node):<{width}} | ".encode(), writing)
            ) as lines:
                return sessions.execute(node, request, source, lines.write)
        except ControlError as error:
            return ExecResult(node, None, error=error_with_node_name(node, error))

    with closing(shared), _forward_interrupts(sessions):
        return sessions.map_nodes(nodes, exec_in_member, options.parallel or PARALLEL)


class _PrefixedLineWriter:
    """Writes one node's output in whole lines, each prefixed with the node's name."""

    def __init__(self, prefix: bytes, writing: threading.Lock) -> None:
        self._prefix, self._writing = prefix, writing
        self._begun = {False: b"", True: b""}

    def close(self) -> None:
        """Write out any last line that lacks its newline."""
        for is_error, begun in self._begun.items():
            if begun:
                self.write(is_error, b"\n")

    def write(self, is_error: bool, data: bytes) -> None:
        """Print the complete lines of a node's output with its name, and buffer the remainder.

        `is_error` selects stderr instead of stdout.
        """
        *lines, rest = (self._begun[is_error] + data).split(b"\n")
        if len(rest) >= LINE_BYTES_MAX:
            lines, rest = [*lines, rest], b""
        self._begun[is_error] = rest
        with self._writing:
            _write_node_output(is_error, b"".join(self._prefix + line + b"\n" for line in lines))


def _write_node_output(is_error: bool, data: bytes) -> None:
    """Write bytes from a node to this process's stdout, or to its stderr if `is_error` is set."""
    try:
        write_bytes(STDERR if is_error else STDOUT, data)
    except OSError as error:
        if not is_error or isinstance(error, BrokenPipeError):
            raise _NotWritten(error.strerror) from error


@contextmanager
def _forward_interrupts(sessions: ClientSessions) -> Iterator[None]:
    """During the block, forward the first Ctrl-C to the commands that run in the nodes, and
    disconnect from them on the second.
    """

    def on_interrupt(_: int) -> None:
        """Forward the first Ctrl-C to the running commands, or else raise KeyboardInterrupt."""
        if sessions.is_interrupted or not sessions.interrupt():
            raise KeyboardInterrupt

    with temporary_signal_handler(signal.SIGINT, on_interrupt):
        yield


def _print_failures(results: Sequence[ExecResult], output: Output) -> None:
    """Print which nodes failed: a line for each nonzero exit code, and for each other error."""
    by_code: dict[int, list[str]] = {}
    for result in results:
        if result.exit_code:
            by_code.setdefault(result.exit_code, []).append(result.node)
    lines = [result.error for result in results if result.error]
    if lines[NAMED_MAX:]:
        rest = [result.node for result in results if result.error][NAMED_MAX:]
        lines[NAMED_MAX:] = [f"no result either from {', '.join(rest)}"]
    lines += (f"exit code {code}: {', '.join(nodes)}" for code, nodes in sorted(by_code.items()))
    if lines:
        failed = sum(not result.ok for result in results)
        output.inform_multiline(
            "\n".join([*lines, f"failed on {failed} of {counted(len(results), 'node')}"])
        )
