"""Has the host run a command line, and joins it to this machine's standard streams."""

import os
import signal
import sys
import time
from contextlib import suppress
from queue import Empty
from typing import Any

from cluster_reconciler.actors.cli.controller import requests
from cluster_reconciler.actors.cli.controller.link import Link, Stream, in_background, write_all
from cluster_reconciler.actors.cli.output import Output, is_in_background
from cluster_reconciler.executors.providers.state_dir import default_state_dir

LOOK_S = 0.5


def forward(
    link: Link,
    words: list[str],
    output: Output,
    *,
    options: dict[str, Any],
    paths: dict[str, str | list[str]],
    command: dict[str, Any] | None = None,
) -> int:
    """Returns the exit code.  The first Ctrl-C goes to the host.  Raises Broken."""
    terminals = [_size_of(number) for number in range(3)]
    terminals[0] = None if is_in_background(0) else terminals[0]
    minutes = time.localtime().tm_gmtoff // 60
    zone = f"<LOC>{'-' if minutes > 0 else '+'}{abs(minutes) // 60}:{abs(minutes) % 60:02}"
    environment = {"TZ": zone, **{name: os.environ.get(name, "") for name in ("TERM", "NO_COLOR")}}
    ids = (path.name.partition("-")[0] for path in default_state_dir().glob("runs/[0-9]*-*"))
    is_merged, own = os.path.sameopenfile(1, 2), [int(one) for one in ids if one.isdecimal()]
    facts = terminals, is_merged, environment, sys.stdout.encoding or "utf-8"
    with requests.begin(link, requests.Verb(words, options, paths, *facts, command, own)) as stream:

        def interrupt(*_: object) -> None:
            signal.signal(signal.SIGINT, before)
            in_background(stream.write, requests.INTERRUPT)

        if (before := signal.getsignal(signal.SIGINT)) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, interrupt)
        try:
            return _relay(stream, output)
        finally:
            signal.signal(signal.SIGINT, before)


def _size_of(descriptor: int) -> tuple[int, int] | None:
    with suppress(OSError):
        columns, rows = os.get_terminal_size(descriptor)
        return rows or 24, columns or 80
    return None


def _relay(stream: Stream, output: Output) -> int:
    while output.failure is None:
        try:
            message = stream.read(LOOK_S)
        except Empty:
            output.look_for_reader()
            continue
        tag, data = message[:1], message[1:]
        if tag == requests.EXIT:
            return int(data)
        if tag == requests.QUESTION:
            in_background(_answer, stream)
        elif tag == requests.ERRORS:
            with suppress(OSError):
                write_all(2, data)
        else:
            try:
                write_all(1, data)
            except OSError as error:
                output.failure = error
                if not isinstance(error, BrokenPipeError):
                    output.say(f"stdout takes no more data: {error.strerror}")
    return 0  # `main` takes the code from the failure.


def _answer(stream: Stream) -> None:
    line = b""
    with suppress(OSError):
        line = os.read(0, 1024)
    stream.write(requests.ANSWER + line.rstrip(b"\n") + b"\n")
