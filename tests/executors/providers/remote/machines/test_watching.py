"""How `MachinesProvider` follows its machines: listings, addresses, logins and losses."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, EventKind, JobsFailed, MachinesProvider, ProviderError
from cluster_reconciler.actors.runtime.monitors.leases import MissingMachineDetector
from cluster_reconciler.actors.testing.words import at
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.node.machine import pids_by_marked_folder
from cluster_reconciler.executors.node.trees.stream import Receiver
from cluster_reconciler.executors.providers.remote.agent import download, node
from cluster_reconciler.executors.providers.remote.machines import addresses, listing, logins
from cluster_reconciler.executors.providers.remote.machines import cloud as cloud_source
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.messages import EndpointLookup, LeaseAbsent, Lifecycle
from tests.kits.clocks import SteppedClock
from tests.kits.clouds.machines_kit import (
    HERE,
    RETRY,
    Cloud,
    Seller,
    Told,
    attempt,
    failures,
    providing,
    running,
    spec,
)
from tests.kits.ssh.ssh_kit import failure, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until

LOST_AFTER_S = 200


@pytest.fixture(autouse=True)
def quick_reconnects(own_state, monkeypatch):
    monkeypatch.setattr(node, "RECONNECT_S", 0.2)


@pytest.fixture(autouse=True)
def no_keeper_left(tmp_path, monkeypatch):
    """Kill the processes of the test's machines, which a fake cloud's `destroy` leaves running."""

    def are_gone():
        pids = pids_by_marked_folder([mark], "TEST_MACHINES").get(mark, ())
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not pids

    mark = str(tmp_path)
    monkeypatch.setenv("TEST_MACHINES", mark)
    yield
    until(are_gone, "the keepers have ended")


@pytest.fixture
def hasty(monkeypatch):
    for module, name in (listing, "CACHE_S"), (listing, "GAP_S"), (addresses, "GAP_S"):
        monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(cloud_source, "POLL_S", 0.05)


class Cuttable(Cloud):
    """Each machine has a link of its own, which is cut when its file is removed."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    def create(self, name, tags, shape):
        (self.folder / (key := super().create(name, tags, shape))).touch()
        return key

    def reach(self, machine):
        line = (
            'test -e "$0" || exit; '
            '(while test -e "$0" && kill -0 $$; do sleep 0.1; done; kill $$) >/dev/null 2>&1 & '
            'exec "$@"'
        )
        address = CommandAddress(("sh", "-c", line, str(self.folder / machine)))
        return super().reach(machine) and address

    def cut(self, machine):
        (self.folder / machine).unlink(missing_ok=True)


def await_listings(cloud, count):
    enough = cloud.calls["list"] + count
    until(lambda: cloud.calls["list"] >= enough, f"{count} more listings")


def booting(provider, count):
    return {attempt(n): provider.create_lease(attempt(n), spec()).lease for n in range(count)}


def look_up_endpoints(provider, leases):
    return [provider.lookup_endpoint(*one) for one in leases.items()]


# -- one listing ----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [Cloud, Seller])
def test_repeated_lookups_of_booting_machines_make_a_bounded_number_of_api_calls(
    paused_clock, kind
):
    cloud = kind()
    cloud.boots = True
    with providing(cloud) as provider:
        leases = booting(provider, 20)

        for _ in range(15):
            assert look_up_endpoints(provider, leases) == [EndpointLookup()] * 20

    assert cloud.calls["list"] == 1
    assert cloud.calls["address"] <= (23 if kind is Cloud else 0)


@pytest.mark.process
def test_the_addresses_of_20_machines_that_finish_booting_together_are_all_fetched_in_one_poll(
    paused_clock,
):
    cloud = Cloud()
    cloud.boots = True
    with providing(cloud) as provider:
        leases = booting(provider, 20)
        look_up_endpoints(provider, leases)
        cloud.boots = False

        look_up_endpoints(provider, leases)

        assert cloud.calls["address"] == 40


