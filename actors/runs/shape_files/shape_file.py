"""Loads a shape file: reads it, checks it, and makes the values that `up` needs."""

import os
import re
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from functools import partial
lazy from hashlib import blake2b
lazy from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.runs.shape_files.checks.controller import (
    ONLY_BY_UP,
    check_on_local_computer,
)
from cluster_reconciler.actors.runs.shape_files.checks.each_provider import CheckedPerProvider
from cluster_reconciler.actors.runs.shape_files.checks.inputs import (
    check_input_links,
    check_inputs,
    check_requirements,
)
from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    check_copied_files,
    check_output_folders,
    check_uncopied_paths,
    warn_of_unsaved_work,
)
from cluster_reconciler.actors.runs.shape_files.checks.rules import check_whole_file_rules
from cluster_reconciler.actors.runs.shape_files.checks.shell import check_background_job
from cluster_reconciler.actors.runs.shape_files.checks.uploaded_secrets import (
    check_uploaded_secrets,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.checks.variables import (
    inherits_env,
    warn_of_unpassed_variables,
)
from cluster_reconciler.actors.runs.shape_files.faults import (
    Caution,
    Fault,
    Hazard,
    LoggedNotice,
    ShapeFileError,
    UnresolvedReferenceWarning,
)
from cluster_reconciler.actors.runs.shape_files.hazards import Override, as_faults, remember_hazards
from cluster_reconciler.actors.runs.shape_files.schema import keys
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import SHORT_FORMS
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    EMPTY,
    referenced_files,
    spec_of,
    spec_on_other_provider,
)
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import (
    NotifyTarget,
    notify_targets_by_path,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.actors.runs.shape_files.syntax.reading import Opener, read_document
from cluster_reconciler.executors.kinds import BUILT_IN, DEFAULT, kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.paths import is_file_from_python, is_file_of_run
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.durations import FINISH, Unattended
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import (
    NEXT_GENERATION,
    ClusterShape,
    ProviderKind,
    RunId,
    RunNodeGroupSpec,
    ShapeRefused,
)
from cluster_reconciler.messages.default_kind import KEPT_SERVICE, as_default_job, unedited_services
from cluster_reconciler.messages.former_providers import Entries, has_independent_tasks
lazy from cluster_reconciler.actors.runs.shape_files.checks import provider_lists
lazy from cluster_reconciler.actors.runs.shape_files.checks.stored_inputs import services_by_default
lazy from cluster_reconciler.executors.kinds import slurm
lazy from cluster_reconciler.executors.kinds.factory import make_provider
lazy from cluster_reconciler.executors.provider import Provider, ProviderError
lazy from cluster_reconciler.executors.providers import started_files
lazy from cluster_reconciler.executors.providers.state_dir import default_state_dir, user_random_id


class LoadedShape(keys.ShapeFile, frozen=True, kw_only=True):
    """The content of a valid shape file, including the settings of every provider that it uses.

    `run_id` is None if the file gives only a name.  `shape.run_id` is always set.
    """

    file: str
    shape: ClusterShape
    run_id_line: int | None
    """The number of the line on which the shape file sets `run_id` or, failing that, `name`."""
    is_short: bool
    """Whether the shape file uses shorthand keys such as `env`, not only nested ones like
    `boot.env`.
    """
    warnings: tuple[Caution, ...] = ()
    """Warnings about probable mistakes in the shape file.  They are filled in only by `load_shape`,
    and are not saved with the run.
    """
    hazards: tuple[Hazard, ...] = ()
    """The hazards that `allow` does not name.  They are not saved with the run."""
    notify: tuple[NotifyTarget, ...] = ()
    finishes_jobs: bool = False
    """Whether the shape file says `unattended = "finish"`.  The `unattended` field is then None."""
    default_provider: str = ""
    """The value of `--provider` with which the file was loaded, if any."""
    elsewhere: dict[str, dict[str, RunNodeGroupSpec]] = field(default_factory=dict)
    """Holds the spec that a group would have under another `--provider`, by group and provider.

    A result is compared with the spec of the provider that ran the job, so that changing the
    provider makes no result stale.
    """
    unlisted: dict[str, Entries] = field(default_factory=dict)
    """Holds each job's settings on the providers that it does not use, but may once have listed."""
    default_kinds: tuple[str, ...] | None = None
    """The groups that set no `restart`, and whose results make them jobs in a new run.  It is None
    in what releases up to 0.11.0 have stored.
    """
    resolved_jobs: UnattendedJobs | None = None
    """What the jobs do, in the copy from which a stored run's providers are made."""
    inherits_env: bool = False
    """Whether local nodes inherit all variables, as those of `run` and of function calls do."""

    @property
    def has_passes(self) -> bool:
        """Return whether a provider sets `reconciler = "job"`, to run the reconciler in Slurm."""
        entries = map(self.providers.get, self.shape.provider_names())
        return any(entry and entry.settings.get("reconciler") for entry in entries)

    @property
    def unattended_jobs(self) -> UnattendedJobs:
        """Return what the run has resolved for its jobs, or else what the file asks for."""
        written = UnattendedJobs.chosen(self.unattended, self.finishes_jobs or None)
        return self.resolved_jobs or written

    def resolve_jobs(self, option: Unattended | None = None) -> UnattendedJobs:
        """Return what the jobs of a stored run do, if `--unattended` has the value `option`."""
        if option is not None:
            return UnattendedJobs.FINISH if option == FINISH else UnattendedJobs.TIMED
        if self.unattended_jobs is not UnattendedJobs.UNSET:
            return self.unattended_jobs
        return UnattendedJobs.FINISH_BY_DEFAULT if self.shape.job_groups() else UnattendedJobs.TIMED

    def for_comparison_with(self, new: LoadedShape) -> LoadedShape:
        """Leave out `unattended = "finish"` if the jobs of `new` finish without that line."""
        is_default = new.resolve_jobs() is UnattendedJobs.FINISH_BY_DEFAULT
        return replace(self, finishes_jobs=False) if is_default else self

    def shown_hazards(self) -> tuple[Hazard, ...]:
        """Return the hazards, without their place in a generated file, which no user has seen."""
        if is_file_of_run(self.file):
            return tuple(Hazard("run", each.text, name=each.name) for each in self.hazards)
        if is_file_from_python(self.file):
            # Name only the group, because the generated keys are not those that the user wrote.
            return tuple(
                Hazard(
                    "shape", each.text, re.sub(r"\.(boot|shape)\..*", "", each.path), name=each.name
                )
                for each in self.hazards
            )
        return self.hazards

    def hazard_faults(self) -> tuple[Fault, ...]:
        """Return the errors with which the hazards refuse a new run or a change of a run."""
        override = Override.ARGUMENT if is_file_from_python(self.file) else Override.KEY
        return as_faults(
            self.shown_hazards(), Override.OPTION if is_file_of_run(self.file) else override
        )

    def unused_providers(self) -> set[str]:
        """Return the names of the providers that the file defines, but that no group uses."""
        return {*map(str, self.providers)} - self.shape.provider_names()

    def where_groups_run(self) -> str:
        """Return a line such as "prepare runs on this computer; train runs on lab, then spot"."""
        here = DEFAULT if self.controller else "this computer"
        groups: dict[str, list[str]] = {}
        for group in self.shape.groups:
            names = (here if name == DEFAULT else name for name in group.provider_names)
            groups.setdefault(", then ".join(names), []).append(group.group_id)
        clauses = (
            f"{join_first_few(names)} {'runs' if len(names) == 1 else 'run'} on {place}"
            for place, names in groups.items()
        )
        return printable("; ".join(clauses))

    def where_results_wait(self) -> tuple[str, ...]:
        """Return messages that tell the user where a job's results will be kept if it finishes
        while no reconciler is running.

        The location depends on the provider.
        """
        groups: dict[str, list[str]] = {}
        for group in self.shape.on_each_provider():
            if (job := group.boot.lifecycle) and job.is_job and group.provider in self.providers:
                where = kind_of(self.providers[group.provider].kind).unattended_results_note(group)
                groups.setdefault(where, []).append(group.group_id)
        return tuple(
            f"without a reconciler, the results and outputs of {join_first_few(names)} wait {where}"
            for where, names in groups.items()
            if where
        )

    def make_providers(self) -> list[Provider]:
        """Create all providers that the file defines or uses, for `Cluster.start`.

        Raises:
            ProviderError: one cannot be made.  The others are closed again.
        """
        if self.controller and not is_controller():
            raise ProviderError(f"{self.file}: {ONLY_BY_UP}; use `up`, or remove `controller`")
        with ExitStack() as opened:
            made = [opened.enter_context(closing(self.make_provider(n))) for n in self.providers]
            opened.pop_all()
        return made

    def make_provider(self, name: str, *, names_table: bool = True) -> Provider:
        """Create the provider that the shape file calls `name`.  Raises ProviderError.

        If `names_table` is true, an error message says which provider in the file it is about.
        """
        entry = self.providers[ProviderKind(name)]
        of_the_file = self.file, self.name, self.unattended, self.unattended_jobs
        return make_provider(
            name,
            entry,
            *of_the_file,
            owner=self.owner,
            names_table=names_table,
            inherits_env=self.inherits_env,
            cloud_variables=tuple(v for p in self.providers.values() for v in p.key_variables()),
        )


class Loading(Struct, frozen=True):
    """The result of loading a shape file.  `loaded` is None if the file has errors."""

    file: str
    loaded: LoadedShape | None
    faults: tuple[Fault, ...]
    cautions: tuple[Caution, ...]
    files: tuple[str, ...] = ()
    """The other files that the shape file depends on.  They are listed even if it has faults."""
    nodes: int = 0
    """The number of nodes that the file asks for."""

    def with_hazards_as_faults(self) -> Loading:
        """Return the result for a new run or a change of a run, which a hazard refuses."""
        hazards = [each for each in self.cautions if isinstance(each, Hazard)]
        if not hazards:
            return self
        faults = sorted((*self.faults, *as_faults(hazards, Override.KEY)), key=_position_sort_key)
        cautions = (each for each in self.cautions if not isinstance(each, Hazard))
        return replace(self, loaded=None, faults=tuple(faults), cautions=tuple(cautions))


def load_shape(path: str | os.PathLike[str], *, provider: str | None = None) -> LoadedShape:
    """Read and check a shape file in TOML, YAML or JSON.  Its run id is the one that `up` uses.

    `provider` is for the groups that name none, like `--provider`.  A hazard is only among the
    `warnings` here, and refuses the start of a new run with this shape.

    Raises:
        ShapeFileError: the file cannot be read, or has faults.
    """
    loaded = load_for_python_api(os.fsdecode(path), provider)
    # Mark the default jobs, because only `Cluster.start` will know the program's state file.
    groups = tuple(
        as_default_job(g) if g.boot.is_job and g.group_id in (loaded.default_kinds or ()) else g
        for g in loaded.shape.groups
    )
    return replace(loaded, groups=groups, shape=replace(loaded.shape, groups=groups))


def load_for_python_api(file: str, provider: str | None, store: str = "") -> LoadedShape:
    """Load and validate a shape file for the Python API.  Raises ShapeFileError.

    `store` is the path of a state file whose run the program may take over.
    """
    loading = load(file, starts=True, has_own_store=True, store=store, provider=provider)
    if loading.loaded is None:
        refused = loading.with_hazards_as_faults()
        raise ShapeFileError(refused.faults, refused.cautions)
    for group in loading.loaded.shape.groups:
        remember_hazards(group, loading.loaded.hazards)
    # Make the path absolute, so that plug-ins and secrets beside the shape file are still found
    # after the program changes its working directory.
    return replace(loading.loaded, file=os.path.abspath(file), warnings=loading.cautions)


def load(
    file: str,
    *,
    starts: bool = False,
    has_own_store: bool = False,
    store: str = "",
    needs_inputs: bool = True,
    checks_staleness: bool = False,
    provider: str | None = None,
    samples_grids: bool = False,
    advises: bool = True,
    opener: Opener | None = None,
    shell_variables: frozenset[str] | None = None,
    plain_values: dict[str, str] | None = None,
) -> Loading:
    """Read and validate a shape file.  Errors are returned in the result, not raised.

    Args:
        starts: a run is about to start from the file.  This adds checks, and allows writing to
            the state directory.
        has_own_store: the caller may save the run's state outside the state directory, so
            finding no state there does not prove that the run is new.
        store: the path of that state file, if it is known.
        needs_inputs: an unusable path in `inputs` or `env_file` is a fault, not just a notice.
        checks_staleness: the caller looks for edits, so a run's stored rows and hosts must not
            stand in for a file that cannot be read.
        provider: the provider of the groups that name none.
        samples_grids: do not expand a large `matrix`.  The shape then lacks most of its tasks.
        advises: look for probable mistakes.  Without that, the cautions are incomplete.  Pass
            False if nothing will be uploaded, because the search for secrets has no time limit.
        opener: opens the file, as for `open`.
        shell_variables: the names of the user's variables, if they are not this process's.
        plain_values: the values to check for `plain-env:NAME`, in place of this process's.
    """
    document = read_document(file, opener)
    document.is_from_options, document.default_provider = is_file_of_run(file), provider or ""
    document.samples_grids, document.advises = samples_grids, advises
    document.shell_variables, document.plain_values = shell_variables, plain_values or {}
    document.may_take_over = starts and not checks_staleness
    loaded, files, nodes = None, list[str](), 0
    if document.tree is not None:
        check = partial(
            _check_document,
            store,
            starts=starts,
            has_own_store=has_own_store,
            needs_inputs=needs_inputs,
        )
        each = _check_with_kept_services(document, check)
        document = each.document
        checked = each.first
        # Validate the `copy` folders once, not for each provider in a list, because all of a job's
        # providers get the same files.
        check_copied_files(document, checked, starts=starts, is_whole=True)
        if checked.file.controller and not is_controller():
            check_on_local_computer(document, starts=starts and not has_own_store)
        if checked.lists:
            provider_lists.check_provider_lists(each, is_whole=True)
        loaded = _build_loaded_shape(document, each, starts=starts) if not document.faults else None
        if loaded:
            check_input_links(document, checked, loaded.shape)
            check_uploaded_secrets(document, checked, loaded.shape, loaded)
            check_uncopied_paths(document, checked, loaded.shape, starts=starts)
        loaded = (
            _set_up_slurm_reconciler(document, loaded) if loaded and loaded.has_passes else loaded
        )
        for text in loaded.where_results_wait() if loaded and loaded.finishes_jobs else ():
            document.add_notice(("unattended",), text)
        if loaded:
            _warn_of_unused_providers(document, checked, loaded)
        if starts and loaded is not None:
            started_files.remember_started_shape_file(file)
            _drop_cautions_of_unused_providers(document, loaded)
        loaded = _drop_allowed_hazards(document, checked.file.allow, loaded)
        files += (path for entry in each.providers.values() for path in entry.watched_files())
        files += document.matrix_tables.values()
        for path, group in checked.groups.items():
            nodes += group.count
            for table in each.group_tables_by_provider(path).values():
                files += referenced_files(file, table, each.providers[table.provider])
    # A fault in a YAML alias is found wherever the alias is used: report it once.
    faults = {(fault.line, fault.column, fault.found): fault for fault in reversed(document.faults)}
    sorted_faults = sorted(faults.values(), key=_position_sort_key)
    cautions = sorted(document.cautions, key=_position_sort_key)
    return Loading(
        file, loaded, tuple(sorted_faults), tuple(cautions), tuple(dict.fromkeys(files)), nodes
    )


def _check_with_kept_services(
    document: Document, check: Callable[[Document], tuple[Document, CheckedFile]]
) -> CheckedPerProvider:
    """Validate a shape file.  A group that is a job only by default stays a service while its run
    has it as one, and it is unedited.  Otherwise an upgrade would restart its nodes.
    """
    as_jobs = CheckedPerProvider(document, check)
    paths = as_jobs.first.default_kinds
    if not (paths and (stores := _find_state_files(as_jobs.first.file))):
        return as_jobs

    def check_with(services: frozenset[str]) -> CheckedPerProvider:
        return CheckedPerProvider(replace(document, kept_services=services), check)

    stored = [group for group in services_by_default(stores) if group.group_id in paths]
    if not stored:
        return as_jobs
    # A rule for jobs must not prevent the takeover of a service.
    each = check_with(frozenset(g.group_id for g in stored)) if as_jobs.document.faults else as_jobs
    draft = each.document.copy_for_check()
    loaded = None if draft.faults else _build_loaded_shape(draft, each, starts=False)
    if not (loaded and (kept := unedited_services(loaded.shape.groups, stored))):
        return as_jobs
    each = check_with(kept)
    for name in kept:
        each.document.add_notice(paths[name], KEPT_SERVICE)
    return each


def _check_document(
    store: str,
    unchecked: Document,
    *,
    starts: bool,
    has_own_store: bool,
    needs_inputs: bool,
) -> tuple[Document, CheckedFile]:
    """Validate a parsed shape file in which each group has a single provider.

    Return a copy of the document with any errors added, and the checked settings.  `load` explains
    the options.
    """
    document = unchecked.copy_for_check()
    checked = CheckedFile(document)
    check_whole_file_rules(document, checked)
    refuses = starts and not has_own_store
    stores = partial(_find_state_files, checked.file)

    for path, group in checked.groups.items():
        check_background_job(document, path, group)
    check_output_folders(document, checked, refuses=refuses, is_stored=lambda: bool(stores()))
    check_inputs(
        document, checked, takes_over=lambda: not needs_inputs or (starts and bool(stores()))
    )
    check_requirements(document, checked, is_needed=needs_inputs, store=store)
    if starts and not document.faults:
        warn_of_unsaved_work(document, checked)
        warn_of_unpassed_variables(document, checked)
    return document, checked


def _drop_allowed_hazards(
    document: Document, allow: Collection[str], loaded: LoadedShape | None
) -> LoadedShape | None:
    """Remove the hazards that `allow` names from the document, and give `loaded` the others."""

    def is_allowed(hazard: Hazard) -> bool:
        # The user's shell has already expanded the arguments of `run` as the user wants them.
        return hazard.name in allow or (document.is_from_options and ".args" in hazard.path)

    document.cautions = [
        each for each in document.cautions if not (isinstance(each, Hazard) and is_allowed(each))
    ]
    hazards = (each for each in document.cautions if isinstance(each, Hazard))
    return loaded and replace(loaded, hazards=tuple(sorted(hazards, key=_position_sort_key)))


def _warn_of_unused_providers(
    document: Document, checked: CheckedFile, loaded: LoadedShape
) -> None:
    """Add a notice if groups run on this computer by default, while a declared provider is idle."""
    unused = sorted(loaded.unused_providers() - {DEFAULT})
    if unused and checked.movable and not document.default_provider:
        groups = [checked.groups[path].group_id for path in checked.movable]
        text = (
            f"no group uses {join_first_few(unused)}, and this computer runs "
            f"{join_first_few(groups)}; to use that provider, write provider = {quoted(unused[0])} "
            f"in a group, or add --provider {unused[0]}"
        )
        document.add_caution(("providers", unused[0]), printable(text), LoggedNotice)


def _drop_cautions_of_unused_providers(document: Document, loaded: LoadedShape) -> None:
    """Remove warnings about missing secrets of providers that no group uses."""
    unused = tuple(f"providers.{name}." for name in loaded.unused_providers())
    document.cautions = [
        caution
        for caution in document.cautions
        if not (isinstance(caution, UnresolvedReferenceWarning) and caution.path.startswith(unused))
    ]


def _set_up_slurm_reconciler(document: Document, loaded: LoadedShape) -> LoadedShape | None:
    """Validate `reconciler = "job"`, and return the shape with its jobs set to finish unattended.

    If other settings conflict with it, add errors to `document` and return None.
    """
    if loaded.unattended is not None:
        cause = 'with reconciler = "job", jobs always run to their end'
        document.report_conflict(("unattended",), cause, "remove `unattended`")
    name = next(n for n, entry in loaded.providers.items() if "reconciler" in entry.settings)
    key_path = "providers", name, "reconciler"
    for group in loaded.shape.groups:
        if group.providers:
            cause = f"{group.group_id} lists providers, so it needs a reconciler that stays up"
            remedy = "remove reconciler and use a `controller`, or name one provider"
            document.report_conflict(key_path, cause, remedy)
        elif why := slurm.why_reconciler_job_unusable(group, loaded.providers[group.provider]):
            document.report_conflict(key_path, *why)
    return None if document.faults else replace(loaded, finishes_jobs=True)


def _find_state_files(file: keys.ShapeFile) -> list[Path]:
    """Find the state file of each run that has the shape file's run id.

    The folder layout is duplicated from `control.run_dir.folder`, because this package may not
    import that module.
    """
    try:
        return [*default_state_dir().glob(f"runs/{_run_id(file, starts=False)}-*/store.json")]
    except OSError, ProviderError:
        return []


def _position_sort_key(finding: Fault | Caution) -> tuple[int, int, str]:
    """Return a key that sorts errors and warnings by their place in the shape file."""
    return finding.line or 0, finding.column or 0, finding.path


def shape_with_next_generation(old: ClusterShape, new: LoadedShape) -> ClusterShape:
    """Return the shape of the file `new`, with the version number (`generation`) that it needs to
    replace `old`.

    A number that the file sets explicitly is kept.  Otherwise an unchanged shape gets
    `old.generation`, and a changed shape gets the next number.
    """
    if new.generation != NEXT_GENERATION:
        return new.shape
    same = replace(new.shape, generation=old.generation)
    return same if same == old else replace(same, generation=old.generation + 1)


def _build_loaded_shape(
    document: Document, each: CheckedPerProvider, *, starts: bool
) -> LoadedShape | None:
    """Build a `LoadedShape` from a shape file's validated settings.

    If they do not describe a cluster that can run, add an error to `document` and return None.
    """
    checked = each.first
    file, tables = checked.file, checked.groups.values()
    groups = [
        each.build_group_spec(path, partial(spec_of, document.file)) for path in checked.groups
    ]
    try:
        run_id = _run_id(file, starts=starts)
        shape = ClusterShape(run_id, file.generation, groups, file.limits, budget=file.budget)
        shape = shape.canonical()
    except ShapeRefused as refused:
        document.add_fault((), "a shape that can run", str(refused))
        return None
    providers = {name: entry.without_defaults() for name, entry in each.providers.items()}
    known = file.run_id if file.name else run_id
    file = replace(file, notify=tuple(notify_targets_by_path(file.notify).values()))
    finishes_jobs = isinstance(file.unattended, str)
    file = replace(file, unattended=None) if finishes_jobs else file
    return LoadedShape(
        **asdict(replace(file, groups=shape.groups, run_id=known, providers=providers)),
        file=document.file,
        shape=shape,
        finishes_jobs=finishes_jobs,
        default_provider=document.default_provider,
        elsewhere=_specs_on_other_providers(document.file, each),
        unlisted={
            group.group_id: each.settings_on_unused_providers(path, partial(spec_of, document.file))
            for path, group in zip(checked.groups, groups, strict=True)
            if has_independent_tasks(group) and each.providers.keys() != {DEFAULT}
        },
        default_kinds=tuple(checked.default_kinds),
        inherits_env=inherits_env(document, checked),
        run_id_line=document.line_of(("run_id",)) or document.line_of(("name",)),
        is_short=any(
            table.short.get(name) not in EMPTY for name in SHORT_FORMS for table in tables
        ),
    )


def _specs_on_other_providers(
    file: str, each: CheckedPerProvider
) -> dict[str, dict[str, RunNodeGroupSpec]]:
    """Return the spec that each group would have on each other provider, for staleness checks.

    The result is `{group: {provider: spec}}`.  It includes built-in kinds, because they can run
    jobs without a `[providers.NAME]` table.
    """
    has_settings = any(entry.settings for entry in each.providers.values())
    entries = {name: ProviderEntry(name) for name in (BUILT_IN if has_settings else [DEFAULT])}
    entries |= each.providers
    return {
        group.group_id: {
            name: spec_on_other_provider(file, group, entries[group.provider], entry)
            for name, entry in entries.items()
            if name != group.provider
        }
        for group in (each.first.without_defaults[path] for path in each.first.movable)
        if len(entries) > 1
    }


def _run_id(file: keys.ShapeFile, *, starts: bool) -> RunId:
    """Return the shape file's `run_id`.  If it sets none, derive the id from its `name`, or else
    use 1.
    """
    if file.run_id is not None or not file.name:
        return RunId(1) if file.run_id is None else file.run_id
    return run_id_from_name(file.name, create=starts, owner=file.owner)


def run_id_from_name(name: str, *, create: bool, owner: str = "") -> RunId:
    """Compute a run's id by hashing its name with its owner, so that two users can choose the same
    name.

    If `owner` is empty, the user is identified by a random value kept in their state directory.
    Pass `create=True` when starting a run, to generate that value if it is missing.  Raises
    ShapeRefused if that fails.
    """
    try:
        user = f"owner {owner}" if owner else user_random_id(create=create)
    except ProviderError as error:
        if create:
            raise ShapeRefused(str(error)) from error
        user = ""
    return RunId(int.from_bytes(blake2b(f"{user} {name}".encode(), digest_size=6).digest()))
