"""The file of the hosts that the user has taken out of service."""

from types import SimpleNamespace

from cluster_reconciler.executors.providers.ssh.source import OutOfServiceHosts


def test_a_stored_key_without_states_is_no_host_and_is_dropped_at_the_next_write(tmp_path):
    file = tmp_path / "hosts"
    file.write_text('{"a":["drained"],"a drains to any provider":[]}')
    cordons = OutOfServiceHosts(SimpleNamespace(file_of_run=lambda *_: file), 1)
    assert cordons.all() == {"a": "drained"}

    cordons.set(["b"], "gone")

    assert file.read_text() == '{"a":["drained"],"b":["gone"]}'