def test_looking_up_a_machine_waits_for_a_fresh_machine_list_instead_of_one_requested_earlier(
    paused_clock,
):
    cloud, entered, goes_on = Cloud(), threading.Event(), threading.Event()
    with providing(cloud) as other, providing(cloud) as provider:

        def slow(tags):
            del cloud.list
            found = cloud.list(tags)
            entered.set()
            goes_on.wait(DEADLINE_S)
            return found

        cloud.list = slow
        threading.Thread(target=provider.list_leases, args=[1]).start()
        entered.wait(DEADLINE_S)
        booting(other, 1)
        with ThreadPoolExecutor() as threads:
            finding = threads.submit(provider.find_lease, attempt(0))
            until(
                lambda: provider._leases.listing.request_state(1).next,
                "it waits for another listing",
            )
            goes_on.set()

        assert finding.result().lease.lease_id == "m0"


@pytest.mark.parametrize("kind", [Cloud, Seller])
def test_a_hanging_call_to_list_machines_blocks_neither_an_address_lookup_nor_destroying_a_machine(
    kind, monkeypatch
):
    monkeypatch.setattr(listing, "BRIEF_WAIT_S", 0.05)
    cloud, ends = kind(), threading.Event()
    cloud.boots, cloud.settle_time = True, 60
    cloud.list = lambda tags: ends.wait(DEADLINE_S) and []
    with providing(cloud) as provider:
        leases = booting(provider, 1)
        assert look_up_endpoints(provider, leases) == [EndpointLookup()]

        provider.destroy_lease(attempt(0), leases[attempt(0)].handle)

        assert cloud.machines == {}
    ends.set()


@pytest.mark.slow
def test_a_queued_machine_does_not_time_out_waiting_for_its_address(monkeypatch, hasty):
    cloud = Seller()
    cloud.boots = True
    cloud.rent = lambda order: cloud.create(
        order.name, order.tags, None, waiting="the host pulls the image", is_queued=True
    )
    clock = SteppedClock()
    clock.drive_clusters(monkeypatch)

    with running(cloud, workers(1)) as cluster:
        until(lambda: "pulls the image" in str(cluster.status().nodes), "it is queued")
        clock.outlast(cluster, RETRY.endpoint_timeout)
        assert "its machine: the host pulls the image" in str(cluster.status().nodes[0].waits_for)

    assert len(cloud.made) == 1


# -- addresses and logins -------------------------------------------------------------------------


@pytest.mark.process
@pytest.mark.parametrize("answer", [ProviderError("try later"), None])
def test_an_address_lookup_failure_after_login_does_not_replace_the_machine(answer):
    cloud, answers = Cloud(), [HERE]

    def address(machine):
        if answers or answer is None:
            return answers.pop() if answers else None
        raise answer

    cloud.address = address
    with running(cloud, workers(1)) as cluster:
        cluster.wait_converged(DEADLINE_S)
        assert (failures(cluster), len(cloud.made)) == ([], 1)


@pytest.mark.process
@pytest.mark.parametrize("said", ["Permission denied (publickey)", "sh: python3: not found"])
def test_a_node_fails_with_the_ssh_error_message_if_its_machine_refuses_logins_for_too_long(
    clock, said
):
    cloud = Cloud()
    cloud.reach = lambda machine: CommandAddress(("sh", "-c", f"echo '{said}' >&2"))

    with running(cloud, workers(1)) as cluster:
        until(lambda: said in str(cluster.status().nodes), "the refusal shows")
        clock.advance(logins.REFUSED_S)
        cause = failure(cluster)

    assert "machine m0 has been unusable" in cause
    assert said in cause


@pytest.mark.process
def test_a_login_refused_only_during_boot_does_not_replace_the_machine(tmp_path):
    cloud, key = Cloud(), tmp_path / "key"
    line = 'test -e "$0" && exec "$@"; echo Permission denied >&2'
    cloud.reach = lambda machine: CommandAddress(("sh", "-c", line, str(key)))

    with running(cloud, workers(1)) as cluster:
        until(lambda: "Permission denied" in str(cluster.status().nodes), "it shows")
        key.touch()
        cluster.wait_converged(DEADLINE_S)
        assert (failures(cluster), len(cloud.made)) == ([], 1)


# -- losses ---------------------------------------------------------------------------------------


