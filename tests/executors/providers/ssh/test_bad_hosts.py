"""A sweep on SSH hosts, of which one cannot run it."""

from contextlib import closing

import pytest

from cluster_reconciler import SshProvider
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import hint_in, write_project
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import until

pytestmark = pytest.mark.server


# ruff: noqa: F811  # `user` is a fixture

TASK = "echo $CLUSTER_RECONCILER_INDEX >> ~/starts; test ! -e ~/broken"


def sweep(user, lab, hosts, **keys):
    """Returns the broken host."""
    broken, *_ = [lab.host() for _ in range(hosts)]
    (broken.home / "broken").touch()
    write_project(user.folder, lab, {"w": {"command": TASK, "restart": "on-failure", **keys}})
    file = user.folder / "cluster.toml"
    file.write_text(f'retry = {{ initial_delay = "20ms" }}\n{file.read_text()}')
    return broken


def tasks_on(host):
    return {*(host.home / "starts").read_text().split()}


@pytest.mark.proof
@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_a_sweep_succeeds_by_avoiding_the_host_on_which_its_tasks_fail(user, lab, restart_on):
    broken = sweep(user, lab, 3, count=18, restart_on=restart_on)

    said = user("up")

    assert "18 of 18 jobs succeeded" in said
    assert "host h0 gets no more jobs of w: w-" in said
    assert "host h1" not in said and "host h2" not in said
    assert len(tasks_on(broken)) <= 3


def test_an_avoided_host_stays_avoided_after_a_reconciler_restart_until_the_hosts_resume_command(
    user, lab
):
    sweep(user, lab, 2, count=2, retries=2)
    user("up -d --keep")
    until(lambda: "gets no more jobs" in user("status"), "the host is named")
    user("wait")

    user.kill()
    user("up -d --keep")
    way_back = hint_in(user("status"), "hosts resume")
    assert "h0 is in use" in user(way_back)

    until(lambda: "gets no more jobs" not in user("status"), "the host is let back in")
    user("down")


def test_an_ssh_host_on_the_avoid_list_is_used_if_the_other_hosts_are_disabled_but_not_if_just_full(
    lab,
):
    names = [lab.host().name, lab.host().name]
    specs = workers(2).expand()
    first, second = (AttemptIdentity(1, name, n) for n, name in enumerate(specs, 1))
    with closing(SshProvider(names, ssh_config=lab.config)) as provider:
        provider.watch_avoided_hosts(lambda _node: frozenset({"h0"}))
        until(lambda: {one.state for one in provider.list_hosts(1)} == {"up"}, "both answer")

        assert provider.create_lease(first, specs["w-0"]).lease.metadata.host == "h1"
        with pytest.raises(Throttled, match="all places are taken on h1"):
            provider.create_lease(second, specs["w-1"])
        provider.mark_host(1, "h1", "drained")

        assert provider.create_lease(second, specs["w-1"]).lease.metadata.host == "h0"
