"""Serves the subcommand `hosts`, using a running cluster's providers or newly created ones."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.host_reports import HostList, HostView
from cluster_reconciler.actors.runs.control.client.connection import damaged_run_message
from cluster_reconciler.actors.runs.control.client.selection import current_project_file
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, StoredSource
from cluster_reconciler.actors.runs.manager.changes.user_files import refuse_unapplied_inputs
from cluster_reconciler.actors.runs.manager.run_identity import config_from_run_record
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, load
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.executors.capabilities import Capabilities, capabilities_by_kind
from cluster_reconciler.executors.fleet import HasHosts
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import RunId
from cluster_reconciler.messages.addresses import group_of

HostRequest = protocol.Hosts | protocol.MarkHosts


def answer_hosts_request(request: HostRequest, cluster: RunningCluster) -> HostList:
    """List a running cluster's hosts, or drain them, resume them or declare them gone.

    This also works during shutdown, which may be waiting for an unreachable host.  Raises
    ControlError.
    """
    drain = cluster.internals.hosts
    if isinstance(request, protocol.MarkHosts) and request.mark is None:
        return _resume_hosts(request, cluster)
    fleets = _providers_with_hosts(cluster.internals.providers)
    run_id = cluster.shape.run_id
    if isinstance(request, protocol.Hosts):
        return _list_hosts(fleets, run_id, (), drain.staying)
    is_gentle = request.mark == "drained" and not (request.force or cluster.is_draining)
    may_refuse = is_gentle and cluster.internals.versions.changed_inputs(missing=True)
    with drain.pause_checks():
        before = _list_hosts(fleets, run_id, (), {}).hosts if may_refuse else ()
        marked = _set_host_states(fleets, run_id, request)
        # Check only now, because it takes marking the hosts to learn which ones a pattern selects.
        chosen = [host for host in before if host.name in marked and host.state == "up"]
        try:
            refuse_unapplied_inputs(cluster, (group_of(n) for host in chosen for n in host.nodes))
        except RequestRefused:
            undo = protocol.MarkHosts(tuple(host.name for host in chosen), None)
            _set_host_states(fleets, run_id, undo)
            raise
        if request.force:
            drain.evict_nodes(marked)
    return _list_hosts(fleets, run_id, marked, drain.staying)


def _resume_hosts(request: protocol.MarkHosts, cluster: RunningCluster) -> HostList:
    """Carry out `hosts resume`: let nodes run on the requested hosts again.  Return the hosts' new
    state.

    This undoes an earlier `hosts drain` or `hosts gone`.  It also applies to hosts that the run has
    been avoiding because jobs failed there, and to providers that a job has set aside.
    """
    inner, run_id = cluster.internals, cluster.shape.run_id
    fleets = capabilities_by_kind(inner.providers, lambda can: can.hosts)
    unlisted = [
        HostView(host, kind, "up")
        for host in request.hosts
        for kind in inner.providers_that_avoid(host)
        if kind not in fleets
    ]
    set_aside = [
        HostView(name, name, "up") for name in request.hosts if inner.may_avoid_provider(name)
    ]
    unlisted += set_aside
    names = [host.name for host in unlisted]
    others = tuple(host for host in request.hosts if host not in names)
    if others and not fleets:
        raise RequestRefused(
            f"nothing to resume: this run has not blocked {join_first_few(others)}; "
            "`status` shows the hosts and providers that are blocked after failures"
        )
    with inner.hosts.pause_checks():
        names += _set_host_states(fleets, run_id, replace(request, hosts=others))
        for provider in set_aside:
            # The user's argument named a provider, but an SSH host may have the same name.  Resume
            # that host too, and ignore the refusal if there is none.
            with suppress(RequestRefused):
                _set_host_states(fleets, run_id, replace(request, hosts=(provider.name,)))
    is_avoided = set_aside or any(map(inner.providers_that_avoid, names))
    if is_avoided and not cluster.is_draining:
        cluster.resume_hosts(names)
    listing = _list_hosts(fleets, run_id, names, inner.hosts.staying)
    return replace(listing, hosts=(*listing.hosts, *unlisted))


def answer_hosts_without_reconciler(request: HostRequest, folder: RunFiles | None) -> HostList:
    """List hosts or change their state when no reconciler runs, by creating the providers
    temporarily.

    If `folder` is None, use the current project's shape file.  Raises ControlError.
    """
    file = folder.origin().file if folder else str(current_project_file())
    if not file:
        raise RequestRefused(
            "cannot list or change the run's hosts: they are defined in a Python program that is "
            "no longer running; start that program again"
        )
    if isinstance(folder, RunFolder) and not is_archived(folder):
        record = folder.record()
        loaded = config_from_run_record(record) if record else None
        if loaded is None:
            raise RequestRefused(damaged_run_message(folder))
        return _with_stored_nodes(_answer_via_temp_providers(request, loaded), folder)
    provider = folder.origin().default_provider if folder else ""
    loading = load(file, starts=True, provider=provider, advises=False, opener=trusted_opener(file))
    if loading.loaded is None:
        raise RequestRefused("\n".join(map(str, loading.faults)))
    return _answer_via_temp_providers(request, loading.loaded)


def _with_stored_nodes(listing: HostList, folder: RunFolder) -> HostList:
    """Fill in the nodes of unreachable hosts from the run's last stored status."""
    nodes = StoredSource(folder).last_status().nodes

    def with_node_names(host: HostView) -> HostView:
        """Return the host's status, with its last known nodes if the host is unreachable."""
        names = tuple(n.node for n in nodes if (n.machine or "").rpartition("/")[0] == host.name)
        if not (names and host.cause) or host.state == "gone":
            return host
        return replace(
            host, nodes=names, state="draining" if host.state == "drained" else host.state
        )

    return replace(listing, hosts=tuple(map(with_node_names, listing.hosts)))


