"""The manual suffices to write a provider that passes the kit, and whose nodes are taken over."""

import ast
import re
from pathlib import Path

import pykka
import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterActor, ClusterShape, Group
from cluster_reconciler.executors.conformance import LAWS, Subject
from cluster_reconciler.messages import Drain, GetStatus, OrderNodes, SwactorJoined, UpdateDesired
from tests.kits.conformance import from_the_manual
from tests.kits.conformance.cloud import Cloud, Lawful
from tests.kits.conformance.from_the_manual import ManualProvider
from tests.kits.conformance.matrix import catching, outcome
from tests.kits.documents import blocks, read
from tests.kits.waiting import DEADLINE_S, until

KIT_PAGE = "docs/extending/conformance.md"
TAKEOVER_LAWS = {
    "a_listing_has_the_digest",
    "an_expected_machine_may_be_gone",
    "a_running_node_is_taken_over",
    "a_node_with_another_boot_is_lost",
    "an_ended_command_is_not_run_again",
}


class NeverJoins:
    """Makes a provider leave all joins to the host program."""

    def start_bootstrap(self, session, context):
        def report(one):
            if not isinstance(one, SwactorJoined):
                context.report(one)

        super().start_bootstrap(session, replace(context, report=report))


class SilentManualProvider(NeverJoins, ManualProvider):
    pass


class SilentSimulatedProvider(NeverJoins, Lawful):
    boot_options = ()


@pytest.fixture
def machines():
    service = {}
    yield service
    for identity in [*service]:
        ManualProvider(service).destroy_lease(identity, None)


@pytest.mark.process
@pytest.mark.parametrize("provider", [ManualProvider, SilentManualProvider])
def test_a_second_cluster_adopts_the_nodes_once_the_host_reports_them(provider, machines, tmp_path):
    starts = tmp_path / "starts"
    starts.touch()
    command = f"echo $CLUSTER_RECONCILER_NODE $CLUSTER_RECONCILER_ATTEMPT >> {starts}; sleep 900"
    shape = ClusterShape(groups=[Group("w", count=2, command=command, provider="manual")])
    options = {"store": tmp_path / "store.json", "membership": "host"}

    def report_both_ready(cluster, earlier_contexts=()):
        def are_attached():
            commands = [machine.command for machine in machines.copy().values()]
            return all(c and c.is_ready and c.context not in earlier_contexts for c in commands)

        until(lambda: len(starts.read_text().splitlines()) >= 2 and are_attached())
        assert cluster.status().counts.ready == 0
        for node, attempt in map(str.split, starts.read_text().splitlines()):
            assert cluster.report_ready(node, int(attempt))
        return [(n.node, n.attempt, n.restarts) for n in cluster.wait_converged(DEADLINE_S).nodes]

    with Cluster.start(shape, providers=[provider(machines)], **options) as first:
        before = report_both_ready(first)
        first.close(drain=False)
    contexts = [machine.command.context for machine in machines.values()]

    with Cluster.start(shape, providers=[provider(machines)], **options) as second:
        assert report_both_ready(second, contexts) == before
        assert sorted(second.found.kept) == ["w-0", "w-1"]

    assert len(starts.read_text().splitlines()) == 2
    assert not machines


@pytest.mark.process
def test_a_host_scales_loses_a_node_and_shuts_down_through_messages(machines):
    def workers(count):
        return ClusterShape(
            groups=[Group("w", count=count, command="sleep 900", provider="manual")]
        )

    def converge():
        """Report each node that has a machine as ready, and return the attempts once all are."""

        def status_if_converged():
            for one in machines.copy():
                reconciler.tell(OrderNodes("ready", (one.node,), attempt=one.attempt))
            status = reconciler.ask(GetStatus())
            return status.converged and status

        return {node.node: node.attempt for node in until(status_if_converged).nodes}

    cluster = Cluster.start(workers(1), providers=[ManualProvider(machines)], membership="host")
    reconciler = ClusterActor.start(cluster)
    try:
        reconciler.tell(UpdateDesired(workers(3)))
        assert converge() == {"w-0": 1, "w-1": 2, "w-2": 3}

        assert reconciler.ask(OrderNodes("lost", ("w-0",), attempt=1))
        assert converge() == {"w-0": 4, "w-1": 2, "w-2": 3}

        reconciler.tell(Drain())
        assert (converge(), machines) == ({}, {})
    finally:
        pykka.ActorRegistry.stop_all()


@pytest.mark.process
def test_the_provider_breaks_no_law_and_passes_those_of_takeovers(machines):
    subject = Subject(lambda: ManualProvider(machines), time_limit=DEADLINE_S, quiet_time=0.2)

    outcomes = {law: outcome(law, subject) for law in LAWS}

    assert [law for law in LAWS if outcomes[law] == "BROKEN"] == []
    assert {outcomes[law] for law in TAKEOVER_LAWS} == {"holds"}


@pytest.mark.scan
def test_the_provider_imports_only_names_of_its_page():
    page = read("docs/extending/providers.md")
    imports = [
        line
        for line in ast.parse(Path(from_the_manual.__file__).read_text()).body
        if isinstance(line, ast.ImportFrom) and line.module.startswith("cluster_reconciler")
    ]

    names = {name for line in imports for name in (line.module, *(n.name for n in line.names))}

    assert "digest_of" in names
    assert {name for name in names if not re.search(rf"\b{name}\b", page)} == set()


@pytest.mark.parametrize("runs_commands", [False, True])
def test_the_manual_names_the_laws_that_fail_if_only_the_host_reports_readiness(runs_commands):
    rows = "always|with `describe_node`" + "|with `runs_commands`" * runs_commands
    cells = " ".join(re.findall(rf"^\| (?:{rows}) \| (.+) \|$", read(KIT_PAGE), re.MULTILINE))

    broken = catching(lambda: Cloud().subject(SilentSimulatedProvider, runs_commands=runs_commands))

    assert {*broken} == {*re.findall(r"`(\w+)`", cells)} - {"boot_options"}


@pytest.mark.process
def test_a_provider_that_reports_no_join_passes_with_the_skips_of_the_manual(machines):
    [snippet] = [text for text in blocks(KIT_PAGE, "py") if "skip=" in text]
    names = {"Subject": Subject, "MyProvider": lambda: SilentManualProvider(machines)}
    exec(snippet.replace("Subject(", "subject = Subject("), names)

    assert catching(lambda: names["subject"]) == []
    assert outcome("a_listing_has_the_digest", names["subject"]) == "holds"
