"""An end says that nothing is left only if the provider could be asked."""

import pytest

from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.runtime.cluster_kit import started
from tests.runtime.test_lease_check import make

PLUG_IN = """
import os
from cluster_reconciler import ProcessProvider, ProviderError

class Flaky(ProcessProvider):
    def destroy_lease(self, *given):
        open("outage", "w").close()
        return super().destroy_lease(*given)

    def list_leases(self, run_id):
        if os.path.exists("outage"):
            raise ProviderError("503 Service Unavailable")
        return super().list_leases(run_id)
"""
NOT_CHECKED = "not checked: provider process could not list its machines at the end"


@pytest.fixture
def flaky(user, monkeypatch):
    """A provider whose listings fail from its first destroy on."""
    (user.folder / "flaky_kind.py").write_text(PLUG_IN)
    monkeypatch.syspath_prepend(user.folder)
    return 'provider = "process"\n[providers.process]\nkind = "flaky_kind:Flaky"'


def test_up_says_what_it_could_not_check(user, flaky):
    user.write(count=1, more=flaky)

    report = user.json("up --once", 1)

    assert (report["drained"], report["left"], len(report["unchecked"])) == (False, [], 1)


def test_jobs_keep_their_exit_code(user, flaky):
    user.write(count=1, command="echo up", more=f'restart = "never"\n{flaky}')

    assert NOT_CHECKED in user("up")


@pytest.mark.slow
def test_down_does_not_take_it_for_clean(user, flaky):
    user.write(count=1, more=flaky)
    user("up -d")

    said = user("down", 1)

    assert (NOT_CHECKED in said, "nothing is left" in said) == (True, False)


@pytest.mark.usefixtures("quiet_log")
def test_a_program_learns_of_a_leftover_that_its_drain_has_spared():
    provider = MemoryProvider()
    _, lease_id = make(provider, 9, "old-0")

    with started(provider) as cluster:
        assert cluster.unchecked() == ()

    [unchecked] = cluster.unchecked()
    assert (lease_id in unchecked.text, unchecked.is_doubtful) == (True, False)
