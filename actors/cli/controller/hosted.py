"""Runs a subcommand on the controller, with the laptop's paths and terminal settings."""

# ruff: noqa: PLC0415  # a command pays only for its own subcommand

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
from typing import TYPE_CHECKING, Any

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options, Verb
from cluster_reconciler.actors.cli.main import main
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.program import resume_collecting
from cluster_reconciler.actors.control.run_dir.controlled import LAPTOP_RUN_IDS, MIRROR_LOCKS
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.host import MirrorPaths
from cluster_reconciler.actors.ssh_controller.link import LinkStream, in_background

if TYPE_CHECKING:
    from cluster_reconciler.actors.control.client.run import Run


class _Standard(io.TextIOBase):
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

    def lose_reader(self) -> None:
        """Simulate a closed pipe, so that the running subcommand notices that nobody reads its
        output.
        """
        reader, writer = os.pipe()
        os.close(reader)
        self._descriptor = writer

    def isatty(self) -> bool:
        return self._is_terminal

    def fileno(self) -> int:
        return super().fileno() if self._descriptor is None else self._descriptor

    def readline(self, _size: int = -1, /) -> str:  # type: ignore[override]
        return os.read(0, 1024).decode(errors="replace")

    def write(self, text: str) -> int:
        try:  # Ctrl-C must not leave a part of a message on the link.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            requests.send(self._stream, (self._number, self._mirror.shown(text)))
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
    standard = [_Standard(number, verb, stream, mirror) for number in range(3)]
    sys.stdin, sys.stdout, sys.stderr = standard
    (answers, keyboard), code = os.pipe(), None
    os.dup2(answers, 0)

    def from_laptop() -> None:
        for message in stream.pieces():
            if message == requests.READER_GONE:
                standard[1].lose_reader()
            elif message != requests.INTERRUPT:
                os.write(keyboard, message)
            elif code is None:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    def choose(options: Options) -> Verb | None:
        vars(options).update(verb.options)
        for name, paths in verb.paths.items():
            here = mirror.of(paths) if isinstance(paths, str) else [*map(mirror.of, paths)]
            setattr(options, name, here)
        if options.verb in {"doctor", "offers", "gc"}:  # They change no run, and may take long.
            MIRROR_LOCKS.close()
        if options.verb == "up":
            options.file = os.path.relpath(options.file)  # Messages repeat it.
        if verb.command is not None:
            return partial(_run, verb.command, mirror)
        return _attached if options.verb == "up" and not options.detach else None

    with stream:
        try:
            in_background(from_laptop)
            code = main(verb.words, choose=choose, imported=resume_collecting)
        except KeyboardInterrupt:
            code = exit_codes.after_signal(signal.SIGINT)
        requests.send(stream, (requests.EXIT, code))


def _run(shape: dict[str, Any], mirror: MirrorPaths, options: Options, output: Output) -> int:
    """Carry out the `run` subcommand on the controller host, after pointing the paths in `shape` at
    the uploaded copies of the user's files.
    """
    from cluster_reconciler.actors.cli.run import GROUP, in_folder
    from cluster_reconciler.actors.cli.running.reporting import reported
    from cluster_reconciler.actors.cli.up import detached
    from cluster_reconciler.actors.service.command_file import command_file

    group = shape["groups"][GROUP]
    here = Path(mirror.of(mirror.directory))
    group |= {key: mirror.of(group[key]) for key in ("copy", "outputs_to") if key in group}
    group["env_file"] = [*map(mirror.of, group.get("env_file", ()))]
    group["inputs"] = {name: mirror.of(path) for name, path in group.get("inputs", {}).items()}
    before = in_folder(Path(mirror.directory))
    after = in_folder(here)
    shape["notify"] = [target.replace(before, after, 1) for target in shape["notify"]]

    @reported
    def started(options: Options, output: Output) -> int:
        with command_file(shape["name"], here, json.dumps(shape, ensure_ascii=False)) as file:
            options.file = str(file)
            return (detached.up if options.detach else _attached)(options, output)

    return started(options, output)


def _attached(options: Options, output: Output) -> int:
    """Imitate a foreground `up` by running `up -d` and following the run."""
    from cluster_reconciler.actors.cli.running import command, reporting
    from cluster_reconciler.actors.cli.up import detached
    from cluster_reconciler.actors.control.client.run import Run
    from cluster_reconciler.actors.control.client.selection import find_run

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
    progress = None if options.logs else reporting.progress(options, output)
    run = Run(find_run(own.run, ended=True), progress)
    try:
        code = reporting.reported(partial(_follow, run))(own, output)
    except KeyboardInterrupt:
        output.inform_escaped(
            f"Ctrl-C only detaches; {run.hint('wait')} goes on, {run.hint('down')} ends it"
        )
        raise
    if options.once and not run.has_ended():
        vars(own).update(names=[], abandon_outputs=False)
        vars(own).update(timeout=None, json=False, quiet=options.quiet or options.json)
        return command.down(own, output) or code
    return code


def _follow(run: "Run", options: Options, output: Output) -> int:
    """Print the run's output as `logs` does, and then its outcome as `wait` does."""
    from cluster_reconciler.actors.cli.running import command, reporting
    from cluster_reconciler.actors.cli.up.follower import RunFollower
    from cluster_reconciler.actors.control.api.reports import LogLine
    from cluster_reconciler.actors.control.client.run import connection_of
    from cluster_reconciler.actors.control.run_dir.stored import saved_source

    has_no_end = options.logs and not (options.once or run.status(details=False).run.jobs)
    follower = RunFollower(run, has_output=options.logs, timeout=options.timeout)

    def shows_services() -> bool:
        return has_no_end and not (output.failure or run.has_ended())

    news = follower.news(output.look_for_reader, stays=shows_services)
    lines = (item for item in news if isinstance(item, LogLine))
    with suppress(BrokenPipeError):  # The jobs go on, and their outputs must still come home.
        command.print_lines(run, [], lines, options, output)
    final = follower.outcome.result()
    if not final.run.jobs and run.has_ended():
        final = saved_source(connection_of(run).readable()).last_status()
    report = reporting.print_success if final.run.jobs else reporting.print_summary
    return report(final, options, output)
