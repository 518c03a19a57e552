"""The providers that need no service keep the laws.

examples/provider_contract.py checks the process provider, and runs with the documents' tests.
"""

import pytest

from cluster_reconciler import DockerProvider, ProcessProvider, SshProvider
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.conformance import ProviderLaws, Subject, check
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from tests.kits.conformance import subjects


@pytest.mark.process
@pytest.mark.parametrize(
    "law", ["an_ended_command_is_not_run_again", "a_running_life_is_taken_over"]
)
def test_process_provider_does_not_rerun_a_command_after_a_reconciler_restart(tmp_path, law):
    def make():
        return ProcessProvider(tmp_path, join_after=0.02, unattended=60)

    check(law, Subject(make, quiet_time=0.2))


@pytest.mark.parametrize("kind", [ProcessProvider, DockerProvider, SshProvider, MachinesProvider])
def test_built_in_providers_declare_support_for_http_checks_stop_signals_stop_hooks_and_inputs(
    kind,
):
    options = {"ready.http", "stop_signal", "before_stop", "inputs", 'require_outputs = "written"'}
    options |= {"silence_limit", "copy_exclude"}
    if kind is not DockerProvider:
        options |= {"requirements", "install"}

    assert {*Capabilities.of(kind).boot_options} == options


class TestMemory(ProviderLaws):
    @pytest.fixture
    def subject(self):
        return subjects.memory()
