"""Locks a run's folder for the reconciler, and maintains `run.json` for later processes.

That record decides which settings survive a new start, and which starts would harm the machines.
"""

import re
import shlex
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.spend import with_recorded_spend
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.api.jobs import with_row_order_from_status
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.connection import damaged_run_message
from cluster_reconciler.actors.runs.control.client.selection import current_directory, hint
from cluster_reconciler.actors.runs.control.errors import RequestRefused, RunKept
from cluster_reconciler.actors.runs.control.run_dir import projects
from cluster_reconciler.actors.runs.control.run_dir.archiving import archive_run_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    VERSION,
    RunFolder,
    RunOwner,
    RunRecord,
    is_generated_shape_file,
)
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.manager.changes.desired_shape import (
    describe_count_differences,
    takeover_shape,
    with_group_counts,
    with_scaled_counts,
)
from cluster_reconciler.actors.runs.manager.changes.live_settings import with_live_settings
from cluster_reconciler.actors.runs.resume.repair import apply_project_move, repair_state_file
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored
from cluster_reconciler.actors.store.moved import with_moved_paths
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction import secret_references as references
from cluster_reconciler.executors.redaction.secret_words import (
    mask_secret_arguments,
    node_secrets_to_mask,
    with_secrets_masked,
)
from cluster_reconciler.executors.support.durations import Unattended, format_duration
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import BootSpec, ClusterShape, NodeGroupId
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.vacancies import Vacancies

BACKGROUND_UNATTENDED = timedelta(hours=1)


