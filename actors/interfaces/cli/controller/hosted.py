"""Runs a subcommand on the controller, with the laptop's paths and terminal settings."""

import io
import json
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.arguments import Options, Verb
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.program import resume_garbage_collection
from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.host import MirrorPaths
from cluster_reconciler.actors.interfaces.controller.link import LinkStream, run_on_daemon_thread
from cluster_reconciler.actors.runs.control.run_dir.controlled import LAPTOP_RUN_IDS, MIRROR_LOCKS
lazy from cluster_reconciler.actors.interfaces.cli.run import GROUP, cd_command
lazy from cluster_reconciler.actors.interfaces.cli.running import command, reporting
lazy from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
lazy from cluster_reconciler.actors.interfaces.cli.up import detached
lazy from cluster_reconciler.actors.interfaces.cli.up.follower import RunFollower
lazy from cluster_reconciler.actors.runs.control.api.reports import LogLine
lazy from cluster_reconciler.actors.runs.control.client.run import Run, connection_of
lazy from cluster_reconciler.actors.runs.control.client.selection import find_run
lazy from cluster_reconciler.actors.runs.control.run_dir.stored import saved_status_source
lazy from cluster_reconciler.actors.runs.manager.command_file import shape_file_for_command


class _ForwardedStream(io.TextIOBase):
    """A stand-in for stdin, stdout or stderr while a subcommand runs on the controller host.

    Text written to it is sent to the same stream on the user's machine.
    """

    encoding = ""

    def __init__(
        self, number: int, verb: requests.Verb, stream: LinkStream, mirror: MirrorPaths
    ) -> None:
        self._number, self._stream, self._mirror = number, stream, mirror
        self._is_terminal, self.encoding = verb.terminals[number], verb.encoding
        self._descriptor = None if number else 0

    def simulate_closed_pipe(self) -> None:
        """Simulate a closed pipe, so that the running subcommand notices that nobody reads its
        output.
        """
        reader, writer = os.pipe()
        os.close(reader)
        self._descriptor = writer

    def isatty(self) -> bool:
        """Return whether the corresponding stream on the user's machine is a terminal."""
        return self._is_terminal

    def fileno(self) -> int:
        """Return 0 for stdin, or the descriptor of a simulated closed pipe.  Otherwise raise."""
        return super().fileno() if self._descriptor is None else self._descriptor

    def readline(self, _size: int = -1, /) -> str:  # type: ignore[override]
        """Read the answer that the user has typed at a prompt on their own machine."""
        return os.read(0, 1024).decode(errors="replace")

    def write(self, text: str) -> int:
        """Send text to the user's machine, translating paths of uploaded files to the originals."""
        # Block Ctrl-C while sending, so that no partial message is left on the connection.
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            requests.send_json(self._stream, (self._number, self._mirror.strip_mirror_root(text)))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        return len(text)


def run_verb(verb: requests.Verb, stream: LinkStream, mirror: MirrorPaths) -> None:
    """Run a subcommand on the controller host on behalf of the user's machine, and send the output
    and exit code back over `stream`.

    `mirror` translates the user's paths to their copies on this host.  Call this on the main
    thread.  Raises Broken if the connection is lost.
    """
    os.environ.update(verb.environment)
    time.tzset()
    LAPTOP_RUN_IDS.update(verb.local_runs)
    standard = [_ForwardedStream(number, verb, stream, mirror) for number in range(3)]
    sys.stdin, sys.stdout, sys.stderr = standard
    (answers, keyboard), code = os.pipe(), None
    os.dup2(answers, 0)

    def relay_user_input() -> None:
        """Pass the user's typed input, Ctrl-C and closing of stdout on to the subcommand."""
        for message in stream.incoming_messages():
            if message == requests.READER_GONE:
                standard[1].simulate_closed_pipe()
            elif message != requests.INTERRUPT:
                os.write(keyboard, message)
            elif code is None:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    def adapt_options_and_route(options: Options) -> Verb | None:
        """Translate the paths in `options` to the controller's copies, and choose a handler.

        `run` and a foreground `up` have their own handlers on a controller.  For other subcommands,
        return None, which selects the ordinary handler.
        """
        vars(options).update(verb.options)
        for name, paths in verb.paths.items():
            here = (
                mirror.to_mirror_path(paths)
                if isinstance(paths, str)
                else [*map(mirror.to_mirror_path, paths)]
            )
            setattr(options, name, here)
        # Release the lock on the uploaded copy of the project.  These subcommands change no run,
        # and may take long, during which the lock would block other uploads.
        if options.verb in {"doctor", "offers", "gc"}:
            MIRROR_LOCKS.close()
        if options.verb == "up":
            # Use a relative path, because messages show the path to the user.
            options.file = os.path.relpath(options.file)
        if verb.command is not None:
            return partial(_run_job_on_controller, verb.command, mirror)
        return _up_and_follow if options.verb == "up" and not options.detach else None

    with stream:
        try:
            run_on_daemon_thread(relay_user_input)
            code = main(
                verb.words, choose=adapt_options_and_route, imported=resume_garbage_collection
            )
        except KeyboardInterrupt:
            code = exit_codes.signal_exit_code(signal.SIGINT)
        requests.send_json(stream, (requests.EXIT, code))


