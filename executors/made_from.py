"""Computes the fingerprints of what a group gives its jobs: code, variables and data.

The same code serves the start of a job and the later question whether its result is current.  It
reads files, so the driver's thread must not call it.  Whatever cannot be read is unknown (None).
"""

import hashlib
import os
import stat
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.node.trees.listing import Tree
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.secret_references import (
    PLAIN_ENV,
    ReferenceUnresolved,
    mask,
    resolve,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import (
    HARMLESS_NAME,
    mask_secrets_except_login_keys,
    secret_values,
)
from cluster_reconciler.executors.sources import fingerprints, listings, workdir_code
from cluster_reconciler.executors.sources.input_hashes import (
    UNREADABLE,
    FileHashCache,
    InputFiles,
    InputHasher,
    InputHashScan,
    combine_input_hashes,
    scan_metadata,
)
from cluster_reconciler.executors.sources.listings import Listing, is_editor_or_desktop_file
from cluster_reconciler.messages import (
    BootSpec,
    DesiredNodeShape,
    LogicalNodeSpec,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.matrix import MatrixFiles, Row
from cluster_reconciler.messages.records import MIXED, STAMPED, Fingerprints, MadeFrom, Settings
from cluster_reconciler.messages.row_files import RowFiles
from cluster_reconciler.messages.spec_changes import COPY
from cluster_reconciler.messages.verdicts import CodeGaps, FolderDiff
lazy from cluster_reconciler.executors.providers.kubernetes import template_digest
lazy from cluster_reconciler.executors.sources import code

WAIT_S = 2.0
CACHE = "input-hashes"
REMEMBERED_FILES_MAX = 3 * listings.FILES_MAX
STORED_FILES_MAX = 10 * listings.FILES_MAX
"""No more listings of inputs are stored once they name this many files in all.  If each task adds a
file to its input, they would grow with the square of the tasks.
"""


class Sources(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The locations of a node group's code, `.env` files and input data.

    With these, the files can be checked for changes without the user's configuration file.
    """

    command: str | None = None
    """The digest of the group's command."""
    settings: Settings | None = None
    copy: str = ""
    left_out: tuple[str, ...] = ()
    """The patterns and absolute paths that are not copied."""
    left_out_paths: tuple[str, ...] = ()
    """The paths that `relative_to` took out of `left_out`, where they would pass for patterns."""
    has_workdir: bool = False
    workdir: str = ""
    """The `workdir`, if its code is to be looked for on this machine."""
    scripts: tuple[str, ...] = ()
    """The paths, relative to `workdir`, at which the command may find a script."""
    arguments: tuple[str, ...] = ()
    """The other paths that the command may name, such as those of its settings and data."""
    env_file: tuple[str, ...] = ()
    env_names: tuple[str, ...] = ()
    """The variables that override those of `env_file`."""
    secret_files: tuple[str, ...] = ()
    """The real paths that the shape file names with `file:`.  Records do not store them."""
    inputs: dict[str, str] = {}
    outputs_to: str = ""
    matrix_files: MatrixFiles | None = None
    row_files: RowFiles | None = None
    elsewhere: dict[str, Sources] = {}
    """The group's sources under each provider's defaults, by the provider's name."""

    def input_files(self) -> dict[str, InputFiles]:
        """Return each input's files.  An outputs folder that lies inside an input is excluded."""
        files = {name: InputFiles(path) for name, path in self.inputs.items()}
        if files and self.outputs_to:
            outputs = Path(self.outputs_to)
            # Resolve symlinks in the parent only.  If `data/outputs` is a symlink to another disk,
            # it must still count as lying inside the input `data`.
            above = Path(os.path.realpath(outputs.parent))
            for name, path in self.inputs.items():
                if above.is_relative_to(os.path.realpath(path)):
                    files[name] = InputFiles(path, str(above / outputs.name))
        return files

    def relative_to(self, folder: str) -> Sources:
        """Return a copy in which the paths inside `folder` are relative to that folder."""

        def relative(path: str) -> str:
            return os.path.relpath(path, folder) if Path(path).is_relative_to(folder) else path

        return replace(
            self._with_converted_paths(relative),
            left_out=tuple(entry for entry in self.left_out if not os.path.isabs(entry)),
            left_out_paths=tuple(map(relative, filter(os.path.isabs, self.left_out))),
        )

    def with_absolute_paths(self, folder: str) -> Sources:
        """Return a copy in which relative paths are made absolute, starting from `folder`."""

        def absolute(path: str) -> str:
            return os.path.abspath(os.path.join(folder, path))

        left_out = (*self.left_out, *map(absolute, self.left_out_paths))
        return replace(self._with_converted_paths(absolute), left_out=left_out, left_out_paths=())

    def _with_converted_paths(self, convert: Callable[[str], str]) -> Sources:
        """Return a copy with `convert` applied to the paths of code, data, `.env` and outputs."""
        files = self.matrix_files
        named = self.row_files
        return replace(
            self,
            matrix_files=files and replace(files, folder=convert(files.folder)),
            row_files=named and replace(named, folder=convert(named.folder)),
            copy=self.copy and convert(self.copy),
            workdir=self.workdir and convert(self.workdir),
            outputs_to=self.outputs_to and convert(self.outputs_to),
            env_file=tuple(map(convert, self.env_file)),
            inputs={name: convert(path) for name, path in self.inputs.items()},
        )


def sources_of(
    spec: RunNodeGroupSpec | LogicalNodeSpec, command: str | None, left_out: Sequence[str] = ()
) -> Sources:
    """Return the locations of the code, `.env` files and input data that `spec` uses.

    `command` is the hash of its command, and `left_out` lists what is not copied to nodes.
    """
    boot = spec.boot
    workdir = os.path.expanduser(spec.shape.options.get("workdir", ""))
    return Sources(
        command=command,
        copy=spec.shape.options.get(COPY, ""),
        left_out=tuple(left_out),
        has_workdir=bool(workdir),
        workdir=workdir,
        scripts=workdir_code.script_paths(boot) if workdir else (),
        arguments=workdir_code.argument_paths(boot) if workdir else (),
        env_file=tuple(boot.env_file),
        matrix_files=boot.matrix_files,
        row_files=boot.row_files,
        env_names=tuple(sorted(boot.env)) if boot.env_file else (),
        inputs=dict(boot.lifecycle.inputs) if boot.lifecycle else {},
        outputs_to=boot.lifecycle.outputs_to if boot.lifecycle and boot.lifecycle.outputs else "",
    )


def per_task_files_of(spec: LogicalNodeSpec) -> InputFiles | None:
    """Return the input files that the `files` or `row_files` setting selects for this task."""
    if not (spec.boot.has_own_files and spec.values):
        return None
    matched = spec.boot.matrix_files
    files = sweep_input_files(matched, spec.boot.row_files, [spec.values])
    value = spec.values.get(matched.variable, "") if matched else ""
    return replace(files, value=value, is_of_one_task=True)


def sweep_input_files(
    matched: MatrixFiles | None, named: RowFiles | None, rows: Iterable[Row]
) -> InputFiles:
    """Return the per-task input files of a whole sweep.

    These are the files that match the `files` setting (`matched`), and those that the `rows` name
    under `row_files` (`named`).  At least one of the two must be set.
    """
    either = named or matched
    assert either is not None
    cells = named.paths_in_rows(rows) if named else ()
    return InputFiles(either.folder, matched=matched, named=named, cells=cells)


class TaskFileHashes:
    """Holds the hashes of a group's per-task input files, and selects those of a single task."""

    def __init__(self, files: InputFiles, matches: Listing, named: Listing) -> None:
        self._files = files
        self._named = named
        self._paths = sorted(named)
        self.by_value: dict[str, Listing] = {}
        """The matches of `files`, by the value of the tasks that get them."""
        if files.matched:
            for path, content in matches.items():
                self.by_value.setdefault(files.matched.value_of(path), {})[path] = content

    def file_hashes_for_row(self, row: Row) -> Listing:
        """Return the hashes, by path, of the input files of the task that runs this matrix row."""
        listing: Listing = {}
        if matched := self._files.matched:
            listing |= self.by_value.get(row.get(matched.variable, ""), {})
        if named := self._files.named:
            for cell in named.paths_in_row(row).values():
                listing |= {path: self._named[path] for path in self._files_at_path(cell)}
        return listing

    def _files_at_path(self, cell: str) -> list[str]:
        """Return the files at a path from a matrix row: one file, or all files in a folder."""
        if cell in self._named:
            return [cell]
        folder = cell.removesuffix("/")
        first = bisect_left(self._paths, f"{folder}/")
        # "0" is the character after "/", so this slice has exactly the paths inside the folder.
        return self._paths[first : bisect_left(self._paths, f"{folder}0")]


def recorded_settings_of(
    boot: BootSpec, count: int, *, is_matrix: bool, shape: DesiredNodeShape | None = None
) -> Settings:
    """Return the settings that go into a job's record, to tell later whether its result is stale.

    `count` is the number of nodes in the job's group.
    """
    together = bool(boot.lifecycle and boot.lifecycle.together)
    passed_on = {name: value for name, value in boot.env.items() if value.startswith(PLAIN_ENV)}
    return Settings(
        count=1 if is_matrix and not together else count,
        together=together,
        shell="" if boot.shell in {"", "/bin/sh"} else mask_secrets_except_login_keys(boot.shell),
        env={name: _variable_digest(name, value) for name, value in passed_on.items()},
        outputs=boot.lifecycle.listed_outputs if boot.lifecycle else (),
        has_mounts=bool(boot.mounts),
        shards=boot.matrix_files.shards if boot.matrix_files else 0,
        requirements=boot.lifecycle.requirements_digest if boot.lifecycle else "",
        install=tuple(boot.lifecycle.install) if boot.lifecycle else (),
        copy_exclude=tuple(boot.copy_exclude),
        counts_added_data=True,
        pod_template=_pod_template_digest(shape) if shape and shape.image else None,
    )


def _pod_template_digest(shape: DesiredNodeShape) -> str | None:
    if not (template := shape.options.get("pod_template")):
        return ""
    return template_digest.template_digest(template)


def _variable_digest(name: str, reference: str) -> str | None:
    """Hash the value that a job's environment variable gets from a `plain-env:` reference.

    Return None if the referenced variable is unset, and "" if the value looks secret.
    """
    try:
        value = resolve(reference)
    except ReferenceUnresolved:
        return None
    secrets = secret_values({name: value}, HARMLESS_NAME)
    if value in secrets:
        return ""
    return hashlib.sha256(ascii(mask(value, secrets)).encode()).hexdigest()[:16]


def without_input_and_env_paths(boot: BootSpec) -> BootSpec:
    """Return the startup settings `boot` without the paths of input data and `.env` files.

    Moving the project then leaves the settings' hash unchanged.  The files are hashed separately.
    """
    lifecycle = boot.lifecycle
    lifecycle = lifecycle and replace(lifecycle, inputs=dict.fromkeys(lifecycle.inputs, ""))
    return replace(boot, env_file=(), lifecycle=lifecycle)


class InputUse(Struct, frozen=True, kw_only=True):
    """Says how and when a finished job got one input, to detect changes to it during the job."""

    node: str
    source: str
    fingerprint: str | None
    """The fingerprint that was recorded at the job's start."""
    since: datetime
    """The earliest time at which the job can have got the data."""
    is_linked: bool
    """Whether the job read the user's own files, and not copies."""
    is_late: bool = False
    """Whether the data could not be scanned right at the job's end."""
    results: str = ""
    """The folder in which an earlier reconciler may have stored the listing of `fingerprint`."""


class Fingerprinter:
    """Hashes the code, variables and data of groups, and names changed files.  Thread-safe."""

    def __init__(
        self,
        report: Callable[[str], object] = lambda _line: None,
        warn: Callable[[str], object] | None = None,
    ) -> None:
        """Set the callbacks that show messages to the user.

        Args:
            report: called when a job's input data takes long to hash, and for other hints.
            warn: called when that data changed while the job ran.  The default is `report`.
        """
        self._report, self._warn = report, warn or report
        self._stop, self._lock = threading.Event(), threading.Lock()
        self._inputs: dict[InputFiles, InputHasher] = {}
        self._known: dict[InputFiles, FileHashCache] = {}
        self._reported: set[str] = set()
        self._listings: dict[str, Listing] = {}
        """The listings by fingerprint, the least recently computed first."""
        self._by_stamp: dict[str, str] = {}
        """The fingerprint of the data behind each stamp that a scan has seen."""
        self._stored_files = 0
        self._cache: Path | None = None
        with suppress(ProviderError):
            self._cache = default_state_dir() / CACHE

    def current_fingerprints(
        self,
        sources: Sources,
        snapshot: str = "",
        wait_s: float | None = WAIT_S,
        *,
        may_reuse: bool = False,
    ) -> Fingerprints:
        """Return the current hashes of a job's code, command, variables and input data.

        Args:
            snapshot: a saved copy of the code, to use in place of the current files.
            wait_s: how long to wait for each input.  After that, its hash is given as None, and
                hashing continues in the background.
            may_reuse: accept recent hashes of a folder with many files.  They may miss a change,
                so never use this to decide whether a job's result is stale.
        """
        scans = {
            name: self.hash_input(files, wait_s, may_reuse=may_reuse)
            for name, files in sources.input_files().items()
        }
        return Fingerprints(
            code=self._code_fingerprint(sources, snapshot),
            workdir=self._workdir_fingerprint(sources),
            command=sources.command,
            env_file=env_file_digest(sources),
            inputs={name: scan.fingerprint if scan else None for name, scan in scans.items()},
        )

    def unchecked_workdir_code(
        self, sources: Sources, now: Fingerprints, times: workdir_code.JobTimes
    ) -> CodeGaps:
        """Return the code files in a job's `workdir` whose edits would not make it stale.

        These are the files that the job's current hashes, `now`, do not cover.
        """
        if not now.workdir:
            return CodeGaps()
        listing = self._listings.get(now.workdir, {})
        left_out = (*sources.left_out, *_separately_checked_paths(sources))
        return workdir_code.find_unchecked_code(
            sources.workdir, listing, left_out, sources.arguments, times
        )

    def hash_input(
        self, source: InputFiles, wait_s: float | None, *, may_reuse: bool = False
    ) -> InputHashScan | None:
        """Hash the file or folder `source`.  Return None if that fails or exceeds `wait_s` seconds.

        The timeout works even if the disk hangs.  With `may_reuse`, a folder with many files is not
        hashed again if that was done recently.
        """
        whole = replace(source, value="", cells=(), is_of_one_task=False)
        known = self._known.setdefault(whole, FileHashCache(whole, self._cache, self._stop))
        hashed = self._inputs.setdefault(source, InputHasher(source, known, self._stop))
        wait = partial(hashed.scan, time.monotonic(), may_reuse=may_reuse)
        # Return None if the hashing times out, or if its thread cannot start (RuntimeError).
        with suppress(TimeoutError, RuntimeError):
            try:
                scan = wait(WAIT_S if wait_s is None else wait_s)
            except TimeoutError:
                name = source.matched.pattern if source.matched else source.path
                name = "of row_files" if source.named else name
                self._report_once(f"still reading the input {name}, to know when it changes")
                scan = wait(wait_s)
            if scan:
                # Cache the hash of each file, so that we can later name the files that changed.  Do
                # so for an input that all tasks share, and for one task's own set of files.
                has_several = source.is_of_one_task and not source.is_single_task_file
                if has_several or not source.is_per_task:
                    self._cache_file_hashes(scan.fingerprint, scan.listing or {})
                for stamp in (scan.stamp, scan.stamp_of_all):
                    self._by_stamp[stamp] = scan.fingerprint
            return scan
        return None

    def is_reading(self, source: InputFiles) -> bool:
        """Return whether `source` is being hashed, as after a timeout of `hash_input`."""
        return source in self._inputs and self._inputs[source].is_reading

    def hash_task_files(self, files: InputFiles, wait_s: float | None) -> TaskFileHashes | None:
        """Hash the per-task input files of a group, which `files` or `row_files` selects.

        Return None if the files cannot be listed, or not be read within `wait_s` seconds.
        """
        found = []
        for part in (replace(files, named=None, cells=()), replace(files, matched=None)):
            listing: Listing = {}
            if part.is_per_task:
                if (scan := self.hash_input(part, wait_s)) is None:
                    return None
                listing = scan.listing or {}
            found.append(listing)
        return TaskFileHashes(files, *found)

    def task_fingerprint(self, listing: Listing, recorded: str | None) -> str | None:
        """Combine the hashes of one task's input files, or return None if a file is unreadable.

        If the result differs from `recorded`, the hashes are cached so that `differences` can name
        the changed files.
        """
        if UNREADABLE in listing.values():
            return None
        fingerprint = combine_input_hashes(listing)
        if recorded and recorded != fingerprint:
            self._cache_file_hashes(fingerprint, listing)
        return fingerprint

    def hash_input_after_job(self, source: InputFiles) -> InputHashScan | None:
        """Hash the input `source`, or only its files' metadata if reading is slow."""
        with suppress(OSError, ValueError):
            scan = self.hash_input(source, WAIT_S) or scan_metadata(source, self._stop)
            return replace(scan, fingerprint=self._by_stamp.get(scan.stamp, scan.fingerprint))
        return None

    def fingerprint_after_job(self, use: InputUse, scan: InputHashScan) -> str | None:
        """Return the hash to record for a job's input, given a `scan` of it after the job.

        If a job read the user's own files and they have changed, warn and mark its result as stale.
        """
        before, is_older = use.fingerprint, scan.changed_at < use.since.timestamp()
        if scan.fingerprint == before or (before is None and is_older):
            return scan.fingerprint
        # Mark the result as stale if the job read the user's files directly and they have changed.
        # Do so even if the change seems to predate the job, since a file server's clock may lag.
        if use.is_linked and (files := self._describe_changed_files(use, scan)):
            when = "around the time when" if is_older or use.is_late else "while"
            self._warn(
                f"{use.node}: its input {files} changed {when} it ran, so its result is stale; "
                "if the job itself modifies that input, make it write to another folder"
            )
            return f"{before or ''}{MIXED}{scan.fingerprint}"
        return scan.fingerprint if is_older else before

    def save_file_hashes(self, results: str, given: Fingerprints) -> None:
        """Try to save the per-file hashes of a job's code and input data in the folder `results`.

        They are used later to tell the user which files have changed.
        """
        inputs = given.inputs if self._stored_files < STORED_FILES_MAX else None
        for joined in filter(None, (given.code_hash, *(inputs or {}).values())):
            for name in joined.split(MIXED):
                listing = self._listings.get(name)
                if listing is not None and not os.path.exists(
                    listings.hash_list_path(results, name)
                ):
                    # Ignore a failed write.  A change is still detected without these hashes,
                    # although the changed files cannot be named.
                    with suppress(OSError):
                        self._stored_files += listings.write(results, name, listing)

    def differences(
        self, results: Sequence[str], pairs: Iterable[tuple[Fingerprints, Fingerprints]]
    ) -> dict[tuple[str, str], FolderDiff]:
        """Return which code and input files have changed, keyed by (old hash, new hash).

        Each of `pairs` has a job's recorded and current hashes.  A change is omitted if its file
        lists are neither in memory nor saved in the folders `results`.
        """
        compared: set[tuple[str | None, str | None]] = set()
        of_code: set[str | None] = set()
        for recorded, current in pairs:
            of_code.add(current.code_hash)
            checkpoint = recorded.checkpoint if isinstance(recorded, MadeFrom) else ()
            for given in (recorded, *checkpoint):
                compared.add((given.code_hash, current.code_hash))
                for name, fingerprint in (given.inputs or {}).items():
                    now = (current.inputs or {}).get(name)
                    # Add only changed inputs, to keep `compared` small.  In a large sweep, each
                    # task can have its own input hash.
                    if now and now != fingerprint:
                        compared.add((fingerprint, now))
        found = {}
        for old, new in compared:
            if old and new and old.startswith(STAMPED):
                stamps = [stamp for stamp, data in self._by_stamp.copy().items() if data == new]
                if old in stamps:
                    found[old, new] = FolderDiff()
                elif stamps and old.split(".")[0] not in {stamp.split(".")[0] for stamp in stamps}:
                    # Report a change without naming a file.  `old` is only a hash of the files'
                    # metadata, which shows that some name or size has changed, but not which.
                    found[old, new] = FolderDiff(changed=("",))
            elif old and new and old != new:
                files = self._changed_files(results, old, new, is_code=new in of_code)
                if files is not None:
                    found[old, new] = files
        return found

    def _changed_files(
        self, results: Sequence[str], old: str, new: str, *, is_code: bool
    ) -> FolderDiff | None:
        """Return the files that differ between two versions of a folder, or None if unknown.

        `old` and `new` are the versions' hashes.  Their file lists may be in the folders `results`.
        """
        if MIXED in old:
            first, last = old.split(MIXED, 1)
            while_it_ran = self._changed_files(results, first, last, is_code=is_code)
            if while_it_ran != FolderDiff():
                return while_it_ran
            # `first` and `last` are the hashes from the job's start and end.  Nothing relevant
            # changed between them, so look for changes since the end.
            old = last
        if old == new:
            return FolderDiff()
        before = self.load_file_hashes(results, old)
        after = self.load_file_hashes(results, new)
        if after is None:
            return None
        if before is not None:
            return listings.compare_file_hashes(before, after, is_code=is_code)
        # The old file list is missing, so we return None ("unknown"), with one exception.  If the
        # hashes show that only files such as an editor's backups differ, we report no change.
        if is_code:
            paths = fingerprints.paths_changed_between(old, new)
            is_same = bool(paths) and all(
                is_editor_or_desktop_file(path, is_code=True) for path in paths
            )
        else:
            essential = {
                path: data for path, data in after.items() if not is_editor_or_desktop_file(path)
            }
            is_same = old == combine_input_hashes(essential)
        return FolderDiff() if is_same else None

    def close(self) -> None:
        """Stop hashing input files.  A later process can resume from the hashes cached on disk."""
        self._stop.set()
        for hashed in [*self._inputs.values()]:
            hashed.join(WAIT_S)
        for source, known in [*self._known.items()]:
            # Save the hashes of per-task inputs now, because they are not saved after every scan.
            if source.is_per_task:
                known.save()

    def _describe_changed_files(self, use: InputUse, scan: InputHashScan) -> str:
        """Describe which files of the input were changed or removed since the job's start.

        Return "" if none were, or just the input's path if its earlier file list is unknown.
        """
        source = use.source
        listing = self.load_file_hashes([use.results] if use.results else [], use.fingerprint or "")
        if listing is None or scan.listing is None:
            return source
        difference = listings.compare_file_hashes(listing, scan.listing)
        paths = difference.changed + difference.removed
        more = f" (and {len(paths) - 1} more)" if len(paths) > 1 else ""
        return f"{Path(source, paths[0])}{more}" if paths else ""

    def _code_fingerprint(self, sources: Sources, snapshot: str) -> str | None:
        """Return the hash of the code in `snapshot`, or else in the `copy` folder.

        Return None if the hash is unknown, and "" if the group has no code.
        """
        if snapshot:
            name = code.fingerprint_in(snapshot)
            if name not in self._listings:
                with suppress(ProviderError):
                    self._cache_file_hashes(
                        name, _hashes_by_path(code.saved_tree(snapshot), sources.copy)
                    )
            return name
        if not sources.copy:
            return None if sources.has_workdir else ""
        with suppress(ProviderError, ValueError):
            started_files.load_started_shape_files()
            name, tree = fingerprints.scan_tree(sources.copy, sources.left_out, stop=self._stop)
            listing = _hashes_by_path(tree, sources.copy)
            self._cache_file_hashes(name, listing)
            self._warn_if_log_is_copied(sources.copy, listing)
            return name
        return None

    def _workdir_fingerprint(self, sources: Sources) -> str | None:
        """Hash the code files in the job's `workdir`.  Return None if none can be hashed."""
        if not sources.workdir:
            return None
        with suppress(OSError, ValueError):
            started_files.load_started_shape_files()
            listing = workdir_code.hash_code_files(
                sources.workdir,
                sources.scripts,
                _separately_checked_paths(sources),
                sources.arguments,
            )
            if listing:
                name = workdir_code.combine_code_hashes(listing)
                self._cache_file_hashes(name, listing)
                return name
        return None

    def _warn_if_log_is_copied(self, folder: str, listing: Listing) -> None:
        """Warn if this program's output is redirected to a file in the `copy` folder.

        That file counts as code, so writing it again would make the results stale.
        """
        for file in started_files.stdout_and_stderr_files():
            path = os.path.relpath(file, os.path.realpath(folder))
            if listing.get(path, listings.NOT_COUNTED) != listings.NOT_COUNTED:
                self._report_once(
                    f"{path} is copied to jobs, so writing it again makes their results stale; "
                    "unless they read it, save it in the outputs folder or list it in .gitignore"
                )

    def _report_once(self, text: str) -> None:
        with self._lock:
            is_new = text not in self._reported
            self._reported.add(text)
        if is_new:
            self._report(text)

    def load_file_hashes(self, results: Sequence[str], name: str) -> Listing | None:
        """Return the per-file hashes behind the folder hash `name`, from memory or `results`."""
        listing = self._listings.get(name)
        return listings.read(results, name) if listing is None else listing

    def _cache_file_hashes(self, name: str, listing: Listing) -> None:
        """Remember the per-file hashes behind the folder hash `name`, evicting old entries."""
        with self._lock:
            # Other threads read the dict without the lock, so it is replaced as a whole.
            kept = {other: files for other, files in self._listings.items() if other != name}
            while len(kept) > 256 or sum(map(len, kept.values())) > REMEMBERED_FILES_MAX:
                del kept[next(iter(kept))]
            self._listings = kept | {name: listing}


def _separately_checked_paths(sources: Sources) -> list[str]:
    """Return the paths in a `workdir` that are not code: inputs, `.env` files and outputs."""
    return [*filter(None, (*sources.inputs.values(), *sources.env_file, sources.outputs_to))]


def _hashes_by_path(tree: Tree, folder: str) -> Listing:
    """Map each file in `tree` to its hash, and each symlink to its target."""
    real, listing = os.path.realpath(folder), {}
    keys = {entry.path: entry.key for entry in tree.entries}
    for entry in tree.entries:
        if stat.S_ISLNK(entry.mode):
            listing[entry.path] = f"-> {entry.link}"
        elif os.path.join(real, entry.path) in fingerprints.shape_files:
            listing[entry.path] = listings.NOT_COUNTED
        elif stat.S_ISREG(entry.mode):
            mark = " x" if entry.mode & stat.S_IXUSR else ""
            listing[entry.path] = keys[entry.link or entry.path] + mark
    return listing


def env_file_digest(sources: Sources) -> str | None:
    """Return a digest of the variables of `env_file` that reach the job and are not secret."""
    try:
        variables = resolve_env({}, sources.env_file)
    except ReferenceUnresolved, ValueError:
        return None
    secrets = secret_values(variables, HARMLESS_NAME) if variables else set()
    plain = sorted(
        (name, mask(value, secrets))
        for name, value in variables.items()
        if name not in sources.env_names and value not in secrets
    )
    return hashlib.sha256(ascii(plain).encode()).hexdigest()[:16] if plain else ""
