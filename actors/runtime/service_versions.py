"""Reads the present version of each service, and compares it with the applied one.

No old copy of `inputs` is kept, so a machine can only be sent the user's present files.  They are
checked before a machine is requested, and again before they are sent.  `decider/versions.py` says
what follows if they differ from the applied ones.

A start does not wait until large inputs are read.  Their fingerprints are added to the applied
version later, and the files' change times then show whether a machine has got older files.  The
same holds after a takeover from a release that stored no versions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from math import inf
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.input_conflicts import find_input_conflicts
from cluster_reconciler.actors.runtime.provenance import Provenance
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.lives.step_results import results_to_take
from cluster_reconciler.decider.orders.nodes import nodes_to_replace
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.decider.state import is_asked_to_move, life_of, lifecycle_of
from cluster_reconciler.decider.steps import holds_nothing
from cluster_reconciler.decider.versions import has_old_version, is_served_by_others
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.made_from import WAIT_S, Fingerprinter, sources_of
from cluster_reconciler.executors.operations.checked_provider import CallFailed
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
    Disposition,
    EffectError,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    OrderNodes,
    RunNodeGroupSpec,
    ShapeError,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.codes import WaitKind
from cluster_reconciler.messages.service_version import RESULTS, ServiceVersion, Versions
from cluster_reconciler.messages.spec_changes import (
    SpecChange,
    classify_spec_change,
    groups_needing_restart,
)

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


def linking_providers(providers: Iterable[Provider]) -> set[str]:
    """Return the providers whose nodes read the user's own `inputs`, and so have no copy."""
    return {*capabilities_by_kind(providers, lambda can: can.links_inputs or None)}


