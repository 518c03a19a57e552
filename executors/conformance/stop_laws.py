"""Conformance tests (laws) for `stop_signal` and `before_stop`.  A failure shows the law's
docstring.

Each applies only to a provider that lists its option in `boot_options`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from unittest import SkipTest

from msgspec.structs import replace

from cluster_reconciler.executors.conformance.node import Node
from cluster_reconciler.executors.conformance.subject import LawBroken, require
from cluster_reconciler.executors.conformance.trial import STAY, Lease, Trial
from cluster_reconciler.messages import BootSpec, Lifecycle, LifeSpec

AMPLE = timedelta(seconds=30)
"""A grace period long enough for every test command to stop, even on a slow machine."""
WAIT = f"/bin/sh -c 'echo started; exec {STAY}' & wait"
"""A shell command that starts a long-running child, and waits for it.

The child prints "started" itself, because a process that is just being forked may miss a signal.
"""
LAST_LINE = "sleep 0.2; echo law TERM; sleep 0.2; exit"
"""A shell handler for SIGTERM, used to check that a provider lets a command stop gracefully.

The handler sleeps before it prints a line, so the line is missing if SIGKILL comes at once.  It
sleeps again before it exits, so that the provider has time to read the line.
"""
SERVER = f"trap '{LAST_LINE}' TERM; {WAIT}"


def law_the_main_process_gets_the_stop_signal_first(trial: Trial) -> None:
    """Only the main process must get stop_signal.  Its children get TERM after it has exited."""
    trial.need_option("stop_signal")
    command = (
        "trap 'echo law main TERM; exit' TERM; "
        "trap 'echo law main USR1; sleep 0.2; echo law main ends; exit' USR1; "
        f"(trap 'echo law child TERM; sleep 0.2; exit' TERM; {WAIT}) & wait"
    )
    boot = trial.boot(command, stop_signal="USR1", stop_time=AMPLE)
    _require_lines(trial, boot, ["law main USR1", "law main ends", "law child TERM"])


def law_a_node_that_ignores_its_stop_signal_is_killed(trial: Trial) -> None:
    """A command that ignores its stop_signal must be killed after boot.stop_time."""
    trial.need_option("stop_signal")
    boot = trial.boot(f"trap '' HUP TERM; {trial.child_command()}", stop_signal="HUP")
    for method in _stop_methods(trial):
        with _running(trial, boot, method) as (_, stop):
            trial.need_visible_child()
            stop()
            trial.until(lambda: not trial.child_runs(), f"the node runs after {method}")


def law_before_stop_runs_once_before_the_signal(trial: Trial) -> None:
    """The before_stop hook must run once before the signal, in the node's folder and env."""
    trial.need_option("before_stop")
    boot = trial.boot(
        f"echo here > mark; trap 'cat saved; {LAST_LINE}' TERM; {WAIT}",
        before_stop=f'{STAY} & echo "law $(cat mark) $LAW_TEXT" >> saved',
        env={"LAW_TEXT": "it's"},
        stop_time=AMPLE,
    )
    _require_lines(trial, boot, ["law here it's", "law TERM"])


def law_the_signal_follows_a_failed_before_stop(trial: Trial) -> None:
    """A command must still get its stop signal if its before_stop hook has failed."""
    trial.need_option("before_stop")
    _require_lines(trial, trial.boot(SERVER, before_stop="exit 3", stop_time=AMPLE), ["law TERM"])


def law_a_before_stop_that_hangs_leaves_time_for_the_signal(trial: Trial) -> None:
    """Kill a hanging before_stop hook after time_before_stop(boot), so the command can stop."""
    trial.need_option("before_stop")
    hangs = f"trap '' TERM; {STAY}; :"
    boot = trial.boot(SERVER, before_stop=hangs, stop_time=timedelta(seconds=3))
    _require_lines(trial, boot, ["law TERM"])


