"""Runs a subcommand on the controller, connected to this machine's standard streams."""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from queue import Empty

from msgspec.structs import replace

from cluster_reconciler.actors.cli.output import Output, is_in_background
from cluster_reconciler.actors.cli.signals import handling
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.link import ControllerLink, LinkStream, in_background
from cluster_reconciler.executors.providers.state_dir import default_state_dir

LOOK_S = 0.5


def forward(link: ControllerLink, verb: requests.Verb, output: Output) -> int:
    """Run the subcommand on the controller, print its output here, and return its exit code.

    The first Ctrl-C is passed on to the controller.  Raises Broken if the connection is lost.
    """
    terminals = [os.isatty(0) and not is_in_background(0), os.isatty(1), os.isatty(2)]
    minutes = time.localtime().tm_gmtoff // 60
    zone = f"<LOC>{'-' if minutes > 0 else '+'}{abs(minutes) // 60}:{abs(minutes) % 60:02}"
    environment = {"TZ": zone, **{name: os.environ.get(name, "") for name in ("TERM", "NO_COLOR")}}
    ids = (path.name.partition("-")[0] for path in default_state_dir().glob("runs/[0-9]*-*"))
    with suppress(OSError):
        environment["COLUMNS"], environment["LINES"] = map(str, os.get_terminal_size(1))
    local_ids = [int(run_id) for run_id in ids if run_id.isdecimal()]
    verb = replace(verb, terminals=terminals, environment=environment, local_runs=local_ids)
    stream = requests.begin(link, replace(verb, encoding=sys.stdout.encoding or "utf-8"))

    def interrupt(number: int) -> None:
        signal.signal(number, signal.default_int_handler)
        in_background(stream.write, requests.INTERRUPT)

    with stream, handling(signal.SIGINT, interrupt):
        return _relay(stream, output)


def _relay(stream: LinkStream, output: Output) -> int:
    has_sent_reader_gone = False
    while True:
        if output.failure and not has_sent_reader_gone:  # The subcommand decides whether to stop.
            has_sent_reader_gone = True
            in_background(stream.write, requests.READER_GONE)
        try:
            number, text = json.loads(stream.read(LOOK_S))
        except Empty:
            output.look_for_reader()
            continue
        if number == requests.EXIT:
            return int(text)
        if number == 1:
            output.data(text, end="")
        else:
            output.inform(text, end="", fit=text.endswith("\n"))
            # Read stdin only for a prompt, to leave other input to the shell.
            if not text.endswith("\n"):
                in_background(_answer, stream)


def _answer(stream: LinkStream) -> None:
    line = b""
    with suppress(OSError):
        line = os.read(0, 1024)
    stream.write(line.rstrip(b"\n") + b"\n")
