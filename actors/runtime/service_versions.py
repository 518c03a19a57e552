"""Reads the present version of each service, and compares it with the applied one.

No old copy of `inputs` is kept, so a machine can only be sent the user's present files.  They are
checked before a machine is requested, and again before they are sent.  `decider/versions.py` says
what follows if they differ from the applied ones.

A start does not wait until large inputs are read.  Their fingerprints are added to the applied
version later, and the files' change times then show whether a machine has got older files.  The
same holds after a takeover from a release that stored no versions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from math import inf
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.decider.state import is_asked_to_move, life_of
from cluster_reconciler.decider.steps import holds_nothing
from cluster_reconciler.decider.versions import has_old_version, is_served_by_others
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.made_from import WAIT_S, Fingerprinter, sources_of
from cluster_reconciler.executors.provider import Provider, Wait
from cluster_reconciler.executors.redaction.handed_over import environment
from cluster_reconciler.executors.redaction.secret_references import plain_variables
from cluster_reconciler.executors.sources.input_hashes import (
    InputFiles,
    InputHashScan,
    combine_input_hashes,
)
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner, WorkQueue
from cluster_reconciler.executors.support.text import is_utf8
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    OrderNodes,
    RunNodeGroupSpec,
    ShapeError,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.codes import WaitKind
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.service_version import ServiceVersion, Versions
from cluster_reconciler.messages.spec_changes import (
    SpecChange,
    classify_spec_change,
    groups_needing_restart,
)

Names = tuple[str, ...]

OLDER_FILES = "older"
"""Stands for the fingerprint of files that were changed before they were first read."""
READ_TIMEOUT_S = 45.0
"""How long a request waits for inputs to be read.  The client waits somewhat longer."""


class PresentInputs(Struct, frozen=True):
    """What a scan of a service's inputs has found, by the inputs' names."""

    fingerprints: dict[str, str] = {}
    changed_at: dict[str, float] = {}
    """The Unix time of each input's latest change."""
    unread: tuple[str, ...] = ()
    """The inputs that are still being read."""
    unreadable: tuple[str, ...] = ()


class InputReader:
    """Computes the fingerprints of services' inputs.  Files are read only if they have changed."""

    def __init__(self, fingerprinter: Fingerprinter, providers: Iterable[Provider]) -> None:
        self._fingerprinter = fingerprinter
        self.linking = {*capabilities_by_kind(providers, lambda can: can.links_inputs or None)}
        """The providers whose nodes read the user's own files, and so have no copy."""

    def copied_inputs(self, group: RunNodeGroupSpec) -> dict[str, InputFiles]:
        """Return the inputs that are copied to a service's machines.  Other groups get {}."""
        job = group.boot.lifecycle
        if not job or job.is_job or not job.inputs or self.linking >= {*group.provider_names}:
            return {}
        return sources_of(group, None).input_files()

    def read(self, group: RunNodeGroupSpec, wait_s: float | None = WAIT_S) -> PresentInputs:
        """Scan the group's inputs.  A short wait accepts a recent scan of very many files."""
        fingerprints, times, unread, unreadable = {}, {}, [], []
        for name, files in self.copied_inputs(group).items():
            if scan := self._fingerprinter.hash_input(files, wait_s, may_reuse=wait_s == WAIT_S):
                fingerprints[name] = _fingerprint_of(scan)
                times[name] = max(scan.changed_at, _parent_link_change_time(Path(files.path)))
            elif self._fingerprinter.is_reading(files):
                unread.append(name)
            else:
                unreadable.append(name)
        return PresentInputs(fingerprints, times, tuple(unread), tuple(unreadable))


def with_first_versions(
    shape: ClusterShape, stored: ClusterShape | None, providers: Iterable[Provider]
) -> ClusterShape:
    """Return the shape with the versions that a new reconciler begins with.

    The versions of the `stored` shape stay, except in groups that an edit restarts anyway.
    """
    edited = groups_needing_restart(stored, shape) if stored else set()
    versions = {}
    for group in _services_of(shape):
        applied = stored.version_of(group.group_id) if stored else ServiceVersion()
        own = _values_for(group, environment())
        if group.group_id not in edited:
            version = applied.completed_by(ServiceVersion(own))
        else:
            fingerprinter = Fingerprinter()
            inputs = InputReader(fingerprinter, providers).read(group).fingerprints
            fingerprinter.close()
            version = ServiceVersion(own, inputs).completed_by(applied)
        if version != ServiceVersion():
            versions[group.group_id] = version
    return replace(shape, versions=versions)