class StoredRun:
    """Holds the lock on a run's folder, and keeps its `run.json` up to date.  It is thread-safe."""

    def __init__(self, folder: RunFolder, *, create: bool = True) -> None:
        """Lock the run's folder against other reconcilers.  Raises RequestRefused or OSError."""
        if why := folder.newer_format_error():
            raise RequestRefused(why)
        if not folder.acquire(create=create):
            holder = folder.pid() or "unknown"
            end = hint(folder, "down", anywhere=True)
            host = folder.remote_reconciler_host()
            where = f" on {host}" if host else ""
            run = StoredSource(folder).info()
            wait = f"get its results with {hint(folder, 'wait', anywhere=True)}, "
            raise RunKept(
                f"process {holder}{where} already manages this run ({run.name}): "
                f"{wait * run.finishes_jobs}end it with {end}, "
                "or give this cluster a `run_id` or a name of its own"
            )
        self.folder = folder
        ssh_agents.accept_shared_agents(folder.path, partial(hint, folder, "status", anywhere=True))
        self.record = self._written = self._earlier = folder.record()
        self.fault: str | None = None
        """The error from the last write of `run.json`, or None if that succeeded."""
        self._is_new = not folder.store.exists() and not (folder.path / "run.json").exists()
        self._lock = threading.RLock()

    def update_paths_if_project_moved(self, inform: Callable[[str], None]) -> None:
        """Update the run's paths if its project's folder has moved, and can be found.

        This serves `down`, which gets no shape file.  Call it before `config_for_cleanup`.
        """
        if (record := self.record) is None or (
            last := run_identity.stored_shape_file(record)
        ) is None:
            return
        old = Path(record.owner or record.first_file)
        new = projects.find_moved_shape_file(old, record.inode, record.name, current_directory())
        if new is None:
            return
        try:
            # Check that the moved shape file is trusted, since plug-ins are imported from its
            # folder.
            trusted_opener(str(new))
        except RequestRefused as refusal:
            inform(str(refusal))
            return
        move = Move(str(old.parent), str(new.parent))
        last = replace(last, file=str(new), shape=with_moved_paths(Stored(last.shape), move).shape)
        # Ignore a failure to save the new paths, so that `down` removes machines even on a full
        # disk.
        with suppress(RequestRefused):
            apply_project_move(self.folder, record, last, inform)
            paths = dict.fromkeys(("file", "first_file", "owner"), last.file)
            files = {last.file: run_identity.to_json_without_webhook_urls(last)}
            self.update(**paths, files=files, typed="", directory=move.path(record.directory))

    def config_for_cleanup(self) -> LoadedShape:
        """Return a configuration for cleaning up this run: its original settings, but no nodes.

        A cluster started with it destroys whatever machines the run still has.  Raises
        RequestRefused if `run.json` is damaged.
        """
        if (
            self.record is None
            or (loaded := run_identity.config_from_run_record(self.record)) is None
        ):
            raise RequestRefused(damaged_run_message(self.folder))
        run_identity.restore_connection_variables(loaded, self.record.environment)
        self.update(error=None, left=(), keeps_trying=False)
        shape = replace(loaded.shape, groups=())
        unattended = timedelta(0, self.record.unattended)
        # Use the default `swarm` settings.  The run's old listen address may be taken by now, and
        # no node has to connect during a cleanup.
        loaded = replace(loaded, shape=shape, swarm=type(loaded.swarm)())
        return replace(loaded, unattended=unattended, resolved_jobs=self.record.unattended_jobs)

    def rebuild_lost_state_file(self) -> None:
        """If the run's state file is missing or damaged, write a new one from the saved copy of its
        shape file.

        Call this before shutting the run down.  With no state file, the shutdown would destroy the
        machines without fetching their outputs.
        """
        last = run_identity.stored_shape_file(self.record)
        if last is None or read_stored_state(self.folder) is not None:
            return
        store = RunStore(self.folder.store)
        # Ignore disk errors.  The cluster uses the same state file later, and reports them then.
        with suppress(OSError):
            with suppress(FileNotFoundError):
                store.move_to(store.backup_path())
            stored = Stored(_shape_from_status(last.shape, StoredSource(self.folder).last_status()))
            if start := read_start_record(self.folder.store):
                stored = with_recorded_spend(stored, start)
            store.write(stored)

    def prepare_start(
        self,
        given: LoadedShape,
        unattended: Unattended | None,
        inform: Callable[[str], None],
        *,
        background: bool,
    ) -> tuple[LoadedShape, LoadedShape]:
        """Prepare to start or resume the run from the shape file `given`, and write `run.json`.

        Return `(file, start)`.  `file` is what the run's shape file says.  `start` is what to run:
        for a resumed run it also has the changes made by commands such as `scale`.

        `unattended`, if given, overrides the file's setting of that name.  Raises RequestRefused.
        """
        typed = projects.path_as_typed(given.file)
        given = run_identity.normalize_for_storage(given)
        record = self._earlier
        if record is not None:
            apply_project_move(self.folder, record, given, inform)
        stored = read_stored_state(self.folder)
        if record is None and not self._is_new:
            inform(f"{self.folder.path}/run.json cannot be read; rebuilding it from the shape file")
        if (
            record
            and record.owner
            and projects.changes_project(Path(record.owner), Path(given.file))
        ):
            # The run is moving to the project of the shape file `given`, so `given` must take
            # effect.  Drop its saved copy.  If that copy matched, `_merge_with_earlier_run` would
            # keep using the file from the last `apply`.
            others = {name: content for name, content in record.files.items() if name != given.file}
            record = replace(record, files=others)
        file, start = self._merge_with_earlier_run(given, record, stored, inform)
        limit = _unattended_time(start, unattended, background=background)
        jobs = start.resolve_jobs(unattended)
        if record is not None:
            _report_shorter_unattended(record, start.shape, limit, inform, finishes=jobs.finishes)
        self.record = RunRecord(
            VERSION,
            file.name,
            file.shape.run_id,
            file.file,
            given.file,
            background,
            limit.total_seconds(),
            datetime.now(UTC),
            run_identity.machine_locations(start),
            {
                loaded.file: run_identity.to_json_without_webhook_urls(loaded)
                for loaded in (given, file)
            },
            run_identity.to_json_without_webhook_urls(start.providers),
            run_identity.connection_variables(),
            directory=self._start_directory(given.file),
            owner=given.file,
            typed=typed,
            is_command=is_generated_shape_file(given.file),
            inode=projects.inode_of(Path(given.file).parent),
            unattended_jobs=jobs,
            default_provider=file.default_provider,
            unused=self._unused_providers(start),
        )
        if record is not None:
            self.record = _with_inherited_fields(
                self.record, record, stored, has_passes=file.has_passes
            )
            # Keep the previous shape file in `run.json` until the state file has the new shape.  A
            # takeover compares the node counts in `run.json` and the state file, and assumes that
            # any difference comes from a user's `scale`.
            self.update(file=record.file, files=self.record.files | record.files)
        self._given = given
        self.update()
        if self.fault and background and self._is_new:
            raise RequestRefused(
                f"{self.fault}; free some disk space (`gc --disk`), or set XDG_STATE_HOME"
            )
        return file, replace(start, unattended=limit, resolved_jobs=jobs)

    def _merge_with_earlier_run(
        self,
        given: LoadedShape,
        record: RunRecord | None,
        stored: Stored | None,
        inform: Callable[[str], None],
    ) -> tuple[LoadedShape, LoadedShape]:
        """Combine the shape file `given` with what was saved when the run was last active.  If the
        state file has lost job results, repair it too.

        Return `(file, start)`.  `file` is what the run's shape file says.  `start` is what to run:
        it also has the changes made by commands such as `scale`.  Raises RequestRefused.
        """
        start = file = given
        has_nodes = record is not None and record.may_have_nodes
        if record is not None and not has_nodes and run_identity.is_unrelated_run(given, record):
            inform(
                f"run {record.run_id} was last started from {record.file}; "
                "cleaning up what that run left behind"
            )
        elif not self._is_new and not (stored and stored.draining):
            file, start = _merge_user_changes(
                given, record, stored or StoredSource(self.folder).last_status(), inform
            )
            if stored is not None and (record is None or record.nodes_outlive_reconciler):
                _require_running_node_secrets(start, stored)
            last = run_identity.stored_shape_file(record)
            repair_state_file(self.folder, last or file, inform)
        if record is not None:
            start = _with_earlier_providers(start, record, stored)
        start = replace(
            start,
            providers={k: entry.with_pinned_defaults() for k, entry in start.providers.items()},
        )
        for name in sorted(start.providers.keys() - file.providers.keys()):
            inform(f"provider {name} is not in the file, and is still needed to end its machines")
        return file, start

    def _unused_providers(self, start: LoadedShape) -> tuple[str, ...]:
        """Return the declared providers that no group in `start` uses, and the run never used."""
        # `_earlier` is None if there was no readable `run.json`.  Unless the run is new, that file
        # was lost, so assume that the run has used every provider.
        if self._earlier is None:
            return tuple(sorted(start.unused_providers())) if self._is_new else ()
        used = self._earlier.providers.keys() - self._earlier.unused
        return tuple(sorted(start.unused_providers() - used))

    def _start_directory(self, file: str) -> str:
        """Return the directory to record as the one in which the run was started.

        A resumed run keeps its original directory, so that it stays with its project.  A new run
        gets the current directory.
        """
        if self._earlier is not None and file in self._earlier.files:
            return self._earlier.directory
        return str(current_directory() or "")

    def record_embedded_run(
        self,
        name: str,
        run_id: int,
        unattended: timedelta,
        program: str,
        jobs: UnattendedJobs = UnattendedJobs.TIMED,
    ) -> None:
        """Write `run.json` for a run that a Python program has defined in code, without a shape
        file.
        """
        self.record = RunRecord(
            VERSION,
            name,
            run_id,
            file="",
            first_file="",
            background=False,
            unattended=unattended.total_seconds(),
            started_at=datetime.now(UTC),
            places=(),
            files={},
            providers={},
            directory=str(current_directory() or ""),
            program=program,
            unattended_jobs=jobs,
        )
        self.update()

    def record_shape_file(
        self, file: LoadedShape, drain: timedelta, machines_last: float | None
    ) -> None:
        """Save in `run.json` that the run now uses this shape file.

        Two durations are saved with it.  `drain` is how long a shutdown may take.  `machines_last`
        is how many seconds rented machines stay up without a reconciler, if that is limited.
        """
        if commands := tuple(
            filter(None, (_masked_command(group.boot) for group in file.shape.groups))
        ):
            self.update(commands=commands)
        if not file.file:
            self.update(drain_seconds=drain.total_seconds(), machines_last=machines_last)
            return
        file = run_identity.normalize_for_storage(file)
        if file.file == self._given.file:
            self._given = file
        files = {
            loaded.file: run_identity.to_json_without_webhook_urls(loaded)
            for loaded in (self._given, file)
        }
        providers = self.record.providers if self.record else {}
        if self.record and (started := run_identity.config_from_run_record(self.record)):
            providers = run_identity.to_json_without_webhook_urls(
                with_live_settings(started, file).providers
            )
        lasts = (time.total_seconds() for time in run_identity.pod_output_lifetimes(file).values())
        unused = {*(self.record.unused if self.record else ())}
        self.update(
            unused=tuple(sorted(unused - file.shape.provider_names())),
            file=file.file,
            files=files,
            providers=providers,
            drain_seconds=drain.total_seconds(),
            machines_last=machines_last,
            outputs_last=min(lasts, default=None),
            **self._project_change_fields(Path(file.file)),
        )

    def _project_change_fields(self, file: Path) -> dict[str, object]:
        """Return the changes to `run.json` that assign the run to the project directory of `file`.

        `file` is a shape file that the user is applying.  The result is empty if the run stays with
        its current project.
        """
        origin = msgspec.convert(self.record, RunOwner, from_attributes=True)
        if not origin.is_project_replaced and not projects.changes_project(
            Path(origin.own_file), file
        ):
            return {}
        typed = (
            origin.typed
            if origin.typed and projects.canonical_path(origin.typed) == str(file)
            else ""
        )
        return {
            "owner": str(file),
            "typed": typed,
            "inode": projects.inode_of(file.parent),
            "directory": "",
        }

    def update(self, **fields: object) -> None:
        """Set these fields of `run.json`, and write the file if its content has changed.

        A failed write is retried at the next call.
        """
        with self._lock:
            self.record = replace(self.record, **fields) if self.record else None
            if self.record is not None and self.record != self._written:
                try:
                    self.folder.write_record(self.record)
                    self._written, self.fault = self.record, None
                except OSError as error:
                    self.fault = f"{self.folder.path}/run.json cannot be written: {error.strerror}"

    def end(self, left: Sequence[object] | None, error: str | None) -> None:
        """Release the run's lock, first archiving the run if all its machines were removed.

        `left` lists the machines that could not be removed, or is None if no removal was attempted.
        """
        if left is not None and not left:
            archive_run_folder(self.folder)
        elif left:
            self.update(left=tuple(map(str, left)), error=error, keeps_trying=False)
        self.folder.release()

    def undo_failed_start(self) -> None:
        """Clean up and unlock the run's folder after the run has failed to start.

        A new folder is deleted.  An existing folder gets its previous `run.json` back.
        """
        if self._is_new:
            self.folder.remove()
        elif self._earlier is not None:
            self.record = self._earlier
            self.update(error=None)
        self.folder.release()


