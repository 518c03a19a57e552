"""A laptop whose controller is one name for two login nodes, with Slurm only in login shells."""

import json
import re
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.kits.schedulers.box import HOME, INSIDE
from tests.kits.schedulers.slurm_cluster import CONFIG, Slurm
from tests.kits.ssh.controller import Laptop
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
NODES = {"login1": "198.18.0.31", "login2": "198.18.0.32"}
SHAPE = f"""
name = "t"
controller = "login"
controller_python = "{sys.executable}"
[groups.job]
provider = "hpc"
command = "until [ -e {HOME}/go ]; do sleep 0.1; done; echo trained | tee model"
restart = "never"
outputs = ["model"]
[providers.hpc]
kind = "slurm"
"""
LAST_STEP = f"""
[groups.last]
provider = "hpc"
after = ["job"]
command = "touch {HOME}/last"
restart = "never"
"""


class Site:
    """The name `login` leads to whichever node `lead_to` has chosen."""

    def __init__(self, slurm, home):
        self.slurm, self._config = slurm, home / ".ssh/config"
        self._config.parent.mkdir()
        slurm.ssh_config()
        plain = f"{INSIDE}/plain"
        clients = "sbatch squeue scancel srun sinfo scontrol sacct sacctmgr"
        slurm.run("sh", "-c", f"mkdir {plain}; cd {plain}; ln -s /usr/bin/* .; rm {clients}")
        (slurm.home / ".bash_profile").write_text(f"export PATH=/usr/bin SLURM_CONF={CONFIG}\n")
        settings = (slurm.folder / "sshd.conf").read_text()
        file = slurm.write("node.conf", settings.replace(f"SLURM_CONF={CONFIG}", f"PATH={plain}"))
        for name, address in NODES.items():
            slurm.add_name(name, address)
            slurm.start_host(name, address, f"/usr/sbin/sshd -D -e -f {file}")
            log = slurm.folder / f"{name}.log"
            slurm.until(lambda log=log: log.exists() and "listening" in log.read_text())

    def lead_to(self, node):
        text = self.slurm.ssh_config().read_text()
        self._config.write_text(text.replace("127.0.0.1", NODES[node]))

    def forbid_tunnels(self):
        keys = self.slurm.folder / "key.pub"
        keys.write_text(f"no-port-forwarding {keys.read_text()}")

    def trust_own_nodes(self):
        known = (self.slurm.folder / "known_hosts").read_text().replace("login", "login?", 1)
        files = {"known_hosts": known, "id_ed25519": (self.slurm.folder / "key").read_text()}
        for name, text in files.items():
            script = f"umask 77; mkdir -p .ssh; cat >.ssh/{name}"
            self.slurm.run("sh", "-c", script, user=True, stdin=text)


@pytest.fixture
def site(tmp_path):
    with Slurm(tmp_path / "slurm") as slurm:
        yield Site(slurm, tmp_path)


@pytest.fixture
def laptop(site, tmp_path):
    with ExitStack() as opened:
        yield Laptop(tmp_path, SimpleNamespace(folder=tmp_path / ".ssh"), site.slurm, opened)


def start_on_login1(site, laptop, keys=""):
    laptop.write("cluster.toml", SHAPE + keys)
    site.lead_to("login1")
    laptop("up", "-d")
    site.lead_to("login2")


def finish(site, laptop):
    (site.slurm.home / "go").touch()
    said = laptop("wait").said
    assert laptop.outputs("model") == {"job-0": "trained"}
    site.slurm.until(lambda: not site.slurm.jobs())
    return said


def test_subcommands_reach_the_reconciler_from_another_login_node(site, laptop):
    start_on_login1(site, laptop)

    assert json.loads(laptop("status", "--json").stdout)["run"]["state"] == "running"

    site.forbid_tunnels()
    assert "make `ssh login1` work" in laptop("logs").stderr

    site.trust_own_nodes()
    finish(site, laptop)


def test_a_reconciler_in_slurm_needs_no_particular_login_node(site, laptop):
    start_on_login1(site, laptop, f'reconciler = "job"{LAST_STEP}')
    laptop("wait", "--can-leave")
    until(lambda: "next pass" in laptop("status").said, "the first reconciler has exited")

    site.slurm.signal("login1")
    (site.slurm.home / "go").touch()

    until((site.slurm.home / "last").exists, "a pass has started the last step", takes_s=30)
    assert "cannot be reached" not in finish(site, laptop)


@pytest.mark.proof
def test_another_login_node_takes_over_when_that_of_the_reconciler_is_gone(site, laptop):
    start_on_login1(site, laptop)
    until(lambda: re.search(r"job-0 +running", laptop("status").said), "the job runs")
    assert laptop("exec", "job-0", "--", "hostname").stdout == "box\n"
    jobs = site.slurm.jobs()
    site.slurm.signal("login1")

    laptop("up", "-d")

    assert site.slurm.jobs() == jobs
    finish(site, laptop)
