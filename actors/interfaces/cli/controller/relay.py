"""Runs a subcommand on the controller, connected to this machine's standard streams."""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from queue import Empty

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.output import Output, is_terminal_background_job
from cluster_reconciler.actors.interfaces.cli.signals import temporary_signal_handler
from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import (
    ControllerLink,
    LinkStream,
    run_on_daemon_thread,
)
from cluster_reconciler.executors.providers.state_dir import default_state_dir

POLL_INTERVAL_S = 0.5


def forward_subcommand(link: ControllerLink, verb: requests.Verb, output: Output) -> int:
    """Run the subcommand on the controller, print its output here, and return its exit code.

    The first Ctrl-C is passed on to the controller.  Raises Broken if the connection is lost.
    """
    terminals = [os.isatty(0) and not is_terminal_background_job(0), os.isatty(1), os.isatty(2)]
    minutes = time.localtime().tm_gmtoff // 60
    zone = f"<LOC>{'-' if minutes > 0 else '+'}{abs(minutes) // 60}:{abs(minutes) % 60:02}"
    environment = {"TZ": zone, **{name: os.environ.get(name, "") for name in ("TERM", "NO_COLOR")}}
    ids = (path.name.partition("-")[0] for path in default_state_dir().glob("runs/[0-9]*-*"))
    with suppress(OSError):
        environment["COLUMNS"], environment["LINES"] = map(str, os.get_terminal_size(1))
    local_ids = [int(run_id) for run_id in ids if run_id.isdecimal()]
    verb = replace(verb, terminals=terminals, environment=environment, local_runs=local_ids)
    stream = requests.open_request(link, replace(verb, encoding=sys.stdout.encoding or "utf-8"))

    def forward_first_interrupt(number: int) -> None:
        """Send this Ctrl-C to the controller, and let the next one interrupt this process."""
        signal.signal(number, signal.default_int_handler)
        run_on_daemon_thread(stream.write, requests.INTERRUPT)

    with stream, temporary_signal_handler(signal.SIGINT, forward_first_interrupt):
        return _relay_output_until_exit(stream, output)


def _relay_output_until_exit(stream: LinkStream, output: Output) -> int:
    """Print the output of a subcommand that runs on the controller, and return its exit code."""
    has_sent_reader_gone = False
    while True:
        # Report a closed stdout to the remote subcommand, which decides whether to stop.
        if output.failure and not has_sent_reader_gone:
            has_sent_reader_gone = True
            run_on_daemon_thread(stream.write, requests.READER_GONE)
        try:
            number, text = json.loads(stream.read(POLL_INTERVAL_S))
        except Empty:
            output.check_stdout_closed()
            continue
        if number == requests.EXIT:
            return int(text)
        if number == 1:
            output.data(text, end="")
        else:
            output.inform(text, end="", fit=text.endswith("\n"))
            # Treat text without a final newline as a prompt, and send the user's answer.  Do not
            # read stdin otherwise, because that would consume input meant for the user's shell.
            if not text.endswith("\n"):
                run_on_daemon_thread(_send_prompt_answer, stream)


def _send_prompt_answer(stream: LinkStream) -> None:
    """Read the user's answer to a prompt from stdin, and send it to the controller."""
    line = b""
    with suppress(OSError):
        line = os.read(0, 1024)
    stream.write(line.rstrip(b"\n") + b"\n")