class InputReader:
    """Computes the fingerprints of services' inputs.  Files are read only if they have changed."""

    def __init__(self, fingerprinter: Fingerprinter, providers: Iterable[Provider]) -> None:
        self._fingerprinter = fingerprinter
        self.linking = linking_providers(providers)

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

    The versions of the `stored` shape stay, except that a group that an edit restarts anyway takes
    the present inputs and values.  No machine can be asked for conflicts yet, so each start checks.
    """
    edited = groups_needing_restart(stored, shape) if stored else set()
    versions = {}
    for group in shape.service_groups():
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
        providers: Sequence[Provider],
        view: DriverView,
        tell: Callable[[OrderNodes], None],
        to_wall_time: Callable[[datetime], datetime],
        background: BackgroundRunner,
        *,
        provenance: Provenance,
    ) -> None:
        self._reader, self._view, self._tell = reader, view, tell
        self._providers, self._to_wall_time = providers, to_wall_time
        self._provenance = provenance
        self._new_machines: dict[LogicalNodeId, tuple[NodeAttemptId, bool]] = {}
        """The attempts that have requested a machine, and have not sent their inputs to it yet.
        The flag says whether that was part of the group's start, as at the first `up`.
        """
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

    def new_versions(
        self,
        shape: ClusterShape,
        *,
        applies: bool = False,
        values: Mapping[str, str] | None = None,
        restart: OrderNodes | None = None,
    ) -> Versions:
        """Return, by group, the versions that change with a request that leads to `shape`.

        A service takes the whole present version if the request `applies` it, or if `shape` adds
        or restarts the service anyway.  A `restart` takes the present inputs only where it gives
        nodes new machines, and with `new_machine` also the newer results.

        Only a request that `applies` changes variables, to the caller's `values`, by default this
        process's.  A variable that the caller lacks keeps its value.

        Raises ShapeError if a node could not get its new version.
        """
        desired = self._view.desired
        running = desired.shape
        if not (running.versions or any(map(self._has_version, shape.service_groups()))):
            return {}
        shape = shape.canonical()
        old_groups = {group.group_id: group for group in running.service_groups()}
        whole = shape.group_ids() - old_groups.keys() | groups_needing_restart(running, shape)
        leaving = self._nodes_leaving_machines(restart) if restart else set()
        asked = shape.group_ids() if applies else {*map(group_of, leaving)}
        taken = [group for group in shape.service_groups() if group.group_id in asked | whole]
        results = {}
        if taken and (restart is None or restart.new_machine):
            results = results_to_take(self._view.state(), desired, shape, self._view.now)
        own = environment()
        given = own if applies and values is None else values or {}
        versions = {}
        for group in taken:
            name, inputs = group.group_id, {}
            applied = running.version_of(name)
            if name in old_groups:
                if self._has_unknown_inputs(old_groups[name]):
                    applied = self._scan(old_groups[name], READ_TIMEOUT_S)[0]
                present = self._reader.read(group, READ_TIMEOUT_S)
                if name in asked:
                    self._refuse_unread_inputs(group, present)
                known = applied.inputs | present.fingerprints
                inputs = {n: known[n] for n in self._reader.copied_inputs(group) if n in known}
            variables = _values_for(group, {**own, **applied.variables, **given})
            version = ServiceVersion(variables, inputs, results.get(name, applied.results))
            if version != applied:
                versions[name] = version
        if versions:
            self._refuse_gone_results(versions)
            self._refuse_conflicts(versions, shape, leaving)
        return versions

    def _has_version(self, group: RunNodeGroupSpec) -> bool:
        passes_on = any(plain_variables(alone.boot.env) for alone in group.on_each_provider())
        return passes_on or bool(self._reader.copied_inputs(group))

    def _nodes_leaving_machines(self, restart: OrderNodes) -> set[LogicalNodeId]:
        """Return the nodes to which the request gives new machines.  Raises ShapeError."""
        if restart.new_machine:
            return nodes_to_replace(restart.names, self._view.desired)
        named = {*restart.names}
        return {
            name
            for name, node in self._view.nodes().items()
            if name in named or node.record.group_id in named
            if name in restart.unfit or lifecycle_of(node).restart_on == "new-machine"
        }

    def _refuse_gone_results(self, versions: Versions) -> None:
        """Raise ShapeError if a node would be stopped for results whose files are gone."""
        nodes = {node.record.group_id: node for node in self._view.nodes().values()}
        for name, new in versions.items():
            changed = self._view.desired.shape.version_of(name).changed_files(new)
            for output in new.results.outputs if new.results and RESULTS in changed else ():
                if name in nodes and self._provenance.is_result_gone(output, nodes[name]):
                    raise ShapeError(
                        f"nothing was changed, because the outputs of {output.node} are gone from "
                        f"{printable(output.folder)}, and {name} needs them; put them back, or use "
                        f"`restart {output.node}` first"
                    )

    def _refuse_conflicts(
        self, versions: Versions, shape: ClusterShape, leaving: Collection[LogicalNodeId]
    ) -> None:
        """Raise ShapeError unless the machines that stay can get the files of `versions`."""
        desired, renewals = expand_shape(shape), {}
        for name, node in self._view.nodes().items():
            new, spec = versions.get(node.record.group_id), desired.spec_for(name, node)
            if not (new and spec and spec.boot.lifecycle) or name in leaving:
                continue
            is_replaced = classify_spec_change(node.record.desired, spec) is SpecChange.NEW_MACHINE
            stays = spec.boot.lifecycle.restart_on == "same-machine" and not is_replaced
            if stays and not is_asked_to_move(node, self._view.desired.shape):
                renewals[name] = node.version.changed_files(new)
        if conflicts := find_input_conflicts(self._view, self._providers, renewals):
            name, cause = min(conflicts.items())
            raise ShapeError(
                f"nothing was changed, because {printable(cause)}; `restart --new-machine "
                f"{group_of(name)}` sends the new inputs, and the nodes lose their files, except "
                "for `outputs`"
            )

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

    def changed_inputs(self, *, missing: bool = False) -> dict[NodeGroupId, tuple[str, ...]]:
        """Return, by group, the inputs whose files are known to differ from the applied ones.

        With `missing`, include the applied inputs that can no longer be read.
        """
        changed = {}
        for group in self._view.desired.shape.groups:
            applied, present = self._scan(group)
            gone = (name for name in present.unreadable if missing and name in applied.inputs)
            edited = applied.changed_inputs(ServiceVersion(inputs=present.fingerprints))
            if names := (*edited, *gone):
                changed[group.group_id] = names
        return changed

    # -- provider calls ---------------------------------------------------------------------------

    def wait_before_request(self, name: LogicalNodeId) -> Wait | None:
        """Return a wait if the node's next machine would not get the applied inputs."""
        node = self._view.node(name)
        if node is None or (group := self._group_with_copies(node)) is None:
            return None
        is_served = is_served_by_others(node, self._view.nodes())
        self._new_machines[name] = node.attempt, not (is_served or node.retry.last_error)
        applied, present = self._scan(group)
        changed = applied.changed_inputs(ServiceVersion(inputs=present.fingerprints))
        lost = [*changed, *applied.inputs.keys() & {*present.unreadable}]
        if lost and is_served:
            return Wait(_need_for_apply(lost), inf, kind=WaitKind.CHANGED_INPUTS)
        if changed:
            self._apply_present_inputs(group, present)
        if changed or applied.inputs.keys() & {*present.unread}:
            return Wait("its inputs to be read", inf, kind=WaitKind.OTHER)
        return None

    def check_before_start(self, node: ManagedNode) -> None:
        """Raise CallFailed if this start would send unapplied inputs while another replica serves.

        Otherwise such inputs become the applied ones, so that all replicas have the same files.
        """
        attempt, starts_group = self._new_machines.pop(node.record.logical_node_id, (None, False))
        is_first = attempt == node.attempt
        group = self._group_with_copies(node)
        sent = {*(node.version.inputs if is_first else life_of(node).still_to_renew)}
        if group is None or not sent or has_old_version(node, self._view.desired):
            return
        can_wait = is_served_by_others(node, self._view.nodes()) and not (is_first and starts_group)
        applied, present = self._scan(group, READ_TIMEOUT_S if can_wait else WAIT_S)
        changed = sent & {*applied.changed_inputs(ServiceVersion(inputs=present.fingerprints))}
        if can_wait:
            # The applied files were read before, so a long scan means that they were rewritten.
            changed |= sent & applied.inputs.keys() & {*present.unread}
        if not changed:
            return
        if can_wait:
            # Release a new machine, so that the node waits without one.  A used one has its files.
            how = Disposition.ATTEMPT_ENDING if is_first else Disposition.DEFINITE
            raise CallFailed(EffectError(f"its start needs {_need_for_apply(changed)}", how))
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