def law_before_stop_runs_only_for_its_running_command(trial: Trial) -> None:
    """A command's before_stop hook must never run once that command has exited."""
    trial.need_option("before_stop")
    lease = trial.machine_for_lives("exit 1")
    trial.run_life(_with(lease, "exit 1", before_stop="touch ran"), 1)
    trial.line_of(trial.start(_with(lease, SERVER), life=LifeSpec(2)), "started")
    trial.stop(lease, 2)
    end = trial.run_life(_with(lease, "test ! -e ran"), 3)
    require(end.is_success, f"before_stop of life 1 has run after its exit, or for life 2: {end}")


def law_a_life_that_before_stop_ends_is_no_success(trial: Trial) -> None:
    """If the before_stop hook makes a job exit, even with 0, that must not count as a success."""
    trial.need_option("before_stop")
    job = "echo $$ > pid; echo started; until [ -e pause ]; do sleep 0.1; done"
    asks = "touch pause; while kill -0 $(cat pid) 2>/dev/null; do sleep 0.1; done"
    lease = _with(trial.machine_for_lives(job), job, before_stop=asks)
    trial.require_stopped(lease)
    end = trial.run_life(_with(lease, "test -e pause"), 2)
    require(end.is_success, f"before_stop has not run in the life's directory: {end}")


def _with(lease: Lease, command: str, before_stop: str = "") -> Lease:
    """Return a copy of `lease` that runs this command and `before_stop` hook at its next start."""
    return lease.running(command, before_stop=before_stop, stop_time=AMPLE)


def _stop_methods(trial: Trial) -> list[str]:
    has_lives = trial.can.lives is not None
    return ["cancel_bootstrap", "destroy_lease", *(["stop_command"] if has_lives else [])]


@contextmanager
def _running(
    trial: Trial, boot: BootSpec, method: str
) -> Iterator[tuple[Node, Callable[[], object]]]:
    """Start a node on a new machine, and yield `(node, stop)`.

    Calling `stop()` stops the node through the provider method named in `method`, such as
    "destroy_lease".
    """
    identity = trial.identity(attempt=len(trial.nodes) + 1)
    if method == "stop_command":
        lease = trial.machine(identity, replace(boot, lifecycle=Lifecycle()))
        trial.line_of(node := trial.start(lease, life=LifeSpec(1)), "started")
        yield node, partial(trial.stop, lease, 1)
        del trial.lives[identity]
    else:
        lease = trial.machine(identity, boot)
        trial.line_of(node := trial.start(lease), "started")
        if method == "destroy_lease":
            trial.hand_over(node)
            yield node, partial(trial.destroy, lease)
            return
        yield node, partial(trial.cancel, node)
    trial.destroy(lease)


def _require_lines(trial: Trial, boot: BootSpec, wanted: list[str]) -> None:
    """Check that the command in `boot` prints exactly the lines `wanted` when it is stopped.

    Each provider method that stops a node is tried on a new node.  Methods that discard the output
    are skipped.
    """
    is_checked = False
    for method in _stop_methods(trial):
        with _running(trial, boot, method) as (node, stop):
            stop()
            if _arrives_soon(trial, node, wanted[-1]) or _passes_on_output(trial, method):
                wrong = f"during {method} output must get the lines {wanted}"
                trial.until(partial(node.printed, wanted[-1]), wrong)
                require(node.printed("law ") == wanted, f"{wrong}, found {node.printed('law ')}")
                is_checked = True
    if not is_checked:
        raise SkipTest("the provider drops what a node prints during its stop, which it may")


def _passes_on_output(trial: Trial, method: str) -> bool:
    """Find out whether the provider delivers the output that a command prints as it is being
    stopped.

    Three test nodes are started, and stopped with the provider method named `method`.  Return True
    only if the output of all three arrives.
    """
    boot = trial.boot(f"trap 'sleep 0.2; echo law TERM; exit' TERM; {WAIT}", stop_time=AMPLE)
    for _ in range(3):
        with _running(trial, boot, method) as (node, stop):
            stop()
            if not _arrives_soon(trial, node, "law TERM"):
                return False
    return True


def _arrives_soon(trial: Trial, node: Node, line: str) -> bool:
    with suppress(LawBroken):
        trial.until(partial(node.printed, line), "", trial.subject.quiet_time)
    return bool(node.printed(line))