def preview_takeover(
    given: LoadedShape, record: RunRecord, stored: Stored, unattended: Unattended | None
) -> LoadedShape:
    """Return the shape and settings that a new background reconciler would run after a takeover.

    This is a dry run of `StoredRun.prepare_start`: it writes nothing, but may raise RequestRefused.
    """
    _, start = _merge_user_changes(
        run_identity.normalize_for_storage(given), record, stored, lambda _: None
    )
    if record.nodes_outlive_reconciler:
        _require_running_node_secrets(start, stored)
    start = _with_earlier_providers(start, record, stored)
    providers = {name: entry.with_pinned_defaults() for name, entry in start.providers.items()}
    limit = _unattended_time(start, unattended, background=True)
    jobs = start.resolve_jobs(unattended)
    return replace(start, providers=providers, unattended=limit, resolved_jobs=jobs)


def _unattended_time(
    start: LoadedShape, option: Unattended | None, *, background: bool
) -> timedelta:
    """Return how long nodes outlive the reconciler, apart from jobs that run to their end."""
    default = _default_unattended_time(start) if background else timedelta(0)
    times = option, start.unattended, default
    return next(span for span in times if isinstance(span, timedelta))


def _with_inherited_fields(
    new: RunRecord, old: RunRecord, stored: Stored | None, *, has_passes: bool
) -> RunRecord:
    """Return the `new` run record, with the fields that carry over from `old` after a takeover."""
    kept = []
    if old.typed and projects.canonical_path(old.typed) == new.first_file:
        kept += ["typed"]
    if stored is not None and not stored.draining:
        kept += ["keep", "ended_services", "machines_last"]
    if old.pass_name and has_passes:
        kept += ["pass_name", "scheduled", "started_at", "environment"]
    return replace(new, **{name: getattr(old, name) for name in kept})


