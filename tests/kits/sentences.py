"""Runs the code that writes the sentences which `messages/uncoded.py` reads, and returns them.

No sentence is copied here.  If a writer is a method of an object that needs a machine, such as a
keeper, the method runs with a mock as `self`.
"""

import asyncio
import math
import os
import signal
import socket
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import MagicMock, patch

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.reasons import failure_event, retry_event
from cluster_reconciler.actors.results.logs.journal import Journal, OutputReader
from cluster_reconciler.actors.runs.control.server import Server
from cluster_reconciler.actors.runtime.errors import _remaining_machine_of
from cluster_reconciler.actors.swarm.members import SwarmMembers
from cluster_reconciler.actors.system.describe import describe
from cluster_reconciler.actors.testing import words
from cluster_reconciler.decider import checkpoints
from cluster_reconciler.decider.folding.failures import fail_overdue_startup
from cluster_reconciler.decider.folding.lives import (
    _charge_try_if_work_lost,
    _with_command_end,
)
from cluster_reconciler.decider.folding.observe import _already_failed, expire
from cluster_reconciler.decider.folding.results import _fold_lease_gone
from cluster_reconciler.decider.life import Ending
from cluster_reconciler.decider.lives.results import _conclude_if_finished
from cluster_reconciler.decider.losses import _rerun_after_lost_outputs
from cluster_reconciler.executors.machines import Machine, Traits
from cluster_reconciler.executors.node import directories
from cluster_reconciler.executors.node.keeper.keeper import Keeper, Over
from cluster_reconciler.executors.node.keeper.logs import LogFile, Logs
from cluster_reconciler.executors.node.keeper.presence import MachineKeepAlive
from cluster_reconciler.executors.node.keeper.streams import FileTail, LineSplitter, SecretMask
from cluster_reconciler.executors.node.reasons import exit_message, with_command_and_output
from cluster_reconciler.executors.provider import ProviderError, Stream
from cluster_reconciler.executors.providers.common.reporter import KeeperReporter
from cluster_reconciler.executors.providers.docker.supervisor.output import ContainerLogForwarder
from cluster_reconciler.executors.providers.docker.supervisor.session import ContainerSession
from cluster_reconciler.executors.providers.ec2.diagnosis import _check_offers
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue
from cluster_reconciler.executors.providers.remote.agent.link import Link
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.batch.queue_poller import queue_wait_status
from cluster_reconciler.executors.providers.remote.machines.orders import MachineRequester
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.remote.transport.ssh_target import Target
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.executors.providers.ssh.source import SshHosts
from cluster_reconciler.executors.providers.vast.machines import _diagnose
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapObserved,
    BootstrapStage,
    EndCause,
    EndpointLookup,
    LeaseCreated,
    LifeEnd,
    NodeLost,
    NodeObserved,
    OrderNodes,
)
from tests.kits.decider.lives_kit import World, gang, job, refuses

CAUSE = "the fuse blew"
"""The text that a writer gets where it quotes a provider or a command."""
ERROR = "KeyError: 'rate'"
NODE = AttemptIdentity(7, "g-0", 1)
STAMP = b"2026-01-01T00:00:00.000000000Z"
"""A timestamp in a container's log."""
T0, POLICY = words.T0, words.NO_JITTER


def error_of(call, *arguments):
    with pytest.raises(ValueError) as raised:  # The caller reads the text.
        call(*arguments)
    return str(raised.value)


# -- the decider and the status --------------------------------------------------------------------


def starting(*reports):
    """Return a cluster whose node has begun its start, and has then sent these reports."""
    cluster = words.cluster()
    words.bootstrapping(cluster)
    for report in reports:
        words.seen(cluster, report)
    return cluster


def stage(name):
    return BootstrapObserved(words.SESSION, BootstrapStage[name])


def failure_after(*reports):
    return words.node(starting(*reports)).record.failed_reason


def wait_after(*reports):
    return starting(*reports).status().nodes[0].waits_for


def _failure_at_deadline(cluster):
    node = words.node(cluster)
    return fail_overdue_startup(node, node.progress.deadline, POLICY).record.failed_reason


