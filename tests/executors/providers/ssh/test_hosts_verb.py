"""`hosts`, and a background run with a host that is dead or needs maintenance."""

from contextlib import nullcontext
from unittest.mock import Mock, patch

import pytest

from cluster_reconciler import RequestRefused, connect
from cluster_reconciler.actors.interfaces.cli.running.hosts import host_lines
from cluster_reconciler.actors.runs.control.api.host_reports import HostView
from cluster_reconciler.actors.runs.control.client import hosts as control
from cluster_reconciler.actors.runs.control.client import teardown
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.executors.fleet import HostGpu
from tests.kits.cli.timeouts import timing_out
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.process.process_kit import paths_under
from tests.kits.ssh.outage_kit import cut_off, hint_in, workers, write_project
from tests.kits.ssh.ssh_kit import assert_clean, await_commands
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

# ruff: noqa: F811  # `user` is a fixture

JOB = "echo half >> model; until [ -e ~/end ]; do sleep 0.1; done"


def up(user, lab, hosts, groups, provider=""):
    made = [lab.host() for _ in range(hosts)]
    write_project(user.folder, lab, groups, provider)
    user("up -d")
    return made


def shown(run):
    return {host.name: (host.state, *host.nodes) for host in run.hosts().hosts}


def await_hint(user):
    until(lambda: "hosts gone" in user("status"), "the status names the way out")
    return hint_in(user.out, "hosts gone")


@pytest.mark.server
def test_hosts_command_lists_and_drains_ssh_hosts_even_before_the_run_is_started(user, lab):
    lab.host(), lab.host().power_off()
    write_project(user.folder, lab, {"w": workers(1)})

    assert "h0 is empty; `hosts resume h0`" in user("hosts drain h0")

    first, second = user.json("hosts")["hosts"]
    assert (first["state"], first["cause"], second["state"]) == ("drained", None, "unreachable")
    assert "h9" in user("hosts drain h9", 2)


def test_hosts_table_shows_the_slots_gpus_and_nodes_of_each_host():
    gpus = HostGpu(0, "A100", "w-0"), HostGpu(1, "A100")
    busy = HostView("a", "ssh", "up", slots=3, nodes=("w-0",), others=1, gpus=gpus, slots_taken=2)

    lines = host_lines([busy, HostView("b", "ssh", "unreachable", "no answer", slots=1)])

    assert [" ".join(line.split()) for line in lines] == [
        "HOST STATE SLOTS GPUS NODES",
        "a up 2/3 2 x A100 (1 free) w-0, 1 of other runs",
        "b unreachable ?/1 - -",
        "no answer",
    ]


def test_hosts_table_counts_gpu_nodes_separately_from_used_slots():
    gpus = HostGpu(0, "A100", "w-0"), HostGpu(1, "A100", "w-1")

    _, row = host_lines([HostView("a", "ssh", "up", slots=1, nodes=("w-0", "w-1"), gpus=gpus)])

    assert "0/1 +2 on GPUs" in row


def test_hosts_command_rejects_invalid_arguments_with_a_hint(user):
    assert "did you mean resume?" in user("hosts uncordon h0", 2)
    assert "missing host name" in user("hosts gone", 2)
    assert "only be used with `hosts drain`" in user("hosts gone h0 --force", 2)
    assert "has no hosts" in user("hosts", 2)


@pytest.mark.server
def test_hosts_gone_command_moves_the_nodes_of_an_unreachable_host_to_other_hosts(user, lab):
    hosts = up(user, lab, 3, {"w": workers(2)})
    assert "answers" in user("hosts gone h0", 2)
    mend = cut_off(lab, hosts[0])

    assert "h0 is declared gone" in user(await_hint(user))

    await_commands(hosts, [1, 1, 1])
    assert sorted(shown(connect()).values()) == [("gone",), ("up", "w-0"), ("up", "w-1")]
    mend()
    await_commands(hosts, [0, 1, 1])
    until(lambda: shown(connect())["h0"] == ("up",), "it is in use again")
    assert "nothing is left" in user("down")
    assert_clean(hosts)


