"""The conformance test (law) for `destroys_at_any_time`.  A failure shows the law's docstring."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster_reconciler.executors.conformance.calls import CallRaised, TimedCall
from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Lease, Trial, skip_unless
from cluster_reconciler.executors.operations.overtaking import run_overtakable
from cluster_reconciler.messages import Lifecycle, LifeSpec, SwactorId


def law_an_overtaken_call_creates_nothing(trial: Trial) -> None:
    """A call that ends after its machine's destroy must make no machine and write no outputs."""
    can = trial.capabilities
    skip_unless(can.destroys_at_any_time, "does not declare destroys_at_any_time")
    with TemporaryDirectory(prefix=trial.word, ignore_cleanup_errors=True) as home:
        folder, has_outputs = Path(home, "w-0"), can.outputs and trial.subject.runs_commands
        if has_outputs:
            job = Lifecycle("never", outputs=("out",), outputs_to=home)
            command = f"echo new > out; echo started; {SLEEP_COMMAND}"
            lease = trial.create_reusable_machine(command, job)
            trial.wait_for_line(node := trial.start(lease, life=LifeSpec(1)), "started")
            stop: tuple[str, tuple[object, ...]] = "stop_command", (lease.facts, 1)
            del trial.lives[lease.identity]
        else:
            lease = trial.create_and_find()
            stop = "cancel_bootstrap", ((node := trial.start(lease)).session,)
        calls = [stop, ("lookup_endpoint", (lease.facts,)), ("find_bootstrap", ())]
        calls.append(("accept_convergence", (node.session, SwactorId(lease.identity.node))))
        if has_outputs:
            calls.append(("fetch_outputs", (lease.facts, ("out",), str(folder))))
        beside = trial.start_call(stop[0], lease.identity, *stop[1])
        trial.destroy(lease)
        with suppress(CallRaised):
            beside.wait_for_result()
        trial.wait_until_unlisted(lease)
        for method, arguments in calls:
            with suppress(CallRaised):
                _start_overtaken_call(trial, lease, method, arguments).wait_for_result()
        trial.subject.sleep(trial.subject.quiet_time)
        require(not trial.listed_leases(lease.identity), "a late call has made a machine")
        require(not folder.exists(), "a late fetch_outputs has written into its folder")


def _start_overtaken_call(
    trial: Trial, lease: Lease, method: str, arguments: tuple[object, ...]
) -> TimedCall:
    """Start a call in the state of one that the reconciler has abandoned."""
    call = partial(getattr(trial.provider, method), lease.identity, *arguments)
    return TimedCall(trial.subject, method, partial(run_overtakable, call, lambda: True))