@pytest.mark.process
@pytest.mark.parametrize("is_listed", [True, False])
def test_the_provider_is_asked_why_a_machine_was_lost_as_soon_as_its_connection_drops(
    tmp_path, is_listed
):
    cloud = Cuttable(tmp_path)
    with running(cloud, workers(2), lease_check=600) as cluster:
        cluster.wait_converged(DEADLINE_S)

        cloud.change("m0", alive=False, cause="it was outbid")
        if not is_listed:
            del cloud.machines["m0"]
        cloud.cut("m0")

        cause = "has stopped: it was outbid" if is_listed else "is gone"
        assert f"its machine m0 {cause}" in failure(cluster)
        cluster.wait_converged(DEADLINE_S)
        assert [*cloud.machines] == ["m1", "m2"]


@pytest.mark.process
def test_an_offline_machine_is_kept_if_reachable_again_within_the_lost_after_timeout(
    clock, tmp_path, hasty
):
    cloud = Cuttable(tmp_path)
    provider = MachinesProvider(cloud, lost_after=LOST_AFTER_S)
    with Cluster.start(workers(1), providers=[provider], retry=RETRY, lease_check=600) as cluster:
        cluster.wait_converged(DEADLINE_S)
        listings = cloud.calls["list"]

        cloud.change("m0", alive=False, is_offline=True, cause="its host is offline")
        cloud.cut("m0")
        until(lambda: cloud.calls["list"] > listings + 1, "it has looked")
        (tmp_path / "m0").touch()
        first(cluster, EventKind.PROGRESS, "answers again")
        assert (restarts(cluster), len(cloud.made)) == (0, 1)

        cloud.cut("m0")
        await_listings(cloud, 3)
        clock.advance(LOST_AFTER_S)

        assert "its host is offline" in failure(cluster)


@contextmanager
def offline_job(tmp_path, price, *, total=None, gang=0, kept=3600):
    """A job that has begun, and ends when the file `go` exists.  Its first machine goes offline."""
    cloud = Cuttable(tmp_path)
    job = Lifecycle(
        restart="never", outputs=("a",), outputs_to=str(tmp_path / "out"), together=bool(gang),
        fetch_timeout=timedelta(seconds=kept),
    )  # fmt: skip
    line = f"echo ran >>a; until test -e {tmp_path}/go; do sleep 0.05; done; : >{tmp_path}/done"
    shape = workers(gang or 1, f"sh -c '{line}'", lifecycle=job)
    provider = MachinesProvider(cloud, lost_after=LOST_AFTER_S, unattended=NEVER)
    with Cluster.start(shape, providers=[provider], retry=RETRY, lease_check=600) as cluster:
        cluster.wait_converged(DEADLINE_S)
        provider._leases.timers.spending = SimpleNamespace(seconds_left=lambda: total)
        for machine in cloud.machines:
            cloud.change(machine, price=1.0)
        cloud.change("m0", alive=False, is_offline=True, price_now=price, cause="it is offline")
        cloud.cut("m0")
        until(lambda: any(node.unreachable for node in cluster.status().nodes), "it is cut off")
        await_listings(cloud, 2)
        yield cloud, cluster


@pytest.mark.process
@pytest.mark.parametrize(("price", "total"), [(0.0, None), (1.0, 3600.0)], ids=["free", "budget"])
def test_a_job_that_ends_while_its_machine_is_offline_succeeds_when_the_machine_returns(
    clock, tmp_path, hasty, price, total
):
    with offline_job(tmp_path, price, total=total) as (cloud, cluster):
        first(cluster, EventKind.WARNING, "It is kept for at most 1h")
        clock.advance(LOST_AFTER_S + 1)
        (tmp_path / "go").touch()
        until((tmp_path / "done").exists, "the job ends")
        await_listings(cloud, 2)
        assert "m0" in cloud.machines
        status = cluster.status()
        assert status.nodes[0].waits_for == "a response from its machine, although it is offline"
        assert status.nodes[0].until - status.at > timedelta(minutes=50)
        assert any("`down --abandon-outputs`" in text for text in status.warnings)

        cloud.change("m0", alive=True, is_offline=False, price_now=None)
        (tmp_path / "m0").touch()

        until(lambda: cluster.status().nodes[0].result, "it has its result")
        assert (cluster.status().nodes[0].result, len(cloud.made)) == ("succeeded", 1)
        assert (tmp_path / "out/w-0/a").read_text() == "ran\n"
        assert not [text for text in cluster.status().warnings if "offline" in text]


