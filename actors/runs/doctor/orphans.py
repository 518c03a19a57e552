"""Finds and removes machines that are tagged as this user's but belong to no known run."""

import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import GcReport, Orphan
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.controlled import is_managed_elsewhere
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    active_run_folders,
    folders_with_id,
)
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.manager.given_up import remove_abandoned_nodes
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime import rental_notes
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.takeover.leases import LISTING_TIMEOUT, start_call_in_thread
from cluster_reconciler.actors.store.file import RunStore, StoreRefused
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import built_in_kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.operations.checked_provider import checked_listing
from cluster_reconciler.executors.outages import AbandonedDirectory
from cluster_reconciler.executors.provider import (
    LeaseState,
    ListedLease,
    NoNotices,
    Provider,
    ProviderError,
)
from cluster_reconciler.executors.providers.common import abandoned
from cluster_reconciler.executors.providers.run_lock import RunHeld
from cluster_reconciler.executors.renting import FindsNamesakes
from cluster_reconciler.executors.support.durations import DRAIN_TIMEOUT
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import ClusterShape, RunId

AT_ONCE = 32
"""The most machines of one run that are destroyed at the same time."""
CLOSE_TIMEOUT = timedelta(seconds=5)


class _SearchedShape(Struct, frozen=True):
    """A shape whose providers `gc` searches for orphaned machines."""

    loaded: LoadedShape
    variables: dict[str, str]
    """The environment variables that are needed to reach those providers."""
    is_named: bool = False
    """Whether the user named its file.  Then other owners' machines like its own are listed too."""
    notes: tuple[Path, ...] = ()
    """The notes in which Python programs named its provider, if it stems from those."""


def find_orphans(
    files: list[str], *, removes: bool, named: Collection[str] = (), provider: str | None = None
) -> GcReport:
    """Find the machines that no known run owns, and destroy them if `removes` is true.

    This searches the providers that are used by the shape files `files`, by any saved run, or by a
    program that has left rented machines.  A machine with another owner is destroyed only if its id
    is in `named`.  Raises RequestRefused.
    """
    sources = [*_shapes_to_search(files, provider)]
    remove_abandoned_nodes(abandoned.abandoned_directories())
    if removes:
        _delete_notes_of_deleted_state_files()
    return _OrphanSearch(removes=removes, named=named).run(sources)


def forget_abandoned_nodes(hosts: Collection[str]) -> list[str]:
    """Delete the records of nodes that were abandoned on these unreachable hosts, so that no more
    cleanup is tried.

    Return a message for each host.  Raises RequestRefused.
    """
    nodes = abandoned.abandoned_directories()
    known = abandoned.abandoned_node_names_by_host(nodes)
    if unknown := [host for host in hosts if host not in known]:
        others = f"; there are some on {join_first_few([*known])}" if known else ""
        raise RequestRefused(
            "nothing to forget: no abandoned nodes are recorded "
            f"for {join_first_few(unknown)}{others}"
        )
    try:
        abandoned.forget(node for node in nodes if node.login.host in hosts)
    except OSError as error:
        raise RequestRefused(f"{error.filename} cannot be removed: {error.strerror}") from None
    return [f"{host} is forgotten, with {known[host]}" for host in dict.fromkeys(hosts)]


