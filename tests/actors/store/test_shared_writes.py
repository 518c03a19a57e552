"""Nodes that wait for the state file at about the same time share one write."""

import threading
from unittest.mock import Mock

import pytest

from cluster_reconciler.actors.store import writer
from cluster_reconciler.actors.store.writer import StoreWriter
from tests.kits.waiting import DEADLINE_S


@pytest.mark.parametrize(("active", "is_put_off"), [(1, False), (8, True)])
def test_an_awaited_write_is_put_off_only_if_other_nodes_may_join_it(
    monkeypatch, active, is_put_off
):
    # given a writer whose thread notes each pause that it takes
    monkeypatch.setattr(writer, "replace", lambda stored, **_: stored)
    store = Mock()
    made = StoreWriter(store, Mock(version=1, active=active), None, Mock())
    pauses = []

    def wait_for(condition, seconds=None):
        pauses.append(seconds)
        return threading.Condition.wait_for(made._work, condition, seconds)

    monkeypatch.setattr(made._work, "wait_for", wait_for)

    # when somebody waits for a write
    made.start()
    before_the_write = pauses.copy()
    made.close(DEADLINE_S)

    # then the write waits for other nodes if there are any, but only briefly
    assert store.write.called
    brief = [pause for pause in before_the_write if pause and pause <= writer.SHARE_MAX_S]
    assert bool(brief) == is_put_off
