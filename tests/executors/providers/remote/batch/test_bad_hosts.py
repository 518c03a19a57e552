"""Hosts on which a scheduler's machines fail before anything has run."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.executors.providers.remote.machines import blame
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UNFIT_S
from cluster_reconciler.messages import Lifecycle
from tests.kits.clouds.queue_kit import Scheduler, running
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]

JOB = Lifecycle(restart="never")


class Hosts(Scheduler):
    """It takes the first host that is not avoided.  A machine on a `broken` host ends at once."""

    def __init__(self, folder, hosts, broken, **end):
        super().__init__(folder, is_full=True)
        self.hosts, self.broken, self.placed, self._end = hosts, broken, [], end

    def create(self, name, tags, shape):
        return self.create_avoiding(name, tags, shape, ())

    def create_avoiding(self, name, tags, shape, hosts):
        with self.lock:
            key = super().create(name, tags, shape)
            host = next((host for host in self.hosts if host not in hosts), self.hosts[0])
            self.placed.append(host)
            self.change(key, host=host)
            if host in self.broken:
                ended = replace(
                    self.jobs[key], alive=False, is_queued=False, cause="it is rejected"
                )
                unfit = host if self._end.get("never_starts") else ""
                self.jobs[key] = replace(ended, unfit_host=unfit, **self._end)
            elif host != "full":
                self.start(key)
            return key


@pytest.mark.parametrize("lifecycle", [JOB, None], ids=["job", "service"])
def test_a_host_on_which_two_machines_in_a_row_end_is_left(tmp_path, lifecycle):
    site = Hosts(tmp_path, ["bad", "good"], {"bad"})

    with running(site, workers(1, "exec sleep 1000", lifecycle=lifecycle)) as cluster:
        until(lambda: cluster.status().counts.ready == 1, "it runs")

    assert site.placed == ["bad", "bad", "good"]


def test_the_only_host_is_tried_with_a_warning_until_it_heals(tmp_path):
    site = Hosts(tmp_path, ["bad"], {"bad"})

    with running(site, workers(1, "true", lifecycle=JOB)) as cluster:
        until(lambda: len(site.placed) > 12, "it keeps trying")
        assert "it is rejected" in " ".join(cluster.status().warnings)
        site.broken = set()
        cluster.wait_finished(DEADLINE_S)

        assert not cluster.status().warnings


def test_preemptions_make_no_host_suspect(tmp_path):
    site = Hosts(tmp_path, ["busy", "other"], {"busy"}, was_taken=True)

    with running(site, workers(1, "true", lifecycle=JOB)):
        until(lambda: len(site.placed) > 4, "it keeps trying")

    assert {*site.placed} == {"busy"}


def test_a_suspected_host_is_used_again_after_an_hour(tmp_path, monkeypatch):
    site = Hosts(tmp_path, ["bad", "good"], {"bad"})
    with running(site, workers(1, "exec sleep 1000")) as cluster:
        cluster.wait_converged(DEADLINE_S)
        site.broken, now = set(), blame.monotonic

        monkeypatch.setattr(blame, "monotonic", lambda: now() + UNFIT_S)
        cluster.scale(w=2)
        cluster.wait_converged(DEADLINE_S)

    assert site.placed[2:] == ["good", "bad"]


def test_a_machine_that_finds_no_other_host_for_an_hour_is_requested_again(tmp_path, monkeypatch):
    site = Hosts(tmp_path, ["bad", "full"], {"bad"})
    with running(site, workers(1, "true", lifecycle=JOB)) as cluster:
        until(lambda: "avoids bad" in (cluster.status().nodes[0].waits_for or ""), "it is queued")
        site.broken, now = set(), blame.monotonic

        monkeypatch.setattr(blame, "monotonic", lambda: now() + UNFIT_S)
        cluster.wait_finished(DEADLINE_S)

    assert site.placed == ["bad", "bad", "full", "bad"]


def test_a_machine_that_cannot_start_on_its_host_moves_to_another_at_once(tmp_path):
    site = Hosts(tmp_path, ["arm", "x86"], {"arm"}, never_starts=True)

    with running(site, workers(1, "true", lifecycle=JOB)) as cluster:
        cluster.wait_finished(DEADLINE_S)

    assert site.placed == ["arm", "x86"]


def test_a_machine_that_can_start_on_no_host_is_reported_and_replaced_later(tmp_path, monkeypatch):
    site = Hosts(tmp_path, list("abcde"), {*"abcde"}, never_starts=True)
    with running(site, workers(1, "true", lifecycle=JOB)) as cluster:
        until(lambda: cluster.status().nodes[0].wait_kind == "never_starts", "it is reported")
        assert site.placed == ["a", "b", "c"]
        site.broken, now = set(), blame.monotonic

        monkeypatch.setattr(blame, "monotonic", lambda: now() + blame.HOLD_S)

        cluster.wait_finished(DEADLINE_S)
