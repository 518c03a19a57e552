"""Every exception of the package comes back whole from another process."""

import pickle
import pkgutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from cluster_reconciler import ExecResult, LeftLease, ProviderError, UntrustedValue
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.messages import Disposition, EffectError
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S

LEFT = [LeftLease("g-0", 1, "memory", "lease-1", "run 7", True, "still there")]

POOL = """
from concurrent.futures import ProcessPoolExecutor
from cluster_reconciler import NotConverged, ProviderError
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.runtime.cluster_kit import start

class Refusing(MemoryProvider):
    def create_lease(self, *_):
        raise ProviderError("sold out")

def work():
    with start(Refusing()) as cluster:
        cluster.wait_converged(0)

if __name__ == "__main__":
    with ProcessPoolExecutor(1) as pool:
        error = pool.submit(work).exception()
        print(type(error).__name__, error.status.counts.wanted, pool.submit(abs, -2).result())
"""


def our_exceptions():
    for part in ("actors", "decider", "executors", "messages"):
        package = import_module(f"cluster_reconciler.{part}")
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if ".executors.node." in found.name:
                continue  # They run on a node.
            for kind in vars(import_module(found.name)).values():
                if getattr(kind, "__module__", "") == found.name and isinstance(kind, type):
                    yield from [kind] * issubclass(kind, BaseException)


def assert_survives(error):
    error.add_note("a note")
    back = pickle.loads(pickle.dumps(error))
    assert (type(back), str(back), back.args) == (type(error), str(error), error.args)
    assert vars(back) == vars(error)


@pytest.mark.slow
def test_every_exception_of_the_package_survives_pickling():
    with started() as cluster:
        status = cluster.status()
    arguments = {
        "BadTable": ["why", "hint"],
        "BudgetSpent": [status],
        "OutOfBudget": ["why", status],
        "OverLimit": ["a small file", "a large one"],
        "CallFailed": [EffectError("why")],
        "ClusterClosed": [],
        "CommandFailed": ["why", ExecResult("g-0", 1)],
        "DrainIncomplete": [LEFT],
        "DriverDied": ["why", LEFT],
        "Fault": ["login", "why"],
        "_OffersDialog": ["login", "why"],
        "LoginNeeded": ["kubectl", "a prompt"],
        "MayHaveStarted": ["connection", "why"],
        "LoginNotApproved": ["login", "why"],
        "PushUnanswered": ["login", "why"],
        "ShortageFault": ["connection", "why"],
        "NotReady": ["why", status],
        "RunFailed": ["why", status],
        "Refusal": [404, "why"],
        "AwsRefused": ["why", 404],
        "EngineRefused": ["why", 404],
        "KubernetesRefused": ["why", 404],
        "VastRefused": ["why", 404],
        "FrameError": ["kind", "why"],
        "NotConverged": [status],
        "NotFinished": [status],
        "JobsFailed": [status],
        "ProviderError": ["why", Disposition.AMBIGUOUS, 3],
        "NotUtf8": ["text", 0xFF],
        "UndecodableTable": ["why", "hint"],
        "UnreadableLine": [Path("trace"), 9, ValueError("why")],
        "UnusableRequirements": ["why", "remedy"],
        "UntrustedValue": ["why", "call.outcome", dict],
        "TraceVersionError": [Path("trace"), 9],
    }

    kinds = set(our_exceptions())

    assert {kind.__name__ for kind in kinds} > {*arguments, PicklableError.__name__}
    for kind in kinds:
        assert_survives(kind(*arguments.get(kind.__name__, ["why"])))


def test_an_untrusted_value_of_a_local_class_can_be_loaded_after_pickling():
    class Model:
        pass

    back = pickle.loads(pickle.dumps(UntrustedValue("why", "call.outcome", Model)))

    assert isinstance(back.load(), Model)


class SoldOut(ProviderError):
    def __init__(self, *, region):
        super().__init__(f"{region} is sold out", retry_after=60)
        self.region = region


class TooSlow(ProviderError, TimeoutError):
    pass


@pytest.mark.parametrize("error", [SoldOut(region="north"), TooSlow("no answer")])
def test_a_user_defined_provider_error_survives_pickling(error):
    assert_survives(error)


@pytest.mark.process
def test_a_cluster_error_crosses_a_process_pool_without_breaking_the_pool(
    tmp_path, repository, monkeypatch
):
    (tmp_path / "pool.py").write_text(POOL)
    monkeypatch.setenv("PYTHONPATH", str(repository))

    printed = subprocess.check_output(
        [sys.executable, tmp_path / "pool.py"], text=True, timeout=DEADLINE_S
    )

    assert printed == "NotConverged 1 2\n"
