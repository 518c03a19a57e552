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

from cluster_reconciler.executors.conformance.node import NodeRecorder
from cluster_reconciler.executors.conformance.subject import LawBroken, require
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Lease, Trial
from cluster_reconciler.messages import BootSpec, Lifecycle, LifeSpec

LONG_STOP_TIME = timedelta(seconds=30)
"""A grace period long enough for every test command to stop, even on a slow machine."""
WAIT = f"/bin/sh -c 'echo started; exec {SLEEP_COMMAND}' & wait"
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
    trial.skip_without_option("stop_signal")
    command = (
        "trap 'echo law main TERM; exit' TERM; "
        "trap 'echo law main USR1; sleep 0.2; echo law main ends; exit' USR1; "
        f"(trap 'echo law child TERM; sleep 0.2; exit' TERM; {WAIT}) & wait"
    )
    boot = trial.boot_spec_or_skip(command, stop_signal="USR1", stop_time=LONG_STOP_TIME)
    _require_output_on_stop(trial, boot, ["law main USR1", "law main ends", "law child TERM"])


def law_a_node_that_ignores_its_stop_signal_is_killed(trial: Trial) -> None:
    """A command that ignores its stop_signal must be killed after boot.stop_time."""
    trial.skip_without_option("stop_signal")
    boot = trial.boot_spec_or_skip(f"trap '' HUP TERM; {trial.child_command()}", stop_signal="HUP")
    for method in _stop_method_names(trial):
        with _running_node(trial, boot, method) as (_, stop):
            trial.skip_unless_child_visible()
            stop()
            trial.poll_until(lambda: not trial.is_child_running(), f"the node runs after {method}")


def law_before_stop_runs_once_before_the_signal(trial: Trial) -> None:
    """The before_stop hook must run once before the signal, in the node's folder and env."""
    trial.skip_without_option("before_stop")
    boot = trial.boot_spec_or_skip(
        f"echo here > mark; trap 'cat saved; {LAST_LINE}' TERM; {WAIT}",
        before_stop=f'{SLEEP_COMMAND} & echo "law $(cat mark) $LAW_TEXT" >> saved',
        env={"LAW_TEXT": "it's"},
        stop_time=LONG_STOP_TIME,
    )
    _require_output_on_stop(trial, boot, ["law here it's", "law TERM"])


def law_the_signal_follows_a_failed_before_stop(trial: Trial) -> None:
    """A command must still get its stop signal if its before_stop hook has failed."""
    trial.skip_without_option("before_stop")
    _require_output_on_stop(
        trial,
        trial.boot_spec_or_skip(SERVER, before_stop="exit 3", stop_time=LONG_STOP_TIME),
        ["law TERM"],
    )


def law_a_before_stop_that_hangs_leaves_time_for_the_signal(trial: Trial) -> None:
    """Kill a hanging before_stop hook after time_before_stop(boot), so the command can stop."""
    trial.skip_without_option("before_stop")
    hangs = f"trap '' TERM; {SLEEP_COMMAND}; :"
    boot = trial.boot_spec_or_skip(SERVER, before_stop=hangs, stop_time=timedelta(seconds=3))
    _require_output_on_stop(trial, boot, ["law TERM"])


def law_before_stop_runs_only_for_its_running_command(trial: Trial) -> None:
    """A command's before_stop hook must never run once that command has exited."""
    trial.skip_without_option("before_stop")
    lease = trial.create_reusable_machine("exit 1")
    trial.run_command_to_end(_with_command(lease, "exit 1", before_stop="touch ran"), 1)
    trial.wait_for_line(trial.start(_with_command(lease, SERVER), life=LifeSpec(2)), "started")
    trial.stop(lease, 2)
    end = trial.run_command_to_end(_with_command(lease, "test ! -e ran"), 3)
    require(end.is_success, f"before_stop of life 1 has run after its exit, or for life 2: {end}")