def no_connection():
    return _failure_at_deadline(starting(stage("BOOT_CHECKING")))


def no_address():
    cluster = words.cluster()
    [create] = cluster.drive()
    [lookup] = words.answer(cluster, create, LeaseCreated(words.lease()))
    words.answer(cluster, lookup, EndpointLookup(None))
    return _failure_at_deadline(cluster)


def machine_not_found(*reports):
    node = words.node(starting(*reports))
    return _fold_lease_gone(node, True, T0, POLICY).record.failed_reason


def failure_at_stop(outcome):
    """Return why a job's attempt fails if the request to stop its command gets this answer."""
    cluster = words.cluster(words.shape(job(outputs=("model",))))
    words.ready(cluster)
    cluster.tell(OrderNodes("restart", ("g-0",)))
    [stop] = cluster.drive()
    words.answer(cluster, stop, outcome)
    return words.node(cluster).record.failed_reason


def overdue_call(*, not_run):
    cluster = words.cluster()
    cluster.drive()
    node = words.node(cluster)
    return expire(node, node.pending.deadline, POLICY, not_run=not_run).retry.last_error


def refusal_after_failure():
    return _already_failed(words.node(starting(NodeLost(CAUSE)))).text


def described(report):
    return describe(NodeObserved("g-0", 1, report))


def late_report_line(report):
    """Return the two texts from which `trace` builds its line about a report that came too late."""
    return described(report), refusal_after_failure()


def failed(reason):
    """Return the kind and the cause of the event about a node that failed for `reason`."""
    event = failure_event(reason, None, T0, 0)
    return event.kind, event.cause


def lost(reason):
    return failed(failure_after(NodeLost(reason)))


def retried(reason):
    event = retry_event(reason, None, T0)
    return event.kind, event.cause


def swarm_timeout(*, is_disconnected):
    members = SwarmMembers(timedelta(seconds=5), timedelta(seconds=2))
    members.expect(NODE)
    members.admit(NODE, 5, "me", 1, T0)
    if is_disconnected:
        members.record_disconnect(1, T0)
    [loss] = members.check_timeouts(words.at(60))
    return loss.reason


def _world_with_unfetched_outputs():
    world = World(job(outputs=("model",), retries=1))
    world.provider.script.fetch("g-0").play(refuses(CAUSE), None)
    world.exit("g-0")
    return world


def failed_fetch():
    return _world_with_unfetched_outputs().node("g-0").retry.last_error


def machine_left_for_outputs():
    # Clear the last error, which names the outputs too and would hide a rewording.
    node = _world_with_unfetched_outputs().node("g-0")
    node = replace(node, retry=replace(node.retry, last_error=None))
    return str(_remaining_machine_of("g-0", node, {}))


def machine_left_running():
    return str(_remaining_machine_of("g-0", World(job()).node("g-0"), {}))


def end_of_setup(cause, reason):
    """Return the reason that the decider records for a `setup` which has ended like this."""
    node = World(job(setup="prepare")).node("g-0")
    return _with_command_end(
        node, node.life, LifeEnd(node.life.number, cause, reason), T0
    ).end.reason


def failure_of_run(group):
    world = World(group)
    world.exit("g-1", code=1)
    world.run(600)
    return world.status().failure


def verdict_of_unconcluded_gang():
    world = World(gang(retries=0))
    world.exit("g-1", code=1)
    members = [(node, node.life) for node in world.cluster.state.nodes.values()]
    (_, life), *_ = _conclude_if_finished(members, world.cluster.expanded, world.now)
    return life.verdict


def outputs_lost_with_machine():
    world = _world_with_unfetched_outputs()
    node = world.node("g-0")
    situation = MagicMock(desired=world.cluster.expanded, now=world.now, retry=POLICY)
    return _rerun_after_lost_outputs(situation, node, node, CAUSE).life.end.reason


def work_lost_at_wall_time():
    node = World(job()).node("g-0")
    life = replace(node.life, end=Ending(EndCause.STOPPED, T0, CAUSE, expects_progress=True))
    with patch.object(checkpoints, "why_work_is_lost", return_value=CAUSE):
        return _charge_try_if_work_lost(node, life).life.end.reason