def _masked_command(boot: BootSpec) -> str:
    """Return the group's command line with secrets masked, including values from `env`."""
    secrets: tuple[str, ...] = ()
    with suppress(references.ReferenceUnresolved):
        known = references.without_unset_plain_variables(boot.env)
        secrets = node_secrets_to_mask(boot, references.resolve_env(known, boot.env_file))
    words = with_secrets_masked(boot.start_swactor_command), *mask_secret_arguments(boot.args)
    command, *args = (references.mask(word, secrets) for word in words)
    # Hide the `exec` that the `run` subcommand puts before the user's command.
    command = re.sub(r"^exec\s+", "", command)
    return f"{command} {shlex.join(args)}".strip()


def _default_unattended_time(loaded: LoadedShape) -> timedelta:
    """Return how long, by default, the nodes of a background run outlive a dead reconciler.

    This is the longest `time_limit` of a job, and at least one hour.  Jobs on rented machines do
    not count: they get their full time limit regardless of this value, so raising it would only pay
    for idle machines.
    """
    unrented = {name for name, entry in loaded.providers.items() if not kind_of(entry.kind).rents}
    lifecycles = (
        group.boot.lifecycle
        for group in loaded.shape.on_each_provider()
        if group.provider in unrented
    )
    limits = (
        lifecycle.time_limit
        for lifecycle in lifecycles
        if lifecycle and lifecycle.is_job and lifecycle.time_limit
    )
    return max([BACKGROUND_UNATTENDED, *limits])