def law_a_life_that_before_stop_ends_is_no_success(trial: Trial) -> None:
    """If the before_stop hook makes a job exit, even with 0, that must not count as a success."""
    trial.skip_without_option("before_stop")
    job = "echo $$ > pid; echo started; until [ -e pause ]; do sleep 0.1; done"
    asks = "touch pause; while kill -0 $(cat pid) 2>/dev/null; do sleep 0.1; done"
    lease = _with_command(trial.create_reusable_machine(job), job, before_stop=asks)
    trial.check_stop_is_reported(lease)
    end = trial.run_command_to_end(_with_command(lease, "test -e pause"), 2)
    require(end.is_success, f"before_stop has not run in the life's directory: {end}")


def _with_command(lease: Lease, command: str, before_stop: str = "") -> Lease:
    """Return a copy of `lease` that runs this command and `before_stop` hook at its next start."""
    return lease.with_command(command, before_stop=before_stop, stop_time=LONG_STOP_TIME)


def _stop_method_names(trial: Trial) -> list[str]:
    """Return the names of the provider's methods that can stop a running node."""
    has_lives = trial.capabilities.lives is not None
    return ["cancel_bootstrap", "destroy_lease", *(["stop_command"] if has_lives else [])]


@contextmanager
def _running_node(
    trial: Trial, boot: BootSpec, method: str
) -> Iterator[tuple[NodeRecorder, Callable[[], object]]]:
    """Start a node on a new machine, and yield `(node, stop)`.

    Calling `stop()` stops the node through the provider method named in `method`, such as
    "destroy_lease".
    """
    identity = trial.identity(attempt=len(trial.nodes) + 1)
    if method == "stop_command":
        lease = trial.create_and_find(identity, replace(boot, lifecycle=Lifecycle()))
        trial.wait_for_line(node := trial.start(lease, life=LifeSpec(1)), "started")
        yield node, partial(trial.stop, lease, 1)
        del trial.lives[identity]
    else:
        lease = trial.create_and_find(identity, boot)
        trial.wait_for_line(node := trial.start(lease), "started")
        if method == "destroy_lease":
            trial.hand_over(node)
            yield node, partial(trial.destroy, lease)
            return
        yield node, partial(trial.cancel, node)
    trial.destroy(lease)


def _require_output_on_stop(trial: Trial, boot: BootSpec, wanted: list[str]) -> None:
    """Check that the command in `boot` prints exactly the lines `wanted` when it is stopped.

    Each provider method that stops a node is tried on a new node.  Methods that discard the output
    are skipped.
    """
    is_checked = False
    for method in _stop_method_names(trial):
        with _running_node(trial, boot, method) as (node, stop):
            stop()
            if _prints_line_soon(trial, node, wanted[-1]) or _delivers_output_during_stop(
                trial, method
            ):
                wrong = f"during {method} output must get the lines {wanted}"
                trial.poll_until(partial(node.printed_lines, wanted[-1]), wrong)
                require(
                    node.printed_lines("law ") == wanted,
                    f"{wrong}, found {node.printed_lines('law ')}",
                )
                is_checked = True
    if not is_checked:
        raise SkipTest(
            "stop sequence check skipped: the provider drops what a node prints while stopping"
        )


def _delivers_output_during_stop(trial: Trial, method: str) -> bool:
    """Find out whether the provider delivers the output that a command prints as it is being
    stopped.

    Three test nodes are started, and stopped with the provider method named `method`.  Return True
    only if the output of all three arrives.
    """
    boot = trial.boot_spec_or_skip(
        f"trap 'sleep 0.2; echo law TERM; exit' TERM; {WAIT}", stop_time=LONG_STOP_TIME
    )
    for _ in range(3):
        with _running_node(trial, boot, method) as (node, stop):
            stop()
            if not _prints_line_soon(trial, node, "law TERM"):
                return False
    return True


def _prints_line_soon(trial: Trial, node: NodeRecorder, line: str) -> bool:
    """Wait briefly, and return whether the node has printed a line that begins with `line`."""
    with suppress(LawBroken):
        trial.poll_until(partial(node.printed_lines, line), "", trial.subject.quiet_time)
    return bool(node.printed_lines(line))