def unknown_request():
    return Server._answer_request(MagicMock(), b'{"type": "of_a_later_release"}').error


# -- the keeper ------------------------------------------------------------------------------------


def failed_command(code, *lines):
    return with_command_and_output(exit_message(code, 60, ERROR), "train", lines)


def keepers_stop(**settings):
    """Return why a keeper without a reconciler stops a command.  `settings` change the keeper."""
    keeper = MagicMock(_command=None, _silence=None, _gang=None, _spec={"stop_time": 1})
    keeper._overdue_at = keeper._paid_until = keeper._unattended_deadline.return_value = math.inf
    keeper.attachment = MagicMock(asked_to_stop=False, alone_since=0)
    keeper.attachment.is_unreachable.return_value = False
    keeper._loop.stop_signal = None
    keeper._wall_time = MagicMock(has_notice=False, is_near=False)
    keeper.configure_mock(**settings)
    with pytest.raises(Over) as over:
        Keeper._raise_if_node_must_end(keeper)
    return over.value.reason


def keepers_end_of_setup():
    """Return the reason that a keeper records for a `setup` which has exceeded its time."""
    keeper = MagicMock(_command=None, _reason=CAUSE, _spec={"folder": ""}, _software=None)
    with patch(f"{Keeper.__module__}.record_end"):
        Keeper._end_life(keeper, 1, Over("time_limit", CAUSE))
    return keeper._end["reason"]


def wall_time_stop():
    return keepers_stop(**{"_wall_time.is_near": True})


def preemption(stage="ready"):
    return keepers_stop(**{"_wall_time.has_notice": True, "_stage": stage})


def gang_stop():
    return keepers_stop(_gang=MagicMock(has_failed=True))


def socket_removed():
    return keepers_stop(**{"attachment.is_unreachable.return_value": True})


def keeper_signalled():
    return MachineKeepAlive().stop_reason(signal.SIGTERM)


def machine_shut_down():
    presence = MachineKeepAlive()
    presence._first, first_process = socket.socketpair()
    first_process.close()
    with presence._first:
        return presence.stop_reason(signal.SIGTERM)


def keepers_note():
    with TemporaryDirectory() as folder:
        logs, lines = Logs(folder, SecretMask([]), pytest.fail), []
        logs.readers.append(lines.append)
        logs.note(CAUSE)
    return lines[0]


def note_of_unwritten_bytes():
    with TemporaryDirectory() as folder:
        path = Path(folder, "stdout.log")
        log = LogFile(str(path), lambda _warning: None)
        path.mkdir()
        log.write(b"lost\n")
        path.rmdir()
        log.write(b"")
        return path.read_text().strip()


def note_of_skipped_bytes():
    splitter, texts = LineSplitter(SecretMask([])), []
    splitter.whole.append(texts.append)
    with TemporaryDirectory() as folder:
        path = Path(folder, "app.log")
        path.write_text("line\n" * 9)
        os.close(FileTail(MagicMock(), str(path), splitter, drained_max=10)._descriptor)
    return "".join(texts).strip()


# -- the providers and the journal -----------------------------------------------------------------


def _first_line_given_to(context):
    return context.output.call_args_list[0].args[2]


def note_of_keepers_gap():
    context = MagicMock()
    reporter = KeeperReporter(context)
    reporter.handle_report({"t": "gap", "lines": 3})
    reporter.handle_report(
        {"t": "output", "stream": "stdout", "text": "", "number": 4, "position": 3}
    )
    return _first_line_given_to(context)


def note_in_containers_log(provoke):
    """Return the first line that the reader of a container's log forwards after `provoke`."""
    context, spec = MagicMock(), {"ready": None, "secrets": []}
    container = {"Id": "c", "State": {"StartedAt": STAMP.decode(), "FinishedAt": STAMP.decode()}}
    forwarder = ContainerLogForwarder(MagicMock(), container, spec, context, MagicMock())
    provoke(forwarder)
    forwarder._forward_lines()
    return _first_line_given_to(context)


