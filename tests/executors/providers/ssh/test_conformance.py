"""The laws of a provider hold on a real sshd."""

import pytest

from cluster_reconciler import DesiredNodeShape, SshProvider
from cluster_reconciler.executors.conformance import ProviderLaws, Subject

pytestmark = pytest.mark.server


class TestSshHosts(ProviderLaws):
    @pytest.fixture
    def subject(self, lab):
        hosts, soon = [lab.host().name], DesiredNodeShape(options={"join_after": "0.2"})
        return Subject(
            lambda: SshProvider(hosts, slots=3, unattended=60, ssh_config=lab.config), soon, 20, 0.3
        )
