"""An outage of a scheduler's API never confirms that a machine is gone."""

from contextlib import closing, suppress

import pytest

from cluster_reconciler import MachinesProvider, ProviderError
from tests.kits.clouds.batch_kit import Batch
from tests.kits.clouds.machines_kit import attempt, spec


class Flaky(Batch):
    is_down, failures = False, 0

    def list(self, tags):
        if self.is_down:
            self.failures += 1
            raise ProviderError("the controller does not answer")
        return super().list(tags)


@pytest.mark.process
def test_machines_stay_listed_and_found_while_their_scheduler_does_not_answer(own_state):
    batch, attempts = Flaky(shared_disk=None), [attempt(0), attempt(1)]
    with closing(MachinesProvider(batch)) as provider:
        try:
            # given a machine that was listed, and one that the last good listing lacks
            provider.create_lease(attempts[0], spec())
            provider.list_leases(1)
            provider.create_lease(attempts[1], spec())

            batch.is_down = True

            # then a listing either fails or is complete
            listed = attempts
            with suppress(ProviderError):
                listed = [lease.identity for lease in provider.list_leases(1)]
            assert (batch.failures > 0, sorted(listed)) == (True, attempts)
            assert None not in map(provider.find_lease, attempts)
        finally:
            batch.end()