def _shapes_to_search(files: list[str], provider: str | None) -> Iterator[_SearchedShape]:
    """Yield the shapes whose providers `gc` searches for orphaned machines.

    They come from the shape `files`, from saved runs, and from the providers that earlier runs
    used.
    """
    variables = run_identity.connection_variables()
    for file in files:
        loading = load_shape_with_provider(file, provider, advises=False)
        if loading.loaded is None:
            raise RequestRefused("\n".join(map(str, loading.faults)))
        yield _SearchedShape(loading.loaded, variables, is_named=True)
    for folder in active_run_folders():
        record = folder.record()
        if record and (loaded := run_identity.config_from_run_record(record)):
            yield _SearchedShape(loaded, record.environment)
    empty = LoadedShape(
        (), file="", shape=ClusterShape(groups=()), run_id_line=None, is_short=False
    )
    for name, kind in built_in_kinds().items():
        # ProviderError means that this kind cannot locate its state directory, so skip the kind.
        with suppress(ProviderError):
            # Also search the providers that earlier runs recorded in the state directory.
            providers = dict.fromkeys(kind.extra_providers_for_gc(), ProviderEntry(name))
            yield _SearchedShape(replace(empty, providers=providers), variables)
    noted = rental_notes.notes_of_ended_programs()
    for first, note in noted:
        paths = tuple(path for path, other in noted if other == note)
        if first == paths[0] and (account := note.account):
            providers = {note.provider: ProviderEntry(account.kind, {**account.settings})}
            loaded = replace(empty, providers=providers, owner=account.owner)
            yield _SearchedShape(loaded, note.variables, notes=paths)


def _state_file_that_lists(leases: Sequence[ListedLease]) -> str | None:
    """Return the state file in which a program keeps any of these machines for a takeover."""
    nodes = {(listed.identity.run_id, listed.identity.node) for listed in leases}
    for store in rental_notes.noted_state_files():
        # Skip an unusable state file, from which no program could take the machines over.
        with suppress(StoreRefused, OSError):
            stored = RunStore(Path(store)).read()
            if stored and any((stored.shape.run_id, one.node) in nodes for one in stored.attempts):
                return store
    return None


def _delete_notes_of_deleted_state_files() -> None:
    """Delete the notes that name no account to search, and whose state file is gone."""
    for path, note in rental_notes.notes_of_ended_programs():
        if note.account is None and not os.path.exists(note.store):
            rental_notes.delete_note(path)


def _with_way_out(error: str, notes: Sequence[Path]) -> str:
    """Add to a provider's error why `gc` has asked that provider, if a program's `notes` say so."""
    if not notes:
        return error
    files = " ".join(map(str, notes))
    return f"{error} (a Python program may have left machines there; if it has not, delete {files})"


def _is_known_run(run_id: RunId, place: str) -> bool:
    """Return whether machines labelled `run_id` may belong to a run that is recorded on this
    computer, and so are not orphans.

    `place` identifies where the provider found them.  When in doubt, for example because a run's
    record is unreadable, the answer is True.
    """
    if is_managed_elsewhere(run_id):
        return True
    for folder in folders_with_id(run_id):
        record = folder.record()
        # Assume that the run owns the machines if its record or shape file is unknown, because the
        # run could then be using any provider.
        if record is None or not record.file:
            return True
        if place in record.places:
            return True
    return False


