"""How the job of a gang is submitted and listed.  No cluster runs."""

import json
from types import SimpleNamespace

import pytest

from cluster_reconciler import CommandAddress
from cluster_reconciler.executors.providers.common.ownership import ATTEMPT, DIGEST, NODE
from cluster_reconciler.executors.providers.remote.batch.queue_poller import BatchMachineRecord
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.slurm.allocations import GangJobs, GangTooLarge
from cluster_reconciler.executors.providers.slurm.gangs import Gangs
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.messages import AttemptIdentity

TAGS = {NODE: "my-gang-1", ATTEMPT: "20", DIGEST: "2-abc"}


def submitted(attempts, hosts="host|n1\nhost|n2\nhost|n3\n"):
    """The object that has submitted job 7, and that job as it runs."""
    made = GangJobs(
        lambda *_: hosts, lambda job: job.to_machine(CommandAddress((), job.host)), list
    )
    members = [AttemptIdentity(1, f"my-gang-{n}", one) for n, one in enumerate(attempts)]
    sent = {}
    made.submit(lambda tags, *_: sent.update(tags) or "7", TAGS, (), members, starters=())
    blank = Job(**dict.fromkeys(Job._fields, ""))
    tags = json.loads(json.dumps(sent))
    return made, blank._replace(id="7", state="RUNNING", host="n1", restarts="0", tags=tags)


def test_a_multi_node_slurm_job_is_listed_as_one_machine_per_node_with_its_own_tags_and_host():
    made, job = submitted([23, 20, 4])
    assert [
        (one.id, one.tags[NODE], one.tags[ATTEMPT], one.tags.get(DIGEST), one.address.peer_host)
        for one in made.machines(job)
    ] == [
        ("7-0", "my-gang-0", "23", None, "n1"),
        ("7-1", "my-gang-1", "20", "2-abc", "n2"),
        ("7-2", "my-gang-2", "4", None, "n3"),
    ]


def test_a_gang_member_that_exited_is_listed_as_dead_although_the_shared_slurm_job_still_runs():
    made, job = submitted([19, 20, 21])
    found = [*made.machines(job._replace(note=" 2 0;"))]
    assert [(one.alive, one.is_over) for one in found] == [(False, False), (True, False), (False, False)]  # fmt: skip


def test_gang_members_get_no_address_while_the_slurm_host_list_is_incomplete():
    made, job = submitted([19, 20, 21], hosts="host|n1\nhost|n3\n")
    assert [one.address for one in made.machines(job)] == [None] * 3


@pytest.mark.parametrize(("first_exits", "is_cancelled"), [(False, True), (True, False)])
def test_ending_a_multi_node_slurm_job_needs_scancel_only_if_some_node_will_not_exit_on_its_own(
    first_exits, is_cancelled
):
    records = LeaseRecords(BatchMachineRecord, None, None)
    orders = SimpleNamespace(starter=None)
    gangs = Gangs(SimpleNamespace(records=records, listing=None, expiry=None, orders=orders))
    for index in range(2):
        identity = AttemptIdentity(1, f"w-{index}", index)
        records[identity] = records.new(identity, machine=f"7-{index}")

    answers = []
    for record, exits in zip(records.values(), (first_exits, True), strict=True):
        record.is_ending, record.exits = True, exits
        answers.append(gangs.must_cancel_unused_job(record, "7"))

    assert answers == [False, is_cancelled]


def test_the_comment_field_of_a_slurm_job_has_room_to_list_100_nodes_but_not_1000():
    submitted(range(20, 120))
    with pytest.raises(GangTooLarge):
        submitted(range(20, 1020))