@pytest.mark.process
@pytest.mark.parametrize(
    "terms", [{"price": 1.0}, {"price": 0.0, "gang": 2}, {"price": 0.0, "kept": 1000}], ids=str
)
def test_an_offline_machine_is_destroyed_once_the_time_allowed_for_it_to_return_has_passed(
    clock, tmp_path, hasty, terms
):
    with offline_job(tmp_path, **terms) as (cloud, _):
        clock.advance(terms.get("kept", LOST_AFTER_S) - DEADLINE_S)
        await_listings(cloud, 2)
        assert "m0" in cloud.machines

        clock.advance(DEADLINE_S)

        until(lambda: "m0" not in cloud.machines, "it is destroyed")


@pytest.mark.process
def test_a_powered_off_machine_is_kept_until_the_deadline_for_downloading_its_outputs(
    monkeypatch, tmp_path, hasty
):
    cloud, clock = Cuttable(tmp_path), SteppedClock()
    clock.drive_clusters(monkeypatch)
    job = Lifecycle(
        restart="never", outputs=("a",), outputs_to=str(tmp_path / "out"),
        fetch_timeout=NEVER,
    )  # fmt: skip
    with running(cloud, workers(1, lifecycle=job)) as cluster:
        cluster.wait_converged(DEADLINE_S)

        cloud.change("m0", alive=False, can_resume=True)
        cloud.cut("m0")
        stopped_at = clock.monotonic()

        assert "kept for at most 1h" in first(cluster, EventKind.WARNING, "start it yourself")
        clock.advance_until(lambda: not cloud.machines, step=NEVER_S / 50)
        assert clock.monotonic() - stopped_at >= NEVER_S


@pytest.mark.process
def test_machines_that_all_vanish_at_once_are_replaced_without_waiting_for_the_next_periodic_check(
    tmp_path,
):
    cloud = Cuttable(tmp_path)
    with running(cloud, workers(3), lease_check=600) as cluster:
        cluster.wait_converged(DEADLINE_S)

        for machine in [*cloud.machines]:
            del cloud.machines[machine]
            cloud.cut(machine)

        until(lambda: len(cloud.made) == 6, "all are replaced")
        assert cluster.wait_converged(DEADLINE_S).warnings == ()


@pytest.mark.process
def test_the_providers_empty_machine_list_is_distrusted_while_any_machine_is_still_reachable(
    tmp_path, hasty
):
    cloud = Cuttable(tmp_path)
    with running(cloud, workers(2), lease_check=600) as cluster:
        cluster.wait_converged(DEADLINE_S)
        listings = cloud.calls["list"]

        cloud.is_blind = True
        cloud.cut("m0")
        until(lambda: cloud.calls["list"] > listings + 5, "it has looked")
        (tmp_path / "m0").touch()
        cloud.is_blind = False

        first(cluster, EventKind.PROGRESS, "answers again")
        assert (restarts(cluster), len(cloud.made)) == (0, 2)


@contextmanager
def unlisted_job(tmp_path, cloud):
    """A job that ends when the file `go` exists.  Its machine is silent, and nothing is listed."""
    job = Lifecycle(restart="never", outputs=("a",), outputs_to=str(tmp_path / "out"))
    line = f"echo ran >>a; until test -e {tmp_path}/go; do sleep 0.05; done"
    shape = workers(1, f"sh -c '{line}'", lifecycle=job)
    provider = MachinesProvider(cloud, lost_after=LOST_AFTER_S, finishes_jobs=True)
    with Cluster.start(shape, providers=[provider], retry=RETRY, lease_check=0.05) as cluster:
        cluster.wait_converged(DEADLINE_S)
        cloud.is_blind = True
        cloud.cut("m0")
        await_listings(cloud, 20)
        yield cluster


@pytest.mark.process
def test_an_empty_listing_does_not_end_the_silent_machine_of_a_job(tmp_path, hasty):
    cloud = Cuttable(tmp_path)
    with unlisted_job(tmp_path, cloud) as cluster:
        assert cloud.calls["destroy"] == 0
        until(lambda: "does not list it" in str(cluster.status().nodes[0].waits_for), "it shows")

        cloud.is_blind = False
        (tmp_path / "m0").touch()
        (tmp_path / "go").touch()

        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 1
    assert ((tmp_path / "out/w-0/a").read_text(), len(cloud.made)) == ("ran\n", 1)


