"""The providers that need no service keep the laws."""

import pytest

from cluster_reconciler import ProcessProvider
from cluster_reconciler.executors.conformance import ProviderLaws, check
from tests.conformance import subjects


class TestProcess(ProviderLaws):
    @pytest.fixture
    def subject(self, tmp_path):
        return subjects.process(tmp_path)


def test_a_local_command_that_has_ended_is_not_run_again(tmp_path):
    check("an_ended_command_is_not_run_again", lambda: ProcessProvider(tmp_path, unattended=60))


class TestMemory(ProviderLaws):
    @pytest.fixture
    def subject(self):
        return subjects.memory()