def _run_job_on_controller(
    shape: dict[str, Any], mirror: MirrorPaths, options: Options, output: Output
) -> int:
    """Carry out the `run` subcommand on the controller host, after pointing the paths in `shape` at
    the uploaded copies of the user's files.
    """
    group = shape["groups"][GROUP]
    here = Path(mirror.to_mirror_path(mirror.directory))
    group |= {
        key: mirror.to_mirror_path(group[key]) for key in ("copy", "outputs_to") if key in group
    }
    group["env_file"] = [*map(mirror.to_mirror_path, group.get("env_file", ()))]
    group["inputs"] = {
        name: mirror.to_mirror_path(path) for name, path in group.get("inputs", {}).items()
    }
    before = cd_command(Path(mirror.directory))
    after = cd_command(here)
    shape["notify"] = [target.replace(before, after, 1) for target in shape["notify"]]

    @with_error_reporting
    def start_run(options: Options, output: Output) -> int:
        """Write the job's shape to a file, run `up` on that file, and return the exit code."""
        with shape_file_for_command(
            shape["name"], here, json.dumps(shape, ensure_ascii=False)
        ) as file:
            options.file = str(file)
            return (detached.up if options.detach else _up_and_follow)(options, output)

    return start_run(options, output)


def _up_and_follow(options: Options, output: Output) -> int:
    """Start a run in the background, and print its progress as a foreground `up` would.

    Ctrl-C then only detaches from the run.  Return the exit code.
    """
    began = time.monotonic()
    own = copy(options)
    own.logs = False
    code = detached.up(own, output)
    if code or output.last_step is not None:
        return code
    vars(own).update(logs=options.logs, timestamps=False, all=False)
    if options.timeout is not None:
        spent = type(options.timeout)(seconds=time.monotonic() - began)
        own.timeout = max(options.timeout - spent, options.timeout / 1000)
    progress = None if options.logs else reporting.progress_printer(options, output)
    run = Run(find_run(own.run, ended=True), progress)
    try:
        code = reporting.with_error_reporting(partial(_follow_run, run))(own, output)
    except KeyboardInterrupt:
        output.inform_escaped(
            "Ctrl-C only detaches; "
            f"{run.hint('wait')} attaches again, {run.hint('down')} ends the run"
        )
        raise
    if options.once and not run.has_ended():
        vars(own).update(names=[], abandon_outputs=False)
        vars(own).update(timeout=None, json=False, quiet=options.quiet or options.json)
        return command.down(own, output) or code
    return code


def _follow_run(run: Run, options: Options, output: Output) -> int:
    """Print the run's output as `logs` does, and then its outcome as `wait` does."""
    has_no_end = options.logs and not (options.once or run.status(details=False).run.jobs)
    follower = RunFollower(run, has_output=options.logs, timeout=options.timeout)

    def should_keep_following() -> bool:
        """Return whether to keep printing the logs of a run that has no jobs to wait for."""
        return has_no_end and not (output.failure or run.has_ended())

    news = follower.events_and_output(output.check_stdout_closed, stays=should_keep_following)
    lines = (item for item in news if isinstance(item, LogLine))
    # Continue if stdout is closed: the jobs keep running, and their outputs must still be
    # downloaded.
    with suppress(BrokenPipeError):
        command.print_log_lines(run, [], lines, options, output)
    final = follower.outcome.result()
    if not final.run.jobs and run.has_ended():
        final = saved_status_source(connection_of(run).current_files()).last_status()
    report = reporting.print_success if final.run.jobs else reporting.print_summary
    return report(final, options, output)
