"""When a job on a host that does not answer starts again on another host."""

import os

import pytest

from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import cut_off, hint_in, write_project
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.server

JOB = {
    "command": "echo x >>~/starts; until test -f ~/go; do sleep 0.1; done; basename ~ >model",
    "outputs": ["model"],
}
DROPS_CONNECTIONS = """#!/bin/sh
test -f ~/drops || exec python3 "$@"
echo >>~/drops
exec timeout --foreground -s KILL 3 python3 "$@"
"""
STEPPED_CHECKS = """
def adapt(module, adapt_deadlines=adapt):
    adapt_deadlines(module)
    if module.__name__.endswith(".monitors.host_drain"):
        def monotonic():
            with open({checks!r}, "a") as checks:
                checks.write("x")
            return time.monotonic() + ahead()
        module.monotonic = monotonic
    elif module.__name__.endswith(".orders.silent_hosts"):
        module.SUSPENSION_THRESHOLD = datetime.timedelta.max
for name in [name for name in sys.modules if name.startswith("cluster_reconciler.")]:
    adapt(sys.modules[name])
"""


class CheckClock(ReconcilerClock):
    """Also steps the clock by which the reconciler checks its hosts."""

    def __init__(self, folder):
        super().__init__(folder)
        self._checks = folder / "checks"
        self._checks.touch()
        self.stay_awake()
        source = self.source + STEPPED_CHECKS.format(checks=str(self._checks))
        (folder / "sitecustomize.py").write_text(source)

    def pass_minutes(self, minutes):
        self.advance(60 * minutes)
        before = self._checks.stat().st_size
        until(lambda: self._checks.stat().st_size > before + 2, "the hosts are checked")


@pytest.fixture
def clock(tmp_path, monkeypatch):
    made = CheckClock(tmp_path / "clock")
    monkeypatch.setenv("PYTHONPATH", str(made.folder), prepend=os.pathsep)
    return made


def start_and_cut_off(user, lab, *options, **keys):
    """Start the job on the first of two hosts, and return the function that ends its outage."""
    first, _ = lab.host(), lab.host()
    write_project(user.folder, lab, {"job": JOB | keys})
    user(" ".join(["up -d", *options]))
    until(lambda: {node["state"] for node in user.json("status")["nodes"]} == {"running"})
    until((first.home / "starts").exists, "the job runs")
    mend = cut_off(lab, first)
    until(lambda: "hosts gone" in user("status"), "the status names the way out")
    return mend


def starts(lab):
    files = [host.home / "starts" for host in lab.hosts]
    return [len(file.read_text().split()) if file.exists() else 0 for file in files]


def finish(user, lab):
    for host in lab.hosts:
        (host.home / "go").touch()
    user(f"wait --timeout {DEADLINE_S}s")


def test_a_job_moves_after_ten_minutes_and_its_old_copy_ends_when_the_host_returns(
    user, lab, clock
):
    # given
    mend = start_and_cut_off(user, lab)
    old, new = lab.hosts
    assert "after 10m, a job moves to a free slot" in " ".join(user("status").split())
    clock.pass_minutes(5)
    assert starts(lab) == [1, 0]

    # when
    clock.pass_minutes(5)

    # then
    until(lambda: starts(lab) == [1, 1], lambda: user("status"))
    mend()
    until(lambda: not old.places(), "the old copy ends")
    finish(user, lab)
    assert (user.folder / "outputs/job-0/model").read_text() == f"{new.home.name}\n"


@pytest.mark.parametrize("why", ["finish", "full", *proofs("workdir", "last try")])
def test_a_job_that_must_not_move_waits_for_its_host_and_runs_once(user, lab, clock, why):
    # given
    keys = {"full": {"count": 2}, "workdir": {"workdir": "~"}, "last try": {"retries": 0}}
    options = ["--unattended=finish"] * (why == "finish")
    mend = start_and_cut_off(user, lab, *options, **keys.get(why, {}))

    # when
    for _ in range(3):
        clock.pass_minutes(60)

    # then
    assert hint_in(user("status"), "hosts gone").endswith(" h0")
    mend()
    until(lambda: {node["state"] for node in user.json("status")["nodes"]} == {"running"})
    finish(user, lab)
    assert starts(lab) == [1, int(why == "full")]


def test_a_job_moves_off_a_host_that_drops_each_connection(user, lab, clock):
    # given
    old, _ = lab.host(), lab.host()
    for host in lab.hosts:
        (host.home / "python").write_text(DROPS_CONNECTIONS)
        (host.home / "python").chmod(0o755)
    write_project(user.folder, lab, {"job": JOB}, "python = '~/python'")
    user("up -d")
    until(lambda: starts(lab) == [1, 0], "the job runs")
    (drops := old.home / "drops").touch()
    old.hang_up()
    until(lambda: "each connection ends" in " ".join(user("status").split()), "the host flaps")

    # when it has answered briefly between the two halves of the wait
    clock.pass_minutes(0)
    clock.pass_minutes(5)
    before = drops.stat().st_size
    until(lambda: drops.stat().st_size > before + 1, "further connections are dropped")
    clock.pass_minutes(5)

    # then
    until(lambda: starts(lab) == [1, 1], lambda: user("status"))


def test_a_connection_that_is_back_at_once_brings_no_advice_to_give_the_host_up(user, lab, clock):
    # given
    host = lab.host()
    write_project(user.folder, lab, {"job": JOB})
    user("up -d")
    until((host.home / "starts").exists, "the job runs")

    # when
    mend = cut_off(lab, host)
    until(lambda: user.json("status")["silent_hosts"], "the reconciler has seen the silence")
    said = user("events")
    mend()

    # then
    assert "may still run" not in said


def test_a_job_stays_on_a_host_that_refuses_the_login_and_is_fetched_later(user, lab, clock):
    first, _ = lab.host(f"AuthorizedKeysFile {lab.folder}/keys"), lab.host()
    (keys := lab.folder / "keys").write_text(key := (lab.folder / "key.pub").read_text())
    write_project(user.folder, lab, {"job": JOB})
    user("up -d")
    until(lambda: user.json("status")["nodes"][0]["state"] == "running", "the job runs")
    keys.write_text("")
    first.hang_up()
    until(lambda: "the run waits for a login to h0" in user("status"), "the status names the wait")

    for _ in range(3):
        clock.pass_minutes(11)
    keys.write_text(key)
    assert "failed logins are tried again" in user("hosts resume")
    finish(user, lab)

    assert starts(lab) == [1, 0]
