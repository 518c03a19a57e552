"""Asks the machines of services whether their inputs can be renewed, before anything is stopped."""

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.takeover.leases import start_call_in_thread
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.rules import LifeRules
from cluster_reconciler.decider.state import is_live, life_of, lifecycle_of
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.node.trees.renewal import UNRECORDED
from cluster_reconciler.executors.provider import CONFLICTS_TIMEOUT_S, Provider, RenewsInputs
from cluster_reconciler.executors.sources.named_inputs import secret_files_of
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import LifeSpec, LogicalNodeId
from cluster_reconciler.messages.ids import attempt_identity
from cluster_reconciler.messages.spec_changes import COPY


def find_input_conflicts(
    view: DriverView,
    providers: Sequence[Provider],
    renewals: Mapping[LogicalNodeId, Collection[str]],
) -> dict[LogicalNodeId, str]:
    """Say why each node cannot get its `renewals`, which are as in `LifeSpec.renewed`.

    A machine that does not answer in time has no conflict, because its start checks again.
    """
    able = capabilities_by_kind(providers, lambda can: can.renewal)
    state, desired = view.state(), view.desired
    rules = LifeRules(state, desired, GroupCounts(), view.now)
    lives = (life_of(node) for node in state.nodes.values())
    fetches = {life.fetched_to: life.origin for life in lives if life.fetched_to and life.origin}

    def ask(provider: RenewsInputs, node: ManagedNode, names: Collection[str]) -> tuple[str, ...]:
        """Ask the node's provider about a start that renews `names`."""
        spec, life = node.record.desired, life_of(node)
        asked = LifeSpec(
            life.number,
            copy=spec.shape.options.get(COPY, ""),
            code=life.code,
            inputs=results[spec.group_id],
            resumes=life.resumes,
            named_inputs=lifecycle_of(node).inputs,
            origins=fetches,
            secret_files=secret_files_of(desired.shape),
            renewed=tuple(names),
        )
        identity = attempt_identity(spec.run_id, spec.logical_node_id, node.attempt)
        return tuple(map(str, provider.input_conflicts(identity, spec.boot, asked)))

    nodes = {
        name: node
        for name, names in renewals.items()
        if names and (node := state.nodes.get(name)) and node.record.lease and is_live(node)
    }
    groups = {node.record.group_id for node in nodes.values()}
    results = {g: rules.input_folders(g) if g in desired.lives else () for g in groups}
    conflicts, answers = {}, {}
    for name, node in nodes.items():
        if provider := able.get(kind := node.record.desired.provider):
            call = partial(ask, provider, node, renewals[name])
            limit = timedelta(seconds=CONFLICTS_TIMEOUT_S)
            answers[name] = start_call_in_thread(limit, name, "check its inputs", call)
        else:
            conflicts[name] = f"provider {kind} sends inputs only to a new machine"
    for name, answer in answers.items():
        try:
            if UNRECORDED in (paths := answer()):
                conflicts[name] = f"the machine of {name} has no record of its inputs"
            elif paths:
                conflicts[name] = (
                    f"{name} has itself changed {short_name_list(paths)} in its inputs"
                )
        except StartFailed as error:
            logger.debug("{}", error)
    return conflicts