def _merge_user_changes(
    given: LoadedShape,
    record: RunRecord | None,
    was: Stored | RunStatus,
    inform: Callable[[str], None],
) -> tuple[LoadedShape, LoadedShape]:
    """Merge the shape file `given` with the changes that the user made to the run before it was
    interrupted.

    Return `(file, start)`.  `file` is the shape file in force: `given`, or another file that the
    user switched to with `apply`.  `start` is what to run: `file` plus the effects of `scale` and
    `stop`.  Where the user has edited `given` since, the edit wins.

    `was` is the run's saved state or, if that is lost, its last saved status.
    """
    last = run_identity.stored_shape_file(record) or given
    file = given
    before = run_identity.stored_shape_file(record, given.file)
    if last.file != given.file and before is not None:
        if run_identity.is_unedited_file(before, given):
            file = last
            inform(
                f"{last.file} was applied to this run and is still in effect; "
                "`apply FILE` changes that"
            )
        else:
            inform(f"{given.file} was edited, so it replaces {last.file}, which was applied")
    running = was.shape if isinstance(was, Stored) else _shape_from_status(last.shape, was)
    shape = takeover_shape(running, with_scaled_counts(file.shape, last.shape, running))
    for text in describe_count_differences(file.shape, shape):
        inform(f"{text}; `apply` restores the count in the shape file")
    return file, replace(file, shape=shape, file=given.file)


def _shape_from_status(shape: ClusterShape, status: RunStatus) -> ClusterShape:
    """Reconstruct what a run was running from its last saved `status`, for when its state file is
    lost.

    Return `shape` with the node counts, `matrix` rows and stopped nodes that `status` shows.
    """
    shape = with_group_counts(shape, {group.group: group.count for group in status.groups})
    shape = with_row_order_from_status(status, shape)
    stopped = tuple(node.node for node in status.nodes if node.state == "stopped")
    return replace(shape, stopped=stopped, vacant=_skipped_node_indexes(status)).canonical()


def _skipped_node_indexes(status: RunStatus) -> Vacancies:
    """Return the gaps in each service's node numbers, such as 1 for `web-0` and `web-2`.

    If a group has more nodes than its count, its stopping nodes count as gone.
    """
    vacant = {}
    for group in (group for group in status.groups if not group.is_job):
        nodes = [node for node in status.nodes if node.group == group.group]
        if len(nodes) > group.count:
            nodes = [node for node in nodes if node.state != "stopping"]
        if len(nodes) == group.count:
            used = {natural_sort_key(node.node)[1] for node in nodes}
            vacant[NodeGroupId(group.group)] = tuple(
                i for i in range(max(used, default=0)) if i not in used
            )
    return vacant