@pytest.mark.server
def test_a_run_can_be_started_again_after_the_down_command_timed_out_on_an_unreachable_host(
    user, lab
):
    # given a `down` that waits for a host with unfetched outputs
    command = "echo 1 > model; echo up; exec sleep 1000"
    hosts = up(user, lab, 2, {"w": workers(1, command=command, outputs=["model"])})
    mend = cut_off(lab, hosts[0])
    with timing_out(teardown, after=lambda: connect().status().silent_hosts):
        said = user(f"down --timeout {NEVER_S}s", 1)
    assert (hint_in(said, "hosts gone"), "nothing is left" in said) == (
        "hosts gone -r lab h0",
        False,
    )

    # when the run is started anew, it waits for that host no longer than it is told to
    with patch.object(
        RunFolder, "skip_unreachable_hosts", nullcontext
    ):  # So the `down` cannot end first.
        assert "nothing was started" in user("up -d --timeout 1ms", 4)
    assert "not checked: h0 does not answer" in user(f"up -d --timeout {DEADLINE_S}s")
    await_commands(hosts, [1, 1])

    # then no `down` takes the host for clean, and its return ends the node
    report = user.json("down", 1)
    assert (report["drained"], report["left"], len(report["unchecked"])) == (False, [], 1)
    mend()
    user("hosts")
    [kept] = hosts[0].home.glob("**/kept/*/model")
    assert f"keeps outputs that were not fetched: {kept.parent}" in user.out
    assert_clean(hosts)


@pytest.mark.server
def test_down_command_finishes_after_a_dead_host_is_declared_gone_while_no_reconciler_runs(
    user, lab
):
    hosts = up(user, lab, 2, {"w": workers(2)})
    user.kill()
    hosts[0].power_off()

    assert user.json("hosts")["hosts"][0]["nodes"] in (["w-0"], ["w-1"])
    connect().declare_gone("h0")

    said = user("down")
    assert ("not checked: h0" in said, "nothing is left" in said) == (True, False)
    assert_clean(hosts[1:])


@pytest.mark.server
def test_only_a_group_with_the_replace_after_setting_is_moved_off_an_unreachable_host(user, lab):
    hosts = up(user, lab, 3, {"early": workers(1), "safe": workers(1)}, "slots = 2")
    await_commands(hosts, [1, 1, 0])
    before = [host.processes("sleep") for host in hosts]
    write_project(
        user.folder, lab, {"early": workers(1, replace_after="1s"), "safe": workers(1)}, "slots = 2"
    )
    user("apply --yes")
    assert [host.processes("sleep") for host in hosts] == before

    hosts[0].power_off()
    hosts[1].power_off()

    await_commands(hosts, [0, 0, 1])
    states = lambda: [(node.state, node.host) for node in connect().status().nodes]
    until(lambda: states()[0] == ("running", "h2"), "the early one runs")
    assert states()[1][0] == "unreachable"


@pytest.mark.server
def test_taking_a_host_out_of_use_moves_its_services_with_their_outputs_and_lets_its_jobs_finish(
    user, lab
):
    # given a service and a job on the only host in use
    hosts = [lab.host(), lab.host()]
    command = "echo more >> state; echo up; exec sleep 1000"
    service = workers(1, command=command, outputs=["state"], restart_on="same-machine")
    job = {"count": 1, "command": JOB, "restart": "never", "outputs": ["model"]}
    write_project(user.folder, lab, {"job": job, "w": service}, "slots = 2")
    user("hosts drain h1")
    user("up -d --keep")
    run = connect()
    run.resume_hosts("h1")

    # when it is drained, the service leaves with its files, also across a takeover
    run.drain_hosts("h0", wait=False)
    until(lambda: shown(run) == {"h0": ("draining", "job-0"), "h1": ("up", "w-0")}, "it moves")
    until(lambda: hosts[1].processes("sleep"), "it runs")
    assert (hosts[1].places()[0] / "work/state").read_text() == "more\nmore\n"
    user.kill()
    user("up -d")
    until(lambda: {node.state for node in run.status().nodes} == {"running"}, "the takeover")
    with timing_out(control):
        assert "waiting for job-0 to finish" in user(f"hosts drain h0 --timeout {NEVER_S}s", 4)

    # then the host is empty when the job has ended by itself
    (hosts[0].home / "end").touch()
    assert "h0 is empty" in user("hosts drain h0")
    assert [path.read_text() for path in user.folder.glob("**/job-0*/model")] == ["half\n"]
    user("down")
    assert_clean(hosts)