@pytest.mark.process
def test_an_unlisted_machine_that_cannot_keep_its_disk_is_given_up_after_fetch_timeout(
    clock, tmp_path, hasty
):
    cloud = Cuttable(tmp_path)
    with unlisted_job(tmp_path, cloud) as cluster:
        clock.advance(Lifecycle().fetch_timeout.total_seconds() / 2)
        await_listings(cloud, 20)
        assert cloud.calls["destroy"] == 0

        clock.advance(Lifecycle().fetch_timeout.total_seconds() / 2)

        with pytest.raises(JobsFailed, match="m0 is gone"):
            cluster.wait_finished(DEADLINE_S)


@pytest.mark.process
@pytest.mark.parametrize("is_alive", [True, False], ids=["running", "stopped"])
def test_a_machine_that_a_failed_first_listing_hides_is_removed_before_its_node_gets_another(
    tmp_path, hasty, is_alive
):
    # given a state file from before the rental of a second machine
    cloud, store = Cloud(), tmp_path / "store.json"
    provider = MachinesProvider(cloud, unattended=NEVER)
    earlier = Cluster.start(workers(1), providers=[provider], retry=RETRY, store=store)
    try:
        earlier.wait_converged(DEADLINE_S)
        until(lambda: '"m0"' in store.read_text(), "the first machine is stored")
        behind = store.read_bytes()
        earlier.update_desired(workers(2))
        earlier.wait_converged(DEADLINE_S)
    finally:
        earlier.close(drain=False)
    store.write_bytes(behind)
    cloud.change("m1", alive=is_alive)

    # when the next reconciler gets no listing, then it rents nothing
    cloud.list = Mock(side_effect=ProviderError("it is down"))
    cloud.create = lambda *given: (beside.extend(cloud.machines), Cloud.create(cloud, *given))[1]
    beside = []
    with running(cloud, workers(2), store=store, lease_check=0.1) as cluster:
        until(lambda: "a listing from provider" in str(cluster.status().nodes), "the node waits")

        # and it removes the machine as soon as a listing shows it
        del cloud.list
        until(lambda: beside, "the node gets another machine")
        cluster.wait_converged(DEADLINE_S)
        assert (beside, [*cloud.machines]) == (["m0"], ["m0", "m2"])


@pytest.mark.process
def test_machines_that_a_cloud_takes_back_together_are_replaced_together(tmp_path, hasty):
    cloud = Cuttable(tmp_path)
    with running(cloud, workers(4), lease_check=0.1) as cluster:
        cluster.wait_converged(DEADLINE_S)

        cloud.boots, taken, cloud.machines = True, cloud.machines, {}
        for machine in taken:
            cloud.cut(machine)

        until(lambda: len(cloud.machines) == 4, "all replacements boot at the same time")


def test_an_empty_cloud_listing_does_not_mark_all_booting_machines_as_gone(
    paused_clock, monkeypatch
):
    monkeypatch.setattr(listing, "CACHE_S", 0)
    monkeypatch.setattr(listing, "GAP_S", 0)
    cloud, told = Seller(), Told()
    cloud.boots = True
    with providing(cloud, told) as provider:
        leases = booting(provider, 4)
        cloud.is_blind = True
        assert (
            look_up_endpoints(provider, leases)
            == [LeaseAbsent()] + [LeaseAbsent(conclusive=False)] * 3
        )
        assert "lists none of this run's machines" in told.warnings["doubt of ssh"]

        # Its replacement is not listed either, and is kept like the others.
        provider.destroy_lease(attempt(0), leases.pop(attempt(0)).handle)
        leases[attempt(9)] = provider.create_lease(attempt(9), spec()).lease
        assert look_up_endpoints(provider, leases) == [LeaseAbsent(conclusive=False)] * 4

        # Now it is listed, and the others are really gone.
        cloud.machines, cloud.is_blind = {"m4": cloud.machines["m4"]}, False
        assert look_up_endpoints(provider, leases) == [LeaseAbsent()] * 3 + [EndpointLookup()]
        assert told.warnings["doubt of ssh"] is None


