"""Which nodes count as refused a machine."""

from types import SimpleNamespace

import pytest

import cluster_reconciler.messages as m
from cluster_reconciler.actors.runs.manager.changes.provisioning_errors import (
    ProvisioningErrorMonitor,
)
from cluster_reconciler.actors.testing.words import at
from tests.kits.driver.driver_kit import Stepped


@pytest.mark.parametrize("seconds", [0.5, 2], ids=["in its backoff", "due, but not yet sent"])
def test_a_node_stays_refused_between_two_tries(seconds):
    # given a run that goes on although a create was refused
    c, errors = Stepped(), ProvisioningErrorMonitor()
    errors.goes_on = True
    [create] = c.drive()
    refusal = m.EffectError("no credit", m.Disposition.DEFINITE, needs_user=True)
    c.tell(m.ExecutorResult(create.node, create.operation, error=refusal))
    c.drive()
    for event in c.events:
        errors.record_event(event, SimpleNamespace(internals=SimpleNamespace(generation=1)))

    # when the status is taken before the driver's timer has fired
    status = c._driver.status(at(seconds))

    # then
    assert errors.refused_nodes(status) == {create.node}