def _need_for_apply(inputs: Collection[str]) -> str:
    return printable(
        f"`apply`, because the input {short_name_list(sorted(inputs))} has changed since the "
        "other replicas got it; or restore those files"
    )


def _values_for(group: RunNodeGroupSpec, values: Mapping[str, str]) -> dict[str, str]:
    """Return those `values` that the group passes on with `plain-env:`.

    A value that is not valid UTF-8 cannot be stored, so its node reads it from the environment.
    """
    names = (n for alone in group.on_each_provider() for n in plain_variables(alone.boot.env))
    return {name: values[name] for name in names if name in values and is_utf8(values[name])}


def _fingerprint_of(scan: InputHashScan) -> str:
    """Return the hash of an input's content and executable bits, without `.DS_Store` and such."""
    listing = dict(scan.listing or {})
    listing |= {path: f"{listing[path]} executable" for path in scan.executables}
    return combine_input_hashes(
        {p: listing[p] for p in listing if not is_editor_or_desktop_file(p)}
    )


def _parent_link_change_time(path: Path) -> float:
    """Return when a link above `path`, such as `latest` in `latest/model.pt`, was last set."""
    with suppress(OSError):
        links = filter(Path.is_symlink, path.parents)
        return max((link.lstat().st_ctime for link in links), default=0.0)
    return 0.0
