"""Everything but local nodes works without the calls that only Linux has; and what newer Pythons do."""

import select
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.output import Output
from tests.kits.cli.fake_internals import IMPORT_START_WITH
from tests.kits.cli.process_kit import command

__all__ = ["command"]

NO_LINUX = """
import os, resource, select, signal, socket, sys, time
for module, names in {
    os: "pipe2 pidfd_open sched_getaffinity eventfd memfd_create fdatasync waitid unshare O_PATH",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll poll POLLRDHUP",
    signal: "pidfd_send_signal sigwaitinfo sigtimedwait SIGRTMIN SIGRTMAX SIGPWR",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC MSG_NOSIGNAL SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "pthread_getcpuclockid CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.pop("selectors", None)  # It may have chosen epoll already.
from cluster_reconciler import *
from cluster_reconciler.actors.interfaces.cli.main import main
"""

VERBS = """
import socket
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.up.command import up
from cluster_reconciler.actors.swarm import SwarmListener
from cluster_reconciler.executors.providers.memory import MemoryProvider

def start(loaded, trace, _):
    swarm, provider = SwarmListener(), MemoryProvider(kind="process")
    cluster = Cluster.start(loaded.shape, providers=[provider], trace=trace, swarm=swarm)
    with socket.create_connection(swarm.address.split(":"), timeout=20) as peer:
        peer.sendall(b"no hello\\n")
        peer.recv(100)  # The listener has read it, and answers or hangs up.
    return cluster

assert [main([verb]) for verb in ("init", "validate", "plan")] == [0] * 3
options = make_parser().parse_args("up --once --logs --trace run --log log".split(), Options())
start_with(start)
assert up(options, Output(colour=False)) == 0
assert [main([verb, "run"]) for verb in ("trace", "replay")] == [0] * 2
"""


@pytest.mark.process
def test_subcommands_work_without_linux_only_system_calls(command):
    running = command(program=("-c", NO_LINUX + IMPORT_START_WITH + VERBS))

    assert running.wait() == 0, running.errors


def test_a_terminal_that_cannot_be_polled_is_not_treated_as_closed(monkeypatch, capfd):
    watch = SimpleNamespace(register=lambda *_: None, poll=lambda _: [(1, select.POLLNVAL)])
    monkeypatch.setattr(select, "poll", lambda: watch)
    output = Output(colour=False)

    output.check_stdout_closed()

    assert output.failure is None


@pytest.mark.parametrize("verb", [[], ["up"], ["init"]])
def test_the_no_color_flag_removes_colours_from_help(monkeypatch, capsys, verb):
    monkeypatch.setenv("PYTHON_COLORS", "1")
    main([*verb, "--help"])
    assert "\x1b" in capsys.readouterr().out

    main([*verb, "--help", "--no-color"])

    assert "\x1b" not in capsys.readouterr().out


def test_a_json_usage_error_names_the_help_command_without_colours(monkeypatch, capsys):
    monkeypatch.setenv("PYTHON_COLORS", "1")

    main(["up", "--wrong", "--json"])

    assert '"help":"cluster-reconciler up --help","verb":"up"' in capsys.readouterr().out
