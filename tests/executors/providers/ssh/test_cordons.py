"""The file of drained hosts distinguishes the drains that an older release began."""

from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.providers.ssh.source import OutOfServiceHosts


@pytest.mark.parametrize(
    ("mark", "old_drains"), [("drained", {"b"}), (None, {"b"}), ("gone", {"a", "b"})]
)
def test_a_drain_stays_old_until_its_own_host_is_drained_or_resumed(tmp_path, mark, old_drains):
    file = tmp_path / "hosts"
    file.write_text('{"a":["drained"],"b":["drained"]}')
    ownership = SimpleNamespace(file_of_run=lambda *_: file)
    cordons = OutOfServiceHosts(ownership, 1)

    cordons.set(["a"], mark)

    reloaded = OutOfServiceHosts(ownership, 1)
    assert reloaded.old_drains == cordons.old_drains == old_drains
    assert reloaded.all() == cordons.all()