def drop_lines(forwarder):
    forwarder._recent.counts["stdout"] = 3
    forwarder._recent.add(Stream.STDOUT, "the fourth line")


def lose_start_of_log(forwarder):
    forwarder._report_gap(Stream.STDOUT, STAMP)


def lose_middle_of_log(forwarder):
    forwarder._read_to[Stream.STDOUT] = STAMP, 1
    forwarder._report_gap(Stream.STDOUT, STAMP)


def fail_before_stop(forwarder):
    forwarder._handle_status_marker(Stream.STDERR, b"before-stop", b"1")


def container_killed():
    session = MagicMock(life=None, with_command_and_output=lambda cause, _stage: cause)
    session.output.lacked_memory = False
    container = {"HostConfig": {"Memory": 2**30}, "State": {}}
    return ContainerSession.why_exited(session, container, "running", 137, 60).reason


def note_of_journals_gap():
    line = {"stream": "stdout", "line_number": 4, "line": "the fourth line"}
    with TemporaryDirectory() as folder:
        journal = Journal(Path(folder))
        journal.add_output(ClusterEvent(T0, EventKind.OUTPUT, "g-0", 1, "", **line))
        journal.flush()
        return OutputReader(Path(folder)).read("g-0")[0].text


def wait_in_queue_of_plug_in():
    return queue_wait_status(MagicMock(Machine, waiting=CAUSE, wait_kind=None)).what


def wait_for_rate_limit():
    requester = MagicMock()
    requester._machines.traits.sells = False
    requester._timers.may_finish_unattended.return_value = False
    requester.refusals.remaining_backoff.return_value = None
    requester._throttle.request_turn.return_value = 1, 2
    return MachineRequester._reserve_offer_and_turn(requester, NODE, MagicMock(), math.inf)[1].what


def stopped_remote_machine():
    node = MagicMock(**{"link.up.is_set.return_value": False})
    asyncio.run(RemoteNode.mark_machine_stopped(node))
    return node.session.fail.call_args.args[0]


def stopped_cloud_machine():
    records = MagicMock(**{"machines.traits": Traits()})
    records.name_of = lambda machine: LeaseRecords.name_of(records, machine)
    return LeaseRecords.why_stopped(records, MagicMock(id="i-1", gone_offer=None, cause=CAUSE))


def stopped_ssh_machine():
    hosts = MagicMock(**{"_runner.endpoint.return_value": None})
    hosts._is_node_alive.return_value = False
    with pytest.raises(ProviderError) as raised:
        SshHosts.lookup_endpoint(hosts, NODE, MagicMock())
    return str(raised.value)


def assigned_gpus():
    queue = MagicMock()
    queue._grants.find.return_value.uuids = ["GPU-0", "GPU-1"]
    devices = [{"uuid": f"GPU-{index}", "index": index, "name": "A100"} for index in (0, 1)]
    queue.surveys.last_known_survey.return_value = {"devices": devices}
    return GpuQueue.describe_assigned_gpus(queue, NODE)["gpus"]


def topic_of_ec2_offer(price):
    [finding] = _check_offers(MagicMock(), words.group(), [MagicMock(price=price)], [])
    return finding.topic


def topic_of_vast_offer():
    api = MagicMock(**{"ask.return_value": {"instances": []}})
    findings = _diagnose(api, lambda _shape: [MagicMock(price=1.0)], [words.group()])
    _credentials, offers = next(findings), next(findings)
    return offers.topic


def spent_allocation():
    return Job._out_of_compute_time_message(MagicMock(reason_code="QOSGrpCPUMinutesLimit"))


def refused_connection():
    return Target.connection_fault(MagicMock(), "gpu1", CAUSE).text


def broken_connection():
    return Link.connection_fault(MagicMock(), CAUSE).text


def unsafe_state_folder():
    with patch.object(directories, "secure_state_folder", return_value=(CAUSE, "")):
        return directories.NodeDirectories.ownership_error(MagicMock(_default_folder="state"))