class _OrphanSearch(NoNotices):
    """Searches providers for orphaned machines, with a thread for each provider and a timeout on
    every call.
    """

    def __init__(self, *, removes: bool, named: Collection[str]) -> None:
        self._removes = removes
        self._named = named
        self._foreign: dict[tuple[str, str], Orphan] = {}
        self._found: dict[tuple[str, str], Orphan] = {}
        self._errors: list[str] = []
        self._reported_nodes: list[AbandonedDirectory] = []
        """The nodes abandoned on unreachable hosts that a provider has already warned about, so
        that `gc` does not list them twice.
        """
        self._locks: dict[str, threading.Lock] = {}
        """A thread lock for each provider location, so that two providers with the same location do
        not compete to lock the same run.
        """

    def warn(self, topic: str, text: str | None) -> None:  # noqa: ARG002
        """Record a provider's warning as a `gc` error, because it may mean that a host was not
        searched.
        """
        if text:
            self._errors.append(text)

    def run(self, sources: list[_SearchedShape]) -> GcReport:
        """Search for orphaned machines, and return the report of the `gc` command."""
        threads = [*self._create_search_threads(sources)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        unnamed = (
            node for node in abandoned.abandoned_directories() if node not in self._reported_nodes
        )
        self._errors += (f"not checked: {text}" for text in abandoned.abandoned_warnings(unnamed))
        machines = tuple(self._found[key] for key in sorted(self._found))
        foreign = tuple(self._foreign[key] for key in sorted(self._foreign))
        for unknown in sorted({*self._named} - {orphan.machine for orphan in foreign}):
            self._errors.append(
                f"no other owner has a machine {unknown}; "
                "`gc FILE` lists the machines of other owners"
            )
        return GcReport(machines, tuple(dict.fromkeys(self._errors)), foreign)

    def _create_search_threads(self, sources: list[_SearchedShape]) -> Iterator[threading.Thread]:
        """Yield an unstarted thread for each distinct provider, to search it for orphans."""
        seen = []
        run_ids = {source.loaded.shape.run_id for source in sources}
        for source in sources:
            loaded = source.loaded
            run_identity.restore_connection_variables(loaded, source.variables)
            for name, entry in loaded.providers.items():
                settings = name, entry, entry.pinned, source.variables
                if settings in seen and not (source.is_named or source.notes):
                    continue
                seen.append(settings)
                try:
                    provider = loaded.make_provider(name)
                    place = entry.location_id(name)
                except ProviderError as error:
                    self._errors.append(_with_way_out(str(error), source.notes))
                    continue
                search = partial(self._search_and_close_provider, provider, place, run_ids, source)
                yield threading.Thread(target=search, daemon=True)

    def _search_and_close_provider(
        self, provider: Provider, place: str, run_ids: set[RunId], source: _SearchedShape
    ) -> None:
        """Search a provider for machines left behind, record any search error, and close it."""
        who = f"provider {provider.kind}"
        shape = source.loaded.shape if source.is_named else None
        try:
            is_empty = self._search_provider(provider, place, run_ids, shape)
        except Exception as error:  # noqa: BLE001 - the other providers are still asked
            text = str(error)
            text = text if who in text else f"{who}: {text}"
            self._errors.append(_with_way_out(text, source.notes))
        else:
            if is_empty and self._removes:
                for note in source.notes:
                    rental_notes.delete_note(note)
        with suppress(StartFailed):
            start_call_in_thread(CLOSE_TIMEOUT, who, "close", provider.close)()

    def _search_provider(
        self, provider: Provider, place: str, run_ids: set[RunId], shape: ClusterShape | None
    ) -> bool:
        """Search one provider for orphaned machines, and return whether it has no machine left.

        If the provider cannot list its runs, only the runs in `run_ids` are searched.
        """
        who = f"provider {provider.kind}"
        can = Capabilities.of(provider)
        listed = run_ids
        if can.runs is not None:
            listed = {
                *start_call_in_thread(LISTING_TIMEOUT, who, "list its runs", can.runs.list_runs)()
            }
        if can.notices is not None:
            can.notices.send_notices_to(self)
        emptied = set()
        for run_id in sorted(listed):
            if not _is_known_run(run_id, place):
                with self._locks.setdefault(place, threading.Lock()), suppress(RunHeld):
                    if self._collect_orphans(provider, place, run_id):
                        emptied.add(run_id)
        # Report an error for each host that the provider could not reach.  The listings above can
        # succeed without such a host, which would wrongly suggest that it has no orphans.
        if can.outages is not None:
            for run_id in run_ids | listed:
                unchecked = can.outages.unchecked(run_id)
                self._errors += (f"not checked: {entry.text}" for entry in unchecked)
                self._reported_nodes += filter(
                    can.outages.owns, abandoned.abandoned_directories(run_id)
                )
        if shape is not None and can.name_collisions is not None:
            self._collect_other_owners_machines(can.name_collisions, place, shape)
        return emptied == listed

    def _collect_orphans(self, provider: Provider, place: str, run_id: RunId) -> bool:
        """Record the provider's machines for `run_id` as orphans, unless the run is known here,
        or a program's state file lists them.

        They are destroyed if the user asked for that.  `place` says where the provider keeps its
        machines, which tells apart runs with the same id.  Return whether all are gone.  Raises
        RunHeld if a live process has locked the run.
        """
        who = f"provider {provider.kind}"
        listing = partial(checked_listing, provider, run_id)
        with ExitStack() as cleanup:
            if (locks := Capabilities.of(provider).locks) is not None:
                cleanup.enter_context(closing(locks.lock_run(run_id)))
            leases = start_call_in_thread(LISTING_TIMEOUT, who, "list its machines", listing)()
            # Check again whether the run is known, in case it started during the listing.  A run
            # creates its state folder before any machine, so this check cannot miss a new run.
            if _is_known_run(run_id, place):
                return False
            if store := _state_file_that_lists(leases):
                self._errors.append(
                    f"{who} has machines of an ended Python program, which may hold results or "
                    f"still bill; start the program again, or delete its state file {store} and "
                    f"any {store}.changes, so that `gc --yes` removes them"
                )
                return False
            for listed in leases:
                machine = listed.lease.lease_id
                alive = listed.state is LeaseState.LIVE
                orphan = Orphan(provider.kind, run_id, listed.identity.node, machine, alive)
                self._found[place, machine] = orphan
            if self._removes:
                for first in range(0, len(leases), AT_ONCE):
                    self._destroy_orphans_concurrently(
                        provider, place, leases[first : first + AT_ONCE]
                    )
            return all(self._found[place, one.lease.lease_id].removed for one in leases)

    def _destroy_orphans_concurrently(
        self, provider: Provider, place: str, leases: Sequence[ListedLease]
    ) -> None:
        who = f"provider {provider.kind}"
        answers = []
        for listed in leases:
            remove = partial(self._destroy_orphan, provider, place, listed)
            answers.append(
                start_call_in_thread(DRAIN_TIMEOUT, who, f"end {listed.lease.lease_id}", remove)
            )
        for answer in answers:
            try:
                answer()
            except StartFailed as error:
                self._errors.append(str(error))

    def _destroy_orphan(self, provider: Provider, place: str, listed: ListedLease) -> None:
        """Destroy a machine that belongs to no known run, and mark it as removed in the report."""
        _destroy_until_gone(partial(provider.destroy_lease, listed.identity, listed.lease.handle))
        key = place, listed.lease.lease_id
        self._found[key] = replace(self._found[key], removed=True)

    def _collect_other_owners_machines(
        self, provider: FindsNamesakes, place: str, shape: ClusterShape
    ) -> None:
        """Record the machines that carry this run's name, but are tagged as another user's.

        Destroy only those that the user has named with `gc --machine`.
        """
        who = f"provider {provider.kind}"
        listing = partial(provider.list_namesakes, shape)
        for namesake in start_call_in_thread(
            LISTING_TIMEOUT, who, "list other owners' machines", listing
        )():
            orphan = Orphan(
                provider.kind, namesake.run_id, namesake.node, namesake.machine, namesake.alive
            )
            self._foreign[place, namesake.machine] = orphan
            if namesake.machine in self._named:
                end = partial(
                    _destroy_until_gone, partial(provider.destroy_namesake, namesake.machine)
                )
                try:
                    start_call_in_thread(DRAIN_TIMEOUT, who, f"end {namesake.machine}", end)()
                    self._foreign[place, namesake.machine] = replace(orphan, removed=True)
                except StartFailed as error:
                    self._errors.append(str(error))


def _destroy_until_gone(destroy: Callable[[], bool]) -> None:
    """Call `destroy` until the machine is gone, and give up just before the caller's timeout."""
    deadline = time.monotonic() + DRAIN_TIMEOUT.total_seconds() - 2
    while not destroy():
        if time.monotonic() > deadline:
            raise ProviderError(
                "the removal timed out, and the machine still exists; try again, or remove it "
                "yourself at its provider"
            )
        time.sleep(1.0)
