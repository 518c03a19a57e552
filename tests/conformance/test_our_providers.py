"""The providers that need no service keep the laws."""

import pytest

from cluster_reconciler.executors.conformance import ProviderLaws
from tests.conformance import subjects


class TestProcess(ProviderLaws):
    @pytest.fixture
    def subject(self, tmp_path):
        return subjects.process(tmp_path)


class TestMemory(ProviderLaws):
    @pytest.fixture
    def subject(self):
        return subjects.memory()
