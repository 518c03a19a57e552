"""`MachinesProvider` over a cloud whose machines are real SSH hosts."""

import threading

import pytest

from cluster_reconciler import EventKind, MachinesProvider, SshProvider
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.providers.remote.agent import links, node
from cluster_reconciler.executors.providers.remote.machines import addresses
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.ssh.cloud import Cloud
from tests.kits.ssh.hosts import new_key
from tests.kits.ssh.ssh_kit import await_commands, failure, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


@pytest.fixture
def cloud(lab, monkeypatch):
    monkeypatch.setattr(node, "RECONNECT_S", 0.1)
    return Cloud(lab)


def test_a_lost_create_reply_and_a_slow_boot_create_only_a_single_cloud_machine(lab, cloud, start):
    def create(*given):
        Cloud.create(cloud, *given)
        lab.hosts[0].power_off()
        raise TimeoutError

    cloud.create = create
    with start(workers(1), provider=MachinesProvider(cloud)) as cluster:
        until(lambda: "refused" in str(cluster.status().nodes[0].waits_for), "it shows")
        lab.hosts[0].power_on()
        assert cluster.wait_converged(DEADLINE_S).warnings == ()

    assert (len(lab.hosts), cloud.machines) == (1, {})


@pytest.mark.parametrize(("is_listed", "cause"), [(True, "has stopped"), (False, "does not list")])
def test_a_machine_that_the_cloud_takes_away_is_replaced_soon(lab, cloud, start, is_listed, cause):
    cluster = start(workers(1), provider=MachinesProvider(cloud))
    cluster.wait_converged(DEADLINE_S)

    (cloud.stopped.add if is_listed else cloud.machines.pop)("h0")
    lab.hosts[0].power_off()

    assert cause in failure(cluster)
    cluster.wait_converged(DEADLINE_S)
    assert list(cloud.machines) == ["h1"]


def test_a_reachable_cloud_machine_missing_from_the_listing_is_not_replaced(lab, cloud, start):
    cluster = start(workers(1), provider=MachinesProvider(cloud))
    cluster.wait_converged(DEADLINE_S)

    cloud.is_hiding = True

    assert first(cluster, EventKind.WARNING, "whose nodes are still running").endswith("w-0")
    assert restarts(cluster) == 0
    await_commands(lab.hosts, [1])


def test_destroying_a_new_cloud_machine_returns_false_until_the_cloud_lists_the_machine(cloud):
    cloud.settle_time, cloud.is_hiding = 60, True
    provider, identity = MachinesProvider(cloud), AttemptIdentity(1, "w-0", 1)
    handle = provider.create_lease(identity, workers(1).expand()["w-0"]).lease.handle

    early = provider.destroy_lease(identity, handle)
    cloud.is_hiding = False
    late = provider.destroy_lease(identity, handle)
    provider.close()

    assert (early, late, cloud.machines) == (False, True, {})


def test_a_cloud_machine_whose_host_key_differs_from_the_pinned_key_is_refused(
    cloud, start, tmp_path
):
    cloud.trust = {"host_key": new_key(tmp_path / "other")}

    with start(workers(1), provider=MachinesProvider(cloud)) as cluster:
        assert "is not the expected one" in first(cluster, EventKind.RETRY)

    assert cloud.machines == {}


def test_the_trust_first_key_setting_refuses_a_later_change_of_the_host_key(lab, cloud, start):
    cloud.trust = {"trust_first_key": True}
    cluster = start(workers(1), provider=MachinesProvider(cloud))
    cluster.wait_converged(DEADLINE_S)

    (lab.folder / "host_key").unlink()
    new_key(lab.folder / "host_key")
    lab.hosts[0].power_off()
    lab.hosts[0].power_on()

    assert "is not the expected one" in first(cluster, EventKind.WARNING, "host key")


def test_an_error_is_reported_if_a_plug_ins_address_method_returns_a_plain_string(cloud, start):
    cloud.address = lambda machine: "10.0.0.7"

    with start(workers(1), provider=MachinesProvider(cloud)) as cluster:
        assert "Cloud.address must return an SshAddress" in first(cluster, EventKind.RETRY)


@pytest.mark.parametrize("returns", [False, True])
def test_a_cluster_keeps_waiting_for_a_slow_machine_address_lookup_but_can_shut_down_meanwhile(
    cloud, start, monkeypatch, returns
):
    monkeypatch.setattr(addresses, "ADDRESS_S", 0.05)
    answers = threading.Semaphore(0)
    cloud.address = lambda machine: (
        answers.acquire(timeout=DEADLINE_S) and Cloud.address(cloud, machine)
    )
    cluster = start(workers(1), provider=MachinesProvider(cloud))
    until(lambda: "has not returned" in str(cluster.status().nodes), "it shows")
    if returns:
        answers.release()
        cluster.wait_converged(DEADLINE_S)

    cluster.drain(DEADLINE_S)

    assert cloud.machines == {}
    answers.release()


def test_secrets_are_redacted_from_the_progress_message_about_a_failed_login_to_a_machine(
    cloud, start, monkeypatch
):
    monkeypatch.setattr(links, "BOOT_S", 0)
    cloud.address = lambda machine: CommandAddress(("sh", "-c", "echo bad open-sesame >&2"))

    with start(workers(1), provider=MachinesProvider(cloud, secrets=["open-sesame"])) as cluster:
        assert "no login yet to 127.0.0.1: login: bad ***;" in first(cluster, EventKind.PROGRESS)


def test_a_plug_in_exception_is_reported_with_method_file_and_line(cloud, start):
    cloud.address = lambda machine: {}["ip"]
    where = f"({__file__}, line {cloud.address.__code__.co_firstlineno})"

    with start(workers(1), provider=MachinesProvider(cloud)) as cluster:
        assert first(cluster, EventKind.RETRY).startswith(
            f"Cloud.address raised KeyError: 'ip' {where}"
        )


def test_a_cloud_machines_port_mappings_are_included_in_the_endpoint_that_its_provider_returns(
    cloud,
):
    cloud.trust["ports"] = ((29500, 41000),)
    provider, identity = MachinesProvider(cloud), AttemptIdentity(1, "w-0", 1)
    lease = provider.create_lease(identity, workers(1).expand()["w-0"]).lease

    until(lambda: provider.lookup_endpoint(identity, lease).endpoint, "it answers")
    endpoint = provider.lookup_endpoint(identity, lease).endpoint
    provider.close()

    assert endpoint.peer_ports == ((29500, 41000),)


def test_doctor_command_checks_each_ssh_host_and_gives_advice_for_an_unreachable_host(lab):
    good, off = lab.host(), lab.host()
    off.power_off()
    provider = SshProvider([good.name, off.name], ssh_config=lab.config)

    findings = provider.diagnose(workers(3).groups)
    provider.close()

    assert [(one.topic, one.level) for one in findings] == [("host h0", "ok"), ("host h1", "error")]
    assert findings[1].advice == "check that the host is on and runs sshd"
    assert (provider.machine_prices, good.places()) == ("free", [])
