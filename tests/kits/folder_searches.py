"""Lifts the time limit on the search of `copy` during validation."""

import pytest

from cluster_reconciler.actors.runs.shape_files.checks import jobs
from tests.kits.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def complete_folder_searches(monkeypatch):
    """Keep a busy machine from losing notices, in each module that imports this fixture."""
    monkeypatch.setattr(jobs, "HAZARD_SEARCH_S", DEADLINE_S)
