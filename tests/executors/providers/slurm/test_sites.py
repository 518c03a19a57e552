"""What sites configure: a cap on all jobs, names outside the DNS, firewalls, tokens and `module`."""

import secrets
from contextlib import ExitStack, closing

import pytest

from tests.kits.schedulers.box import INSIDE
from tests.kits.schedulers.slurm_cluster import Slurm
from tests.kits.schedulers.slurm_kit import SERVICE, Project, project
from tests.kits.variants import proofs

__all__ = ["project"]

pytestmark = pytest.mark.server
SLURM = {"hosts": 2, "settings": "SrunPortRange=60001-60100"}
RESULT = 'restart = "never"\noutputs = ["result.txt"]'


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Starts a cluster with further settings, and gives a project on it."""
    with ExitStack() as opened:

        def start(settings, hosts=0):
            slurm = opened.enter_context(Slurm(tmp_path / "slurm", settings, hosts=hosts))
            monkeypatch.setenv("PATH", slurm.environment["PATH"])
            return opened.enter_context(closing(Project(tmp_path, slurm, monkeypatch)))

        yield start


@pytest.mark.parametrize("where", ["on a login node", *proofs("through ssh")])
def test_when_slurms_job_limit_is_reached_extra_nodes_wait_and_running_jobs_are_still_monitored(
    site, where
):
    project = site("MaxJobCount=2")
    login = project.through_login() if where == "through ssh" else ""
    project.write(f"count = 8\n{SERVICE}", login)

    project.start("up")

    def is_full(nodes):
        waits = ["MaxJobCount" in (node["waits_for"] or "") for node in nodes]
        running = [node["state"] == "running" for node in nodes]
        return any(running) and sum(running) + sum(waits) == 8

    assert [node["last_failure"] for node in project.until(is_full)] == [None] * 8
    project.slurm.admin("scancel", *project.slurm.jobs())
    project.until(lambda nodes: any("CANCELLED" in (n["last_failure"] or "") for n in nodes))


def test_a_host_whose_name_does_not_resolve_is_reached_by_its_address(project, slurm):
    hosts = slurm.folder / "hosts"
    known = hosts.read_text()
    hosts.write_text("".join(line for line in known.splitlines(True) if " n1" not in line))
    project.write(f'together = true\ncommand = "echo $MASTER_ADDR > result.txt"\n{RESULT}')
    try:
        project.run("up")
    finally:
        hosts.write_text(known)
    assert (project.folder / "outputs/w-0/result.txt").read_text().strip() == slurm.addresses["n1"]


@pytest.mark.proof
def test_a_firewall_blocking_srun_ports_is_shown_as_the_wait_reason(project, slurm):
    rule = "dport", "60001-60100", "blackhole"
    slurm.on_host("n1", "ip", "rule", "add", *rule)
    project.write(SERVICE)
    try:
        up = project.start("up")
        project.until_waiting("a firewall closes its SrunPortRange")
        up.wait_for("SrunPortRange")
    finally:
        slurm.on_host("n1", "ip", "rule", "delete", *rule)
    project.until_ready()


def test_a_slurm_job_inherits_bash_functions_but_no_internal_variables(project):
    command = "module load cuda; echo $LOADED/$SLURM_TIME_FORMAT/$CLUSTER_RECONCILER_FUNCTIONS"
    project.write(f'shell = "bash"\ncommand = "{command} > result.txt"\n{RESULT}')

    project.run("up", **{"BASH_FUNC_module%%": '() {  export LOADED="$2"\n}'})

    assert (project.folder / "outputs/w-0/result.txt").read_text() == "cuda//\n"


@pytest.mark.proof
@pytest.mark.parametrize("gang", ["", "count = 2\ntogether = true"], ids=["one node", "a gang"])
def test_slurm_jobs_run_for_a_user_with_a_jwt_token(site, tmp_path, gang):
    (key := tmp_path / "slurm/jwt.key").parent.mkdir()
    key.touch(0o600)
    key.write_text(secrets.token_hex(32))
    project = site(f"AuthAltTypes=auth/jwt\nAuthAltParameters=jwt_key={INSIDE}/jwt.key", hosts=2)
    token = project.slurm.admin("scontrol", "token", "username=alice").strip().partition("=")[2]
    project.write(f'{gang}\ncommand = "echo ran > result.txt"\n{RESULT}')

    project.run("up", "--timeout", "40s", SLURM_JWT=token)

    assert (project.folder / "outputs/w-0/result.txt").read_text() == "ran\n"


def test_a_failed_prolog_names_the_host_and_its_drain_reason(site):
    project = site("Prolog=/bin/false")
    project.write(f'command = "touch result.txt"\n{RESULT}')

    project.start("up")

    assert "Slurm ended it and drained the host box: Prolog error" in project.until_failure()
