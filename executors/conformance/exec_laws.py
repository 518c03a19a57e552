"""Conformance tests (laws) for `OpensNodes`.  A failure shows the law's docstring."""

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Lease, Trial, skip_unless
from cluster_reconciler.executors.inside import (
    Read,
    Request,
    Run,
    Terminal,
    Visit,
    VisitFailed,
    Write,
)

AWKWARD_NAME = "-a 'b\" $(c) *\\n\nü"


def law_a_visit_runs_as_the_node_does(trial: Trial) -> None:
    """`exec` must use the node's folder and secrets, and pass input and results unchanged."""
    secret, data = secrets.token_hex(16), bytes(range(256))
    lease = _start_test_node(trial, {"LAW_SECRET": secret})
    script = 'cat mark -; printf %s "$LAW_SECRET $0" >&2; kill -KILL $$'
    result = _run_in_node(trial, lease, _shell_request(script, AWKWARD_NAME), data)
    wanted = b"here\n" + data, f"{secret} {AWKWARD_NAME}".encode(), 137
    for part, actual, expected in zip(
        ("output", "errors", "exit code"), result, wanted, strict=True
    ):
        shown = repr(actual).replace(secret, "SECRET")
        require(actual == expected, f"`{script}` has the wrong {part}: {shown}")
    asks = Run(_shell_request("test -t 0 && exit 3").words, Terminal())
    require(
        _run_in_node(trial, lease, asks)[2] == 3, "a command has not got the terminal it asked for"
    )


def law_a_visit_ends_with_its_client_or_its_node(trial: Trial) -> None:
    """An `exec` command must end when its client or node does, unless the user detached it."""
    lease, script = _start_test_node(trial), _shell_request(f"{SLEEP_COMMAND} & echo $!; wait")
    detach = _shell_request(f"trap '' HUP; {SLEEP_COMMAND} >/dev/null 2>&1 & echo $!")
    detached = _run_in_node(trial, lease, detach)[0].decode().strip()
    with _open_session(trial, lease, script) as session:
        pid = _call_with_timeout(trial, lambda: next(session.output())[1]).decode().strip()
    trial.poll_until(
        lambda: _run_in_node(trial, lease, _shell_request('kill -0 "$0"', pid))[2],
        "the command's child still runs after its client has left",
    )
    is_gone = _run_in_node(trial, lease, _shell_request('kill -0 "$0"', detached))[2]
    require(not is_gone, "a detached process has ended with the command that started it")
    require(
        not trial.nodes[-1].is_lost(),
        "the node has ended together with a command that `exec` ran in it",
    )
    with _open_session(trial, lease, script) as session:
        _call_with_timeout(trial, lambda: next(session.output()))
        trial.destroy(lease)

        def drain_output() -> None:
            with suppress(VisitFailed):
                [*session.output()]

        _call_with_timeout(trial, drain_output)
        require(session.code != 0, "a command that has ended with its node counts as a success")


def law_files_are_copied_after_a_crash(trial: Trial) -> None:
    """Copying files must work after the command has crashed, and keep names, modes and links."""
    skip_unless(trial.capabilities.exec is not None, "does not implement OpensNodes")
    lease = trial.create_reusable_machine("mkdir logs; echo last > logs/words; exit 1")
    trial.run_command_to_end(lease, 1)
    with TemporaryDirectory(prefix=trial.word) as folder:
        sent, back = Path(folder, "logs"), Path(folder, "back")
        sent.mkdir()
        (sent / AWKWARD_NAME).write_bytes(data := os.urandom(100_000))
        (sent / AWKWARD_NAME).chmod(0o750)
        (sent / "link").symlink_to(AWKWARD_NAME)
        with _open_session(trial, lease, Write(b".")) as session:
            _call_with_timeout(trial, lambda: session.send_files(sent))
        with _open_session(trial, lease, Read(b"logs")) as session:
            _call_with_timeout(trial, lambda: session.receive_files(b"logs", back))
        names = sorted(os.listdir(back))
        require(
            names == [AWKWARD_NAME, "link", "words"], f"the merged folder has come back as {names}"
        )
        require(
            (back / AWKWARD_NAME).read_bytes() == data, "a file has come back with other content"
        )
        require((back / AWKWARD_NAME).stat().st_mode & 0o777 == 0o750, "a file has lost its mode")
        require((back / "link").is_symlink(), "a link has come back as a file")


def _start_test_node(trial: Trial, env: dict[str, str] | None = None) -> Lease:
    """Start a test node, and return its machine once the command has printed its first line."""
    skip_unless(trial.capabilities.exec is not None, "does not implement OpensNodes")
    lease = trial.create_and_find(
        boot=trial.boot_spec_or_skip(f"echo here > mark; echo started; {SLEEP_COMMAND}")
    )
    trial.wait_for_line(trial.start(lease, env), "started")
    return lease


def _shell_request(script: str, *words: str) -> Run:
    """Return a request to run a shell script on a node, with `words` as $0, $1 and so on."""
    return Run(tuple(map(os.fsencode, ("/bin/sh", "-c", script, *words))))


def _open_session(trial: Trial, lease: Lease, request: Request) -> Visit:
    """Connect to the test node to carry out `request`, such as running a command or copying."""
    return Visit(trial.call("open_node", lease.identity, request))


def _call_with_timeout[T](trial: Trial, work: Callable[[], T]) -> T:
    """Return `work()`, or fail the conformance check if it raises or exceeds the time limit."""
    return cast("T", TimedCall(trial.subject, "a visit", work).wait_for_result())


def _run_in_node(
    trial: Trial, lease: Lease, run: Run, data: bytes = b""
) -> tuple[bytes, bytes, int | None]:
    """Run a command in the node, and return its standard output, standard error and exit code."""
    with _open_session(trial, lease, run) as session:
        session.send(data)
        session.end_input()
        pieces = _call_with_timeout(trial, lambda: [*session.output()])
    out, err = (
        b"".join(piece for kind, piece in pieces if kind == wanted) for wanted in (False, True)
    )
    return out, err, session.code