def _require_running_node_secrets(start: LoadedShape, stored: Stored) -> None:
    """Raise RequestRefused if the secrets of a running node cannot be read.

    Without them the node cannot be reattached, and would stop.
    """
    specs = (stored.specs[attempt.spec] for attempt in stored.attempts if attempt.runs)
    running = {(spec.group_id, spec.provider) for spec in specs}
    groups = {group.group_id: group for group in start.shape.groups}
    for group in (
        start.shape.group_on(groups[name], at) for name, at in sorted(running) if name in groups
    ):
        env = stored.shape.version_of(group.group_id).filled_into(group.boot.env)
        try:
            secret_references.resolve_env(env, group.boot.env_file)
        except secret_references.ReferenceUnresolved as unresolved:
            reason = f"the nodes of {group.group_id} cannot be taken over: {unresolved.reason}"
            raise RequestRefused(reason) from None


def _with_earlier_providers(
    start: LoadedShape, record: RunRecord, stored: Stored | None
) -> LoadedShape:
    """Return the shape file `start`, plus any providers that were removed from it but may still
    have machines of the run.

    Raises RequestRefused if the file's changes would make those machines impossible to find.
    """
    if (earlier := run_identity.config_from_run_record(record)) is None:
        return start
    used = holding = earlier.providers.keys() - record.unused
    if stored is not None:
        used = {stored.specs[attempt.spec].provider for attempt in stored.attempts}
        holding = {
            stored.specs[attempt.spec].provider for attempt in stored.attempts if attempt.lease
        }
    if holding and stored is not None and start.owner != earlier.owner:
        raise _edit_hides_machines_error("owner has changed")
    places = run_identity.machine_locations(start)
    needed = {}
    providers = dict(start.providers)
    for name in sorted(used & earlier.providers.keys()):
        old = earlier.providers[name]
        new = start.providers.get(name)
        if old.location_id(name) not in places:
            needed[name] = old
        elif new is None:
            raise _edit_hides_machines_error(f"provider {name} was renamed")
        kind = kind_of(old.kind)
        if new is not None:
            new = new.with_pinned_defaults(old)
            # Reuse the run's earlier defaults, such as the Kubernetes context, so that its machines
            # can still be found.  Even a run with no recorded machines might have one, if the reply
            # to a create request was lost.
            if new.location_settings() == old.location_settings():
                providers[name] = new
        may_have_machines = (
            (name in holding) if kind.machines_stay else record.nodes_outlive_reconciler
        )
        if may_have_machines:
            run_identity.set_connection_variables(record.environment, kind.variables)
            was = old.location_settings()
            now = (new or old).location_settings()
            if key := next((key for key in was | now if was.get(key) != now.get(key)), None):
                raise _edit_hides_machines_error(f"providers.{name}.{key} has changed")
    return replace(start, providers=needed | providers)


def _edit_hides_machines_error(cause: str) -> RequestRefused:
    """Build the error for a shape file edit after which the run's machines may not be found."""
    advice = "undo that, or end them with `down` first"
    return RequestRefused(f"{cause}, so the machines of this run might not be found; {advice}")


def _report_shorter_unattended(
    record: RunRecord,
    shape: ClusterShape,
    limit: timedelta,
    inform: Callable[[str], None],
    *,
    finishes: bool,
) -> None:
    """Tell the user if nodes will now keep running without a reconciler for less time."""
    timed = [group for group in shape.groups if not (finishes and group.boot.is_job)]
    now = format_duration(limit) if limit else "0: the nodes end with this process"
    if record.finishes_jobs and any(group.boot.is_job for group in timed):
        inform(f"jobs could finish without a reconciler, but unattended is now {now}")
    elif timed and record.unattended > limit.total_seconds():
        before = format_duration(timedelta(seconds=record.unattended))
        inform(f"{'for services, ' * finishes}unattended was {before}, and is now {now}")
