"""Conformance tests (laws) for `OpensNodes`.  A failure shows the law's docstring."""

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar, cast

from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import STAY, Lease, Trial, need
from cluster_reconciler.executors.inside import (
    Read,
    Request,
    Run,
    Terminal,
    Visit,
    VisitFailed,
    Write,
)

T = TypeVar("T")

ODD = "-a 'b\" $(c) *\\n\nü"


def law_a_visit_runs_as_the_node_does(trial: Trial) -> None:
    """`exec` must use the node's folder and secrets, and pass input and results unchanged."""
    secret, data = secrets.token_hex(16), bytes(range(256))
    lease = _running(trial, {"LAW_SECRET": secret})
    script = 'cat mark -; printf %s "$LAW_SECRET $0" >&2; kill -KILL $$'
    result = _result(trial, lease, _shell(script, ODD), data)
    wanted = b"here\n" + data, f"{secret} {ODD}".encode(), 137
    for part, actual, expected in zip(
        ("output", "errors", "exit code"), result, wanted, strict=True
    ):
        shown = repr(actual).replace(secret, "SECRET")
        require(actual == expected, f"`{script}` has the wrong {part}: {shown}")
    asks = Run(_shell("test -t 0 && exit 3").words, Terminal())
    require(_result(trial, lease, asks)[2] == 3, "a command has not got the terminal it asked for")


def law_a_visit_ends_with_its_client_or_its_node(trial: Trial) -> None:
    """An `exec` command must end when its client or node does, unless the user detached it."""
    lease, script = _running(trial), _shell(f"{STAY} & echo $!; wait")
    detach = _shell(f"trap '' HUP; {STAY} >/dev/null 2>&1 & echo $!")
    detached = _result(trial, lease, detach)[0].decode().strip()
    with _open(trial, lease, script) as session:
        pid = _within(trial, lambda: next(session.output())[1]).decode().strip()
    trial.until(
        lambda: _result(trial, lease, _shell('kill -0 "$0"', pid))[2],
        "the command's child still runs after its client has left",
    )
    is_gone = _result(trial, lease, _shell('kill -0 "$0"', detached))[2]
    require(not is_gone, "a detached process has ended with the command that started it")
    require(not trial.nodes[-1].is_lost(), "the node has ended with a visit")
    with _open(trial, lease, script) as session:
        _within(trial, lambda: next(session.output()))
        trial.destroy(lease)

        def to_its_end() -> None:
            with suppress(VisitFailed):
                [*session.output()]

        _within(trial, to_its_end)
        require(session.code != 0, "a command that has ended with its node counts as a success")


def law_files_are_copied_after_a_crash(trial: Trial) -> None:
    """Copying files must work after the command has crashed, and keep names, modes and links."""
    need(trial.can.exec is not None, "is no OpensNodes")
    lease = trial.machine_for_lives("mkdir logs; echo last > logs/words; exit 1")
    trial.run_life(lease, 1)
    with TemporaryDirectory(prefix=trial.word) as folder:
        sent, back = Path(folder, "logs"), Path(folder, "back")
        sent.mkdir()
        (sent / ODD).write_bytes(data := os.urandom(100_000))
        (sent / ODD).chmod(0o750)
        (sent / "link").symlink_to(ODD)
        with _open(trial, lease, Write(b".")) as session:
            _within(trial, lambda: session.send_files(sent))
        with _open(trial, lease, Read(b"logs")) as session:
            _within(trial, lambda: session.receive_files(b"logs", back))
        names = sorted(os.listdir(back))
        require(names == [ODD, "link", "words"], f"the merged folder has come back as {names}")
        require((back / ODD).read_bytes() == data, "a file has come back with other content")
        require((back / ODD).stat().st_mode & 0o777 == 0o750, "a file has lost its mode")
        require((back / "link").is_symlink(), "a link has come back as a file")


def _running(trial: Trial, env: dict[str, str] | None = None) -> Lease:
    """Start a test node, and return its machine once the command has printed its first line."""
    need(trial.can.exec is not None, "is no OpensNodes")
    lease = trial.machine(boot=trial.boot(f"echo here > mark; echo started; {STAY}"))
    trial.line_of(trial.start(lease, env), "started")
    return lease


def _shell(script: str, *words: str) -> Run:
    return Run(tuple(map(os.fsencode, ("/bin/sh", "-c", script, *words))))


def _open(trial: Trial, lease: Lease, request: Request) -> Visit:
    return Visit(trial.call("open_node", lease.identity, request))


def _within(trial: Trial, work: Callable[[], T]) -> T:
    return cast("T", TimedCall(trial.subject, "a visit", work).answer())


def _result(
    trial: Trial, lease: Lease, run: Run, data: bytes = b""
) -> tuple[bytes, bytes, int | None]:
    """Run a command in the node, and return its standard output, standard error and exit code."""
    with _open(trial, lease, run) as session:
        session.send(data)
        session.end_input()
        pieces = _within(trial, lambda: [*session.output()])
    out, err = (
        b"".join(piece for kind, piece in pieces if kind == wanted) for wanted in (False, True)
    )
    return out, err, session.code
