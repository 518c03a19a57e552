"""A takeover says what it does with each machine, and why it does not keep one."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import BootSpec, ClusterShape, DrainIncomplete, Group
from cluster_reconciler.actors.runtime.shape_edits import DEFAULT_RUN
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.process.provider import ProcessProvider
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.runtime.cluster_kit import identity, start, started
from tests.kits.runtime.keeping import Keeping
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]
HOUR = timedelta(hours=1)


def provider_with(**members):
    return type("Partial", (MemoryProvider,), members)()


def expect(_self, _identity, _spec, _lease_id):
    pass


def of_the_default_run(count):
    wanted = shape(replace(group(count=count), run_id=DEFAULT_RUN))
    return replace(wanted, run_id=DEFAULT_RUN)


@pytest.fixture
def store(tmp_path):
    return tmp_path / "run.json"


@pytest.mark.parametrize("is_plug_in", [False, True])
@pytest.mark.parametrize(
    ("members", "missing"),
    [
        ({"unattended": HOUR}, "`expect`"),
        ({"unattended": HOUR, "expect": None}, "`expect`"),
        ({"expect": expect}, "`unattended`"),
        ({"finishes_jobs": True}, "`unattended` and `expect`"),
    ],
)
def test_the_first_start_names_what_a_provider_lacks_for_a_takeover(
    store, members, missing, is_plug_in
):
    provider = provider_with(**members)
    if is_plug_in:
        provider = wrap_plug_in(provider, "memory", [])

    with started(provider, store=store) as cluster:
        [warning] = cluster.status().warnings

    assert warning.startswith(f"provider memory lacks {missing}, so the next start destroys")
    assert warning in [event.text for event in cluster.events(past=True)]


@pytest.mark.parametrize(
    "make", [MemoryProvider, Keeping, lambda: provider_with(unattended=timedelta(0))]
)
def test_a_provider_with_full_or_no_support_for_takeovers_gets_no_warning(store, make):
    with started(make(), store=store) as cluster:
        assert cluster.status().warnings == ()


@pytest.mark.parametrize("unattended", [0, 60])
def test_the_process_provider_gets_no_warning(store, unattended):
    provider = ProcessProvider(kind="memory", unattended=unattended)
    with started(provider, count=0, store=store) as cluster:
        assert cluster.status().warnings == ()


def test_a_start_without_a_store_does_not_warn_of_takeovers():
    with started(provider_with(unattended=HOUR)) as cluster:
        assert cluster.status().warnings == ()


def test_found_blames_the_provider_that_cannot_take_healthy_machines_over(store):
    provider = provider_with(unattended=HOUR)
    started(provider, 2, store=store).close(drain=False)

    with started(provider, 2, store=store) as cluster:
        assert cluster.found.replaced == ("g-0", "g-1")
        assert cluster.found.reasons == {"g-0": "no_takeover", "g-1": "no_takeover"}
        assert hash(cluster.found) == hash(cluster.found)
        assert str(cluster.found).endswith("2 to replace; a provider does not support takeovers")


def test_found_has_a_reason_for_each_machine_that_is_replaced_or_removed(store):
    # given a healthy node with a second machine, and nodes that are edited, dropped and dead
    provider = Keeping()
    before = shape(group("a"), group("edited"), group("dropped"), group("dead"))
    started(provider, shape=before, store=store).close(drain=False)
    provider.create_lease(identity("a-0", 9), before.expand()["a-0"])
    provider.marked = lambda lease: (
        replace(lease, state=LeaseState.DEAD) if lease.identity.node == "dead-0" else lease
    )
    edited = replace(group("edited"), boot=BootSpec(start_swactor_command="new"))

    with started(provider, shape=shape(group("a"), edited, group("dead")), store=store) as cluster:
        assert cluster.found.kept == ("a-0",)
        assert cluster.found.reasons == {
            "a-0~1": "duplicate",
            "edited-0": "outdated",
            "dropped-0": "unwanted",
            "dead-0": "dead",
        }


def test_found_counts_a_machine_as_kept_if_an_edited_command_restarts_on_it(store):
    provider = Keeping()
    old, new = (
        ClusterShape(groups=[Group("g", provider="memory", command=c, restart_on="same-machine")])
        for c in ("old", "new")
    )
    started(provider, shape=old, store=store).close(drain=False)
    machines = set(provider.world.live)

    with started(provider, shape=new, store=store) as cluster:
        assert provider.world.live == machines
        assert (cluster.found.kept, cluster.found.reasons) == (("g-0",), {})


def test_found_calls_the_machine_of_an_interrupted_drain_unusable(store):
    provider = Keeping()
    cluster = started(provider, store=store)
    provider.script.destroy().unfinished(times=None)
    with pytest.raises(DrainIncomplete):
        cluster.drain(0)
    cluster.close(drain=False)

    with started(provider, store=store) as cluster:
        assert cluster.found.reasons == {"g-0": "unusable"}


@pytest.mark.parametrize(
    ("make", "machines", "said", "survivors"),
    [
        (Keeping, [("g-9", 1)], ["destroying g-9"], []),
        (Keeping, [("g-0", 1), ("g-9", 2)], ["taking over g-0", "destroying g-9"], [1]),
        (Keeping, [("g-0", 1), ("g-0", 2)], ["taking over g-0", "destroying g-0~1"], [2]),
        (MemoryProvider, [("g-0", 1)], ["replacing g-0"], []),
    ],
)
def test_a_takeover_says_what_it_does_with_each_machine_that_its_store_does_not_list(
    store, monkeypatch, make, machines, said, survivors
):
    # given machines of the default run, which another program may have created
    provider, logged = make(), []
    specs = of_the_default_run(10).expand()
    earlier = {AttemptIdentity(DEFAULT_RUN, node, attempt) for node, attempt in machines}
    for one in earlier:
        provider.create_lease(one, specs[one.node])
    monkeypatch.setattr(logger, "warning", lambda text, *parts: logged.append(text.format(*parts)))

    with start(provider, shape=of_the_default_run(1), store=store) as cluster:
        cluster.wait_converged(DEADLINE_S)

        assert [line.partition(", which")[0] for line in logged if "not list" in line] == said
        assert [one.attempt for one in earlier & provider.world.live] == survivors