@pytest.mark.process
def test_a_new_reconciler_waits_only_once_for_missing_machines_to_reappear_and_then_replaces_them_all(
    clock, monkeypatch, tmp_path
):
    cloud, store = Cuttable(tmp_path), tmp_path / "store.json"
    cloud.settle_time = 200
    clock.drive_clusters(monkeypatch)
    provider = MachinesProvider(cloud, unattended=60)
    earlier = Cluster.start(workers(3), providers=[provider], retry=RETRY, store=store)
    earlier.wait_converged(DEADLINE_S)
    earlier.close(drain=False)
    for machine in [*cloud.machines]:
        del cloud.machines[machine]
        cloud.cut(machine)

    with running(cloud, workers(3), store=store) as cluster:
        until(lambda: all(node.waits_for for node in cluster.status().nodes), "all are missed")
        await_listings(cloud, 2)
        assert len(cloud.made) == 3

        clock.advance(cloud.settle_time)

        until(lambda: len(cloud.made) == 6, "all are replaced")
        cluster.wait_converged(DEADLINE_S)


def test_a_suddenly_empty_machine_list_causes_nodes_to_be_replaced_only_one_at_a_time():
    missing, nodes = MissingMachineDetector(timedelta(0)), [attempt(n) for n in range(20)]

    def told(second, known, listed=()):
        return missing.find_missing(at(second), known, listed, lambda _identity: False).missing

    assert [told(0, nodes), told(30, nodes)] == [(), (nodes[0],)]
    known = [*nodes[1:], attempt(20)]
    assert {told(second, known) for second in range(35, 325, 5)} == {()}
    assert "doubles every 5 minutes" in missing.guard.warning("cloud")
    assert told(330, known) == (nodes[1],)  # It may never get a replacement.
    assert set(told(335, known[1:], listed=[attempt(20)])) == set(nodes[2:])
    assert missing.guard.warning("cloud") is None


# -- restarts -------------------------------------------------------------------------------------


@pytest.mark.process
def test_a_service_keeps_its_rented_machine_when_it_is_restarted_or_its_environment_changes(
    tmp_path,
):
    cloud, log = Cloud(), tmp_path / "log"
    log.touch()
    command = f"echo $WORD >> {log}; test $(wc -l < {log}) -ge 3 || exit 1; exec sleep 1000"

    def shape(word):
        return workers(1, command, env={"WORD": word}, lifecycle=Lifecycle())

    def await_log(words):
        until(lambda: log.read_text().split() == [*words], f"{words} have run")
        cluster.wait_converged(DEADLINE_S)

    with running(cloud, shape("a")) as cluster:
        await_log("aaa")
        cluster.restart("w-0")
        await_log("aaaa")
        cluster.update_desired(shape("b"))
        await_log("aaaab")
        assert (len(cloud.made), cluster.status().warnings) == (1, ())


@pytest.mark.process
def test_a_warning_suggests_restarting_on_the_same_machine_when_a_crash_causes_a_machine_replacement():
    with running(Cloud(), workers(1, "exit 1")) as cluster:
        assert 'restart_on = "same-machine"' in first(cluster, EventKind.WARNING)


# -- outputs --------------------------------------------------------------------------------------


@pytest.mark.process
@pytest.mark.parametrize(("missing", "summary"), [("modle", ""), ("*.pt", "log"), ("empty", "log")])
def test_a_jobs_other_small_files_are_fetched_when_a_declared_output_is_missing(
    tmp_path, monkeypatch, missing, summary
):
    monkeypatch.setattr(download, "RESCUE_BYTES_MAX", 100)
    out = tmp_path / "outputs"
    job = Lifecycle(
        restart="never",
        outputs=("log", missing),
        summary=summary,
        outputs_to=str(out),
        require_outputs=False,
    )
    command = "echo weights > 'model[1]'; echo done > log; truncate -s 101 data; mkdir empty"

    with running(Cloud(), workers(1, command, lifecycle=job)) as cluster:
        cluster.wait_finished(DEADLINE_S)

    files = {str(one.relative_to(out)): one.read_text() for one in out.rglob("*") if one.is_file()}
    assert files == {"w-0/log": "done\n", "rescued/w-0/model[1]": "weights\n"}


@pytest.mark.process
def test_job_outputs_are_excluded_from_the_code_uploaded_for_a_service(tmp_path):
    app, seen = tmp_path / "app", tmp_path / "seen"
    (app / "outputs").mkdir(parents=True)
    (app / "main.py").touch()
    shape = workers(1, f"ls > {seen}; exec sleep 1000")
    [group] = shape.groups
    service = replace(group, shape=replace(group.shape, options={"copy": str(app)}))
    fetching = Lifecycle("never", outputs=("m",), outputs_to=f"{app}/outputs")
    job = replace(workers(0, lifecycle=fetching).groups[0], group_id="job")

    with running(Cloud(), replace(shape, groups=(service, job))):
        until(lambda: seen.exists() and seen.read_text(), "the service runs")

    assert seen.read_text().split() == ["main.py"]