class ServiceVersions:
    """Compares the user's files and variables with the applied versions of a cluster's services.

    It reads files, so any thread but the driver's may use it.
    """

    def __init__(
        self,
        reader: InputReader,
        view: DriverView,
        tell: Callable[[OrderNodes], None],
        to_wall_time: Callable[[datetime], datetime],
        background: BackgroundRunner,
    ) -> None:
        self._reader, self._view, self._tell = reader, view, tell
        self._to_wall_time = to_wall_time
        self._new_machines: dict[LogicalNodeId, NodeAttemptId] = {}
        """The attempts that have requested a machine, and have not sent their inputs to it yet."""
        self._superseded: dict[tuple[NodeGroupId, str], str] = {}
        """This process's value of each variable for which a group has since got another value."""
        self._late_scans = WorkQueue[NodeGroupId](
            background,
            "the reading of services' inputs",
            self._finish_scans,
            thread="service-inputs",
            limit_s=NO_LIMIT,
        )

    def start(self) -> None:
        """Begin to read the inputs whose applied fingerprints are unknown."""
        for group in self._view.desired.shape.groups:
            self._finish_scan_later(group)

    # -- requests ---------------------------------------------------------------------------------

    def own_values(self, group: RunNodeGroupSpec) -> dict[str, str]:
        """Return this process's `plain-env:` values, except those that `apply` has replaced."""
        own = _values_for(group, environment()).items()
        return {n: value for n, value in own if self._superseded.get((group.group_id, n)) != value}

    def note_applied_values(self) -> None:
        """Keep this process's variables from undoing the values that `apply` has just brought."""
        shape = self._view.desired.shape
        for group in _services_of(shape):
            applied = shape.version_of(group.group_id).variables
            for name, value in self.own_values(group).items():
                if applied.get(name, value) != value:
                    self._superseded[group.group_id, name] = value

    def present_versions(
        self,
        shape: ClusterShape,
        renewed: Collection[str] = (),
        values: Mapping[str, str] | None = None,
    ) -> Versions:
        """Return the versions that change if `shape` is applied, by group.

        The `renewed` groups take the present inputs and variables, and so do those that are new or
        that `shape` restarts anyway.  `values` are the caller's variables, by default this
        process's.  A variable that the caller lacks keeps its value.

        Raises ShapeError if an input of a `renewed` group cannot be read.
        """
        running = self._view.desired.shape
        if not (running.versions or any(map(self._has_version, _services_of(shape)))):
            return {}
        shape = shape.canonical()
        old_groups = {group.group_id: group for group in running.groups}
        new = shape.group_ids() - {group.group_id for group in _services_of(running)}
        taken = {*renewed, *new, *groups_needing_restart(running, shape)}
        versions = {}
        for group in (group for group in _services_of(shape) if group.group_id in taken):
            name = group.group_id
            applied, own = running.version_of(name), self.own_values(group)
            given = own if values is None else values
            variables = _values_for(group, {**environment(), **applied.variables, **given})
            inputs = {}
            if name not in new:
                if self._has_unknown_inputs(old_groups[name]):
                    applied = self._scan(old_groups[name], READ_TIMEOUT_S)[0]
                present = self._reader.read(group, READ_TIMEOUT_S)
                if name in renewed:
                    self._refuse_unread_inputs(group, present)
                known = applied.inputs | present.fingerprints
                inputs = {n: known[n] for n in self._reader.copied_inputs(group) if n in known}
            if (version := replace(applied, variables=variables, inputs=inputs)) != applied:
                versions[name] = version
        return versions

    def _has_version(self, group: RunNodeGroupSpec) -> bool:
        passes_on = any(plain_variables(alone.boot.env) for alone in group.on_each_provider())
        return passes_on or bool(self._reader.copied_inputs(group))

    def versions_for_restart(self, order: OrderNodes) -> Versions:
        """Return `order.versions`, with the present inputs of the groups that get new machines.

        Raises ShapeError if one of these inputs cannot be read.
        """
        shape, named = self._view.desired.shape, {*order.names, *map(group_of, order.names)}
        moving = [
            group.group_id
            for group in shape.groups
            if group.group_id in named and self._reader.copied_inputs(group)
            if order.new_machine or lifecycle_of(group).restart_on == "new-machine"
        ]
        versions = dict(order.versions)
        for name, present in self.present_versions(shape, moving, {}).items() if moving else ():
            versions[name] = replace(versions.get(name, present), inputs=present.inputs)
        return versions

    def renewals(self, versions: Versions, shape: ClusterShape) -> dict[LogicalNodeId, Names]:
        """Return the inputs that `versions` change on each machine that stays under `shape`."""
        desired, renewals = expand_shape(shape) if versions else self._view.desired, {}
        for name, node in self._view.nodes().items() if versions else ():
            new, spec = versions.get(node.record.group_id), desired.spec_for(name, node)
            if not (new and spec and spec.boot.lifecycle) or spec.provider in self._reader.linking:
                continue
            is_replaced = classify_spec_change(node.record.desired, spec) is SpecChange.NEW_MACHINE
            stays = spec.boot.lifecycle.restart_on == "same-machine" and not is_replaced
            if stays and not is_asked_to_move(node, self._view.desired.shape):
                renewals[name] = node.version.changed_files(new)
        return renewals

    def _refuse_unread_inputs(self, group: RunNodeGroupSpec, present: PresentInputs) -> None:
        """Raise ShapeError unless all of the group's inputs were read."""
        paths = {n: printable(files.path) for n, files in self._reader.copied_inputs(group).items()}
        if present.unreadable:
            raise ShapeError(
                f"nothing was changed, because {paths[present.unreadable[0]]} is missing or "
                f"unreadable, and {group.group_id} needs that input; restore it, or edit `inputs`"
            )
        if present.unread:
            raise ShapeError(
                f"nothing was changed, because the input {paths[present.unread[0]]} is still being "
                "read to see whether it has changed; repeat the command in a moment"
            )

    def changed_inputs(self) -> dict[NodeGroupId, Names]:
        """Return, by group, the inputs whose files are known to differ from the applied ones."""
        changed = {}
        for group in self._view.desired.shape.groups:
            applied, present = self._scan(group)
            if names := applied.changed_inputs(ServiceVersion(inputs=present.fingerprints)):
                changed[group.group_id] = names
        return changed

    # -- provider calls ---------------------------------------------------------------------------

    def wait_before_request(self, name: LogicalNodeId) -> Wait | None:
        """Return a wait if the node's next machine would not get the applied inputs."""
        node = self._view.node(name)
        if node is None or (group := self._group_with_copies(node)) is None:
            return None
        self._new_machines[name] = node.attempt
        applied, present = self._scan(group)
        changed = applied.changed_inputs(ServiceVersion(inputs=present.fingerprints))
        lost = [*changed, *applied.inputs.keys() & {*present.unreadable}]
        if lost and is_served_by_others(node, self._view.nodes()):
            what = (
                f"`apply`, because the input {short_name_list(sorted(lost))} has changed since the "
                "other replicas got it; or restore those files"
            )
            return Wait(printable(what), inf, kind=WaitKind.CHANGED_INPUTS)
        if changed:
            self._apply_present_inputs(group, present)
        if changed or applied.inputs.keys() & {*present.unread}:
            return Wait("its inputs to be read", inf, kind=WaitKind.OTHER)
        return None

    def check_before_start(self, node: ManagedNode) -> None:
        """Apply the present inputs if this start sends them, although they have changed meanwhile.

        It is too late to wait, and otherwise the replicas would run with different files.
        """
        is_first = self._new_machines.pop(node.record.logical_node_id, None) == node.attempt
        group = self._group_with_copies(node)
        if group is None or has_old_version(node, self._view.desired):
            return
        if renewed := node.version.inputs.keys() if is_first else life_of(node).still_to_renew:
            applied, present = self._scan(group)
            if {*renewed} & {*applied.changed_inputs(ServiceVersion(inputs=present.fingerprints))}:
                self._apply_present_inputs(group, present)

    def _group_with_copies(self, node: ManagedNode) -> RunNodeGroupSpec | None:
        """Return the node's group, if the node is a service that gets a copy of some inputs."""
        group = self._view.desired.lives.get(node.record.group_id)
        if group is None or node.record.desired.provider in self._reader.linking:
            return None
        is_declared = group.group_id in self._view.desired.shape.group_ids()
        return group if is_declared and self._reader.copied_inputs(group) else None

    def _apply_present_inputs(self, group: RunNodeGroupSpec, present: PresentInputs) -> None:
        version = ServiceVersion(inputs=present.fingerprints)
        self._tell(OrderNodes("scan", (group.group_id,), versions={group.group_id: version}))

    # -- scans ------------------------------------------------------------------------------------

    def _scan(
        self, group: RunNodeGroupSpec, wait_s: float | None = WAIT_S
    ) -> tuple[ServiceVersion, PresentInputs]:
        """Return the group's applied version and present inputs.  Complete the former if needed."""
        present = self._reader.read(group, wait_s)
        applied = self._view.desired.shape.version_of(group.group_id)
        if unknown := present.fingerprints.keys() - applied.inputs.keys():
            sent_at = self._first_machine_time(group.group_id)
            inputs = {
                name: OLDER_FILES if present.changed_at[name] > sent_at else fingerprint
                for name, fingerprint in present.fingerprints.items()
                if name in unknown
            }
            found = ServiceVersion(inputs=inputs)
            self._tell(OrderNodes("scan", (), versions={group.group_id: found}))
            applied = applied.completed_by(found)
        if present.unread and wait_s is not None:
            self._finish_scan_later(group)
        return applied, present

    def _first_machine_time(self, group: NodeGroupId) -> float:
        """Return the Unix time from which the group's present machines may have got their files."""
        nodes = (node for node in self._view.nodes().values() if node.record.group_id == group)
        starts = (node.started_at for node in nodes if not holds_nothing(node))
        return min((self._to_wall_time(at).timestamp() for at in starts if at), default=inf)

    def _has_unknown_inputs(self, group: RunNodeGroupSpec) -> bool:
        applied = self._view.desired.shape.version_of(group.group_id)
        return bool(self._reader.copied_inputs(group).keys() - applied.inputs.keys())

    def _finish_scan_later(self, group: RunNodeGroupSpec) -> None:
        if self._has_unknown_inputs(group):
            self._late_scans.put(group.group_id)

    def _finish_scans(self, names: list[NodeGroupId]) -> None:
        for group in self._view.desired.shape.groups:
            if group.group_id in names and self._has_unknown_inputs(group):
                self._scan(group, None)


def _services_of(shape: ClusterShape) -> list[RunNodeGroupSpec]:
    return [group for group in shape.groups if not group.boot.is_job]


def _values_for(group: RunNodeGroupSpec, values: Mapping[str, str]) -> dict[str, str]:
    """Return those `values` that the group passes on with `plain-env:`.

    A value that is not valid UTF-8 cannot be stored, so its node reads it from the environment.
    """
    names = (n for alone in group.on_each_provider() for n in plain_variables(alone.boot.env))
    return {name: values[name] for name in names if name in values and is_utf8(values[name])}


def _fingerprint_of(scan: InputHashScan) -> str:
    """Return the hash of an input's content, without files such as `.DS_Store`."""
    listing = scan.listing or {}
    return combine_input_hashes(
        {p: listing[p] for p in listing if not is_editor_or_desktop_file(p)}
    )


def _parent_link_change_time(path: Path) -> float:
    """Return when a link above `path`, such as `latest` in `latest/model.pt`, was last set."""
    with suppress(OSError):
        links = filter(Path.is_symlink, path.parents)
        return max((link.lstat().st_ctime for link in links), default=0.0)
    return 0.0
