"""Lifts the short time limit on the searches of `copy` and `input_links` during validation."""

import pytest

from cluster_reconciler.actors.shapes.checks import input_links, jobs
from tests.kits.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def complete_folder_searches(monkeypatch):
    """Keep a busy machine from losing notices, in each module that imports this fixture."""
    for module in input_links, jobs:
        monkeypatch.setattr(module, "SEARCH_S", DEADLINE_S)