@pytest.mark.process
def test_tasks_sharing_a_machine_each_fetch_the_outputs_named_by_their_matrix_value(tmp_path):
    out = tmp_path / "out"
    job = Lifecycle("never", outputs=("$x.p*",), outputs_to=str(out), reuse=True)
    shape = workers(2, "touch a.pt b.pt", lifecycle=job)
    grid = replace(shape.groups[0], parallel=1, matrix=({"x": "a"}, {"x": "b"}))

    with running(Cloud(), replace(shape, groups=(grid,))) as cluster:
        cluster.wait_finished(DEADLINE_S)

    assert sorted(out.rglob("*.pt")) == [out / "w-0/a.pt", out / "w-1/b.pt"]


@pytest.mark.process
@pytest.mark.parametrize(("seconds", "found"), [(60, ["weights\n"]), (-1, [])])
def test_a_job_without_declared_outputs_still_has_its_files_fetched_unless_that_takes_too_long(
    monkeypatch, seconds, found
):
    monkeypatch.setattr(download, "RESCUE_TIMEOUT_S", seconds)
    command = "test $CLUSTER_RECONCILER_INDEX = 1 || echo weights > model"

    with running(Cloud(), workers(2, command, lifecycle=Lifecycle(restart="never"))) as cluster:
        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 2

    rescued = [*(default_state_dir() / "unfetched").iterdir()]
    assert [(one / "model").read_text() for one in rescued] == found
    assert cluster.internals.kept_outputs() == [*map(str, rescued)]


@pytest.mark.process
@pytest.mark.parametrize("reuse", [False, True])
def test_a_job_that_declares_only_a_metrics_file_still_has_its_other_files_saved(tmp_path, reuse):
    out = tmp_path / "out"
    job = Lifecycle("never", outputs=("m",), summary="m", outputs_to=str(out), reuse=reuse)
    shape = workers(2, "touch m model", lifecycle=job)
    shape = replace(shape, groups=(replace(shape.groups[0], parallel=1),))

    with running(Cloud(), shape) as cluster:
        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 2

    assert [one.name for one in default_state_dir().glob("unfetched/*/*")] == ["model"] * 2
    assert [one.name for one in out.glob("w-*/*")] == ["m"] * 2


@pytest.mark.process
def test_a_job_that_must_write_to_a_folder_has_its_other_files_saved(tmp_path):
    job = Lifecycle("never", outputs=("out",), outputs_to=str(tmp_path), require_outputs="written")

    with running(Cloud(), workers(1, "mkdir out; touch out/log model", lifecycle=job)) as cluster:
        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 1

    assert [one.name for one in default_state_dir().glob("unfetched/*/*")] == ["model"]


@pytest.mark.process
@pytest.mark.parametrize("abandons", [False, True])
def test_shutdown_aborts_a_stalled_fetch_of_a_jobs_leftover_files_and_keeps_those_that_arrived(
    monkeypatch, abandons
):
    is_stalled, write = threading.Event(), Receiver._write

    def stall_at_the_large_file(receiver, descriptor, offset, data):
        if len(data) > 100:
            is_stalled.set()
            until(threading.current_thread().transfer.cancelled.is_set, "the rescue's end")
            raise ProviderError("the transfer was cancelled")
        write(receiver, descriptor, offset, data)

    monkeypatch.setattr(Receiver, "_write", stall_at_the_large_file)
    job = workers(1, "seq 99999 > large; echo 1 > small", lifecycle=Lifecycle(restart="never"))
    with running(cloud := Cloud(), job) as cluster:
        until(is_stalled.is_set, "a rescue")

        cluster.internals.draining.begin(None if abandons else 1)
        if abandons:
            cluster.abandon_outputs()
        until(lambda: not cloud.machines, "the machine's end")

    (rescued,) = (default_state_dir() / "unfetched").iterdir()
    assert [one.name for one in rescued.iterdir()] == ["small"]