def _answer_via_temp_providers(request: HostRequest, loaded: LoadedShape) -> HostList:
    """Answer a `hosts` request by creating the shape file's providers just for this request."""
    names = [n for n, entry in loaded.providers.items() if "hosts" in kind_of(entry.kind).settings]
    with ExitStack() as opened:
        try:
            made = [opened.enter_context(closing(loaded.make_provider(name))) for name in names]
        except ProviderError as error:
            raise ControlError(str(error)) from None
        fleets = _providers_with_hosts(made)
        run_id = loaded.shape.run_id
        marked = (
            _set_host_states(fleets, run_id, request)
            if isinstance(request, protocol.MarkHosts)
            else ()
        )
        return _list_hosts(fleets, run_id, marked, {})


def _providers_with_hosts(providers: Sequence[Provider]) -> dict[str, HasHosts]:
    if not (fleets := capabilities_by_kind(providers, lambda can: can.hosts)):
        raise RequestRefused('this run has no hosts: only a provider of the kind "ssh" has hosts')
    return fleets


def _set_host_states(
    fleets: dict[str, HasHosts], run_id: RunId, request: protocol.MarkHosts
) -> Sequence[str]:
    """Mark the requested hosts as draining or gone, or clear that mark.  Return their names."""
    marked: list[str] = []
    for host in request.hosts:
        before = len(marked)
        errors = []
        for fleet in fleets.values():
            try:
                marked += fleet.mark_host(run_id, host, request.mark)
            except ProviderError as error:
                errors.append(str(error))
        if len(marked) == before:
            done = [f"only {', '.join(marked)} changed"] if marked else []
            raise RequestRefused("\n".join([*dict.fromkeys(errors), *done]))
    return [*dict.fromkeys(marked)]


def _list_hosts(
    fleets: dict[str, HasHosts],
    run_id: RunId,
    marked: Sequence[str],
    staying: Mapping[str, tuple[str, ...]],
) -> HostList:
    """Ask the providers for their hosts, and build the answer to the `hosts` subcommand.

    `marked` names the hosts whose state the request has changed.  `staying` lists, by host, the
    nodes that should leave but fit nowhere else.
    """
    hosts: list[HostView] = []
    for kind, fleet in fleets.items():
        listed = fleet.list_hosts(run_id)
        outages = Capabilities.of(fleet).outages
        kept = {} if outages is None else outages.kept_outputs()
        placed = {identity.node for host in listed if host.state == "up" for identity in host.nodes}
        for host in listed:
            nodes = tuple(sorted({identity.node for identity in host.nodes}))
            # Hide the reserved slots of nodes that have already moved to another host.
            kept_for = tuple(node for node in host.kept_for if node in nodes or node not in placed)
            view = HostView(
                host.name,
                kind,
                host.state,
                host.cause or None,
                host.address or None,
                host.labels,
                host.slots,
                nodes,
                kept_for,
                host.others,
                host.gpus,
                tuple(kept.get(host.name, ())),
                host.slots_taken,
                staying.get(host.name, ()),
                host.downloading,
            )
            hosts.append(view)
    return HostList(tuple(hosts), tuple(marked))