@pytest.mark.server
def test_a_service_stays_on_a_host_being_taken_out_of_use_if_no_other_host_has_room(
    user, lab, monkeypatch
):
    monkeypatch.setattr(control, "NO_CAPACITY_TIMEOUT_S", 0.2)
    hosts = up(user, lab, 2, {"w": workers(3)}, "slots = 2")
    stays = max(node.node for node in connect().status().nodes if node.host == "h0")

    assert f"the other hosts have no capacity for {stays}" in user("hosts drain h0", 4)

    await_commands(hosts, [1, 2])
    assert f"h0 is drained, but the other hosts have no capacity for {stays}" in user("status")
    assert "no capacity" not in user("hosts resume h0") + user("status")
    assert sum(node.restarts for node in connect().wait(DEADLINE_S).nodes) == 1


@pytest.mark.server
def test_force_draining_a_host_restarts_a_job_elsewhere_with_its_outputs(user, lab):
    job = {"count": 1, "command": JOB, "restart": "never", "outputs": ["model"]}
    hosts = up(user, lab, 2, {"job": job})
    until(lambda: paths_under(hosts[0].home, "model"), "it has begun")
    (hosts[1].home / "end").touch()

    assert "h0 is empty" in user("hosts drain --force h0")

    [result] = connect().wait(DEADLINE_S).nodes
    assert (user.folder / result.outputs / "model").read_text() == "half\nhalf\n"
    with pytest.raises(RequestRefused, match="h9"):
        connect().resume_hosts("h9")
    assert_clean(hosts)


@pytest.mark.server
def test_the_next_task_avoids_a_drained_host_even_if_its_group_reuses_machines(user, lab):
    tasks = {"count": 2, "parallel": 1, "reuse": True, "command": JOB, "restart": "never"}
    hosts = up(user, lab, 2, {"job": tasks | {"outputs": ["model"]}})
    until(lambda: paths_under(hosts[0].home, "model"), "it has begun")
    connect().drain_hosts("h0", wait=False)

    (hosts[0].home / "end").touch()

    until(lambda: paths_under(hosts[1].home, "model"), "the second task runs elsewhere")
    assert (user.folder / "outputs/job-0/model").read_text() == "half\n"
    assert hosts[0].places() == []


def test_hosts_are_listed_although_the_exiting_reconciler_has_closed_its_providers(monkeypatch):
    run = Mock()
    run.folder.path.name = "1-a"
    run.folder.is_ending.return_value = True
    run.folder.pid.side_effect = [7, 7, None, None]
    run.ask.side_effect = control.ControlError("the provider is closed: make another one")
    monkeypatch.setattr(control, "run_subcommand_for_report", lambda arguments, _type: arguments)

    assert control.send_hosts_request(run, control.protocol.Hosts()) == ["hosts", "--run=1-a"]


@pytest.mark.server
def test_resume_undoes_the_drain_of_a_host_that_is_named_like_a_provider_with_failures(user, lab):
    lab.host()
    (user.folder / "cluster.toml").write_text(
        f"[providers.h0]\nkind = 'ssh'\nhosts = ['h0']\nssh_config = '{lab.config}'\n"
        "state_dir = '~/n'\n[groups.t]\ncommand = 'false'\nrestart = 'never'\n"
        "provider = ['h0', 'process']\n"
    )
    user("up -d --keep --no-wait")
    user("wait", 5)
    user("hosts drain h0")

    user("hosts resume h0")

    assert user.json("hosts")["hosts"][0]["state"] == "up"
    user("down")
