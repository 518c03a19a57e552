"""A job with default settings ends while a live reconciler cannot reach it for a night."""

import os

import pytest

from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.docker.servers import Relay, serving
from tests.kits.schedulers.box import USER
from tests.kits.schedulers.fixtures import no_settings_of_the_user, running_slurm, slurm
from tests.kits.schedulers.machine_clock import MachineClock
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.outage_clock import OutageClock
from tests.kits.ssh.pings import STEPPED_PYTHON
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["no_settings_of_the_user", "running_slurm", "slurm"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

HOURS_3 = 3 * 3600
SHAPE = """
[providers.far]
{provider}
[groups.job]
provider = "far"
outputs = ["model"]
command = '''
echo x >>{seen}/starts
until test -f {seen}/go; do echo >>{seen}/beats; sleep 0.1; done
echo weights >model; touch {seen}/done
'''
"""


class Outage:
    """A job whose machine shares the folder `seen` with the test."""

    def __init__(self, user, clock, seen, monkeypatch):
        self._user, self._clock, self._seen = user, clock, seen
        self._logins = user.folder / "logins"
        self._logins.touch()
        clock.stay_awake()
        monkeypatch.setenv("PYTHONPATH", str(clock.folder), prepend=os.pathsep)

    def start_job(self, provider, seen):
        shape = SHAPE.format(provider=provider, seen=seen)
        (self._user.folder / "cluster.toml").write_text(shape)
        self._user("up -d")
        until(lambda: self._node()["state"] == "running", self._node)
        until((self._seen / "beats").exists, "the job runs")

    def _node(self):
        [node] = self._user.json("status")["nodes"]
        return node

    def refuse_logins(self, config):
        """Make new logins fail, and return the function that ends this."""
        before = config.read_text()
        config.write_text(f"ProxyCommand sh -c 'echo >>{self._logins}'\n{before}")
        return lambda: config.write_text(before)

    def await_logins(self):
        """Wait for further logins, which show that the reconciler has seen its clock."""
        tried = self._logins.stat().st_size
        until(lambda: self._logins.stat().st_size > tried + 1, "the reconciler tries to log in")

    def await_beats(self, count):
        beats = self._seen / "beats"
        before = beats.stat().st_size
        until(lambda: beats.stat().st_size > before + count, "the job goes on")

    def pass_night(self, settle):
        """Let nine hours pass, and end the job.  `settle` waits until a step has taken effect."""
        until(lambda: self._node()["state"] == "unreachable", self._node)
        for _ in range(3):
            self._clock.advance(HOURS_3)
            settle()
            self.await_beats(20)
        (self._seen / "go").touch()
        until((self._seen / "done").exists, "the job ends")
        self._clock.advance(HOURS_3)
        settle()

    def assert_result_of_one_start(self):
        self._user(f"wait --timeout {DEADLINE_S}s")
        assert (self._user.folder / "outputs/job-0/model").read_text() == "weights\n"
        assert (self._seen / "starts").read_text() == "x\n"


def test_the_result_is_fetched_from_an_ssh_host(user, tmp_path, monkeypatch):
    with Lab(tmp_path / "lab", QUICK) as lab:
        # given
        host = lab.host()
        outage = Outage(user, OutageClock(tmp_path / "clock", host), host.home, monkeypatch)
        keys = f"hosts = ['h0']\nssh_config = '{lab.config}'\npython = '{STEPPED_PYTHON}'"
        outage.start_job(f"kind = 'ssh'\n{keys}", "~")

        # when
        mend = outage.refuse_logins(lab.config)
        host.hang_up()
        outage.pass_night(outage.await_logins)
        mend()

        # then
        outage.assert_result_of_one_start()


def test_the_result_is_fetched_from_slurm(user, slurm, tmp_path, monkeypatch):
    # given
    clock, config = OutageClock(tmp_path / "clock"), tmp_path / "ssh_config"
    clock.machine_clock = MachineClock(slurm)
    config.write_text(slurm.ssh_config().read_text())
    outage = Outage(user, clock, slurm.home, monkeypatch)
    keys = f"login = 'login'\nssh_config = '{config}'\n{clock.machine_clock.setting}"
    outage.start_job(f"kind = 'slurm'\n{keys}", "~")

    # when
    mend = outage.refuse_logins(config)
    logins = slurm.run("pgrep", "-u", USER, "-x", "sshd").split()
    slurm.run("sh", "-c", f"kill -KILL {' '.join(logins)}")
    outage.pass_night(outage.await_logins)
    mend()

    # then
    outage.assert_result_of_one_start()


def test_the_result_is_fetched_from_a_container(user, tmp_path, monkeypatch):
    (seen := tmp_path / "seen").mkdir()
    with own_engine() as engine, serving(Relay(engine)) as relay:
        # given a container, whose clock cannot be stepped, with a short `lost_after`
        outage = Outage(user, OutageClock(tmp_path / "clock"), seen, monkeypatch)
        keys = f"host = '{relay.host}'\nimage = '{IMAGE}'\nnetwork = 'host'\nlost_after = 2"
        outage.start_job(f"kind = 'docker'\n{keys}\nmounts = ['{seen}:/seen']", "/seen")

        # when
        relay.state = "cut"
        outage.pass_night(lambda: user("status"))
        relay.state = "open"

        # then
        outage.assert_result_of_one_start()
