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

from cluster_reconciler.executors import fingerprints, listings, workdir_code
from cluster_reconciler.executors.input_hashes import (
    UNREADABLE,
    HashedInput,
    InputFiles,
    KnownHashes,
    Scan,
    fingerprint_of,
    stamped,
)
from cluster_reconciler.executors.listings import Listing, is_incidental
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
    secrets_among,
    without_evident_secrets,
)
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
    inputs: dict[str, str] = {}
    outputs_to: str = ""
    matrix_files: MatrixFiles | None = None
    row_files: RowFiles | None = None
    elsewhere: "dict[str, Sources]" = {}
    """The group's sources under each provider's defaults, by the provider's name."""

    def input_files(self) -> dict[str, InputFiles]:
        """Return the files of each input, which exclude the folder that the group fetches to."""
        files = {name: InputFiles(path) for name, path in self.inputs.items()}
        if files and self.outputs_to:
            outputs = Path(self.outputs_to)
            above = Path(os.path.realpath(outputs.parent))  # The folder itself may be a link.
            for name, path in self.inputs.items():
                if above.is_relative_to(os.path.realpath(path)):
                    files[name] = InputFiles(path, str(above / outputs.name))
        return files

    def relative_to(self, folder: str) -> "Sources":
        """Return a copy in which the paths inside `folder` are relative to that folder."""

        def relative(path: str) -> str:
            return os.path.relpath(path, folder) if Path(path).is_relative_to(folder) else path

        return replace(
            self._with_paths(relative),
            left_out=tuple(entry for entry in self.left_out if not os.path.isabs(entry)),
            left_out_paths=tuple(map(relative, filter(os.path.isabs, self.left_out))),
        )

    def under(self, folder: str) -> "Sources":
        """Return a copy in which relative paths are made absolute, starting from `folder`."""

        def absolute(path: str) -> str:
            return os.path.abspath(os.path.join(folder, path))

        left_out = (*self.left_out, *map(absolute, self.left_out_paths))
        return replace(self._with_paths(absolute), left_out=left_out, left_out_paths=())

    def _with_paths(self, convert: Callable[[str], str]) -> "Sources":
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
        scripts=workdir_code.scripts_named(boot) if workdir else (),
        arguments=workdir_code.arguments_named(boot) if workdir else (),
        env_file=tuple(boot.env_file),
        matrix_files=boot.matrix_files,
        row_files=boot.row_files,
        env_names=tuple(sorted(boot.env)) if boot.env_file else (),
        inputs=dict(boot.lifecycle.inputs) if boot.lifecycle else {},
        outputs_to=boot.lifecycle.outputs_to if boot.lifecycle and boot.lifecycle.outputs else "",
    )


def own_files_of(spec: LogicalNodeSpec) -> InputFiles | None:
    """Return the files that `files` or `row_files` give to this task alone, if any."""
    if not (spec.boot.has_own_files and spec.values):
        return None
    matched = spec.boot.matrix_files
    files = files_of_rows(matched, spec.boot.row_files, [spec.values])
    value = spec.values.get(matched.variable, "") if matched else ""
    return replace(files, value=value, is_of_one_task=True)


def files_of_rows(
    matched: MatrixFiles | None, named: RowFiles | None, rows: Iterable[Row]
) -> InputFiles:
    """Return all files of `matched`, and those that the rows name.  One of the two must be set."""
    either = named or matched
    assert either is not None
    cells = named.cells_in(rows) if named else ()
    return InputFiles(either.folder, matched=matched, named=named, cells=cells)


class TaskListings:
    """Divides the hashes of the own files of a group's tasks among those tasks."""

    def __init__(self, files: InputFiles, matches: Listing, named: Listing) -> None:
        self._files = files
        self._named = named
        self._paths = sorted(named)
        self.by_value: dict[str, Listing] = {}
        """The matches of `files`, by the value of the tasks that get them."""
        if files.matched:
            for path, content in matches.items():
                self.by_value.setdefault(files.matched.value_of(path), {})[path] = content

    def of(self, row: Row) -> Listing:
        """Return the listing that a scan of this task's files would give."""
        listing: Listing = {}
        if matched := self._files.matched:
            listing |= self.by_value.get(row.get(matched.variable, ""), {})
        if named := self._files.named:
            for cell in named.cells_of(row).values():
                listing |= {path: self._named[path] for path in self._paths_of(cell)}
        return listing

    def _paths_of(self, cell: str) -> list[str]:
        if cell in self._named:
            return [cell]
        folder = cell.removesuffix("/")
        first = bisect_left(self._paths, f"{folder}/")
        return self._paths[first : bisect_left(self._paths, f"{folder}0")]  # "0" follows "/".


def settings_of(
    boot: BootSpec, count: int, *, is_matrix: bool, shape: DesiredNodeShape | None = None
) -> Settings:
    """Return the settings that a job in a group of `count` nodes would get from this process."""
    together = bool(boot.lifecycle and boot.lifecycle.together)
    passed_on = {name: value for name, value in boot.env.items() if value.startswith(PLAIN_ENV)}
    return Settings(
        count=1 if is_matrix and not together else count,
        together=together,
        shell="" if boot.shell in {"", "/bin/sh"} else without_evident_secrets(boot.shell),
        env={name: _variable_digest(name, value) for name, value in passed_on.items()},
        outputs=tuple(boot.lifecycle.outputs) if boot.lifecycle else (),
        has_mounts=bool(boot.mounts),
        shards=boot.matrix_files.shards if boot.matrix_files else 0,
        requirements=boot.lifecycle.requirements_digest if boot.lifecycle else "",
        install=tuple(boot.lifecycle.install) if boot.lifecycle else (),
        pod_template=_template_digest(shape) if shape and shape.image else None,
    )


def _template_digest(shape: DesiredNodeShape) -> str | None:
    if not (template := shape.options.get("pod_template")):
        return ""
    from cluster_reconciler.executors.providers.kubernetes import template_digest  # noqa: PLC0415

    return template_digest.template_digest(template)


def _variable_digest(name: str, reference: str) -> str | None:
    """Return a digest of a `plain-env:` value: None if it is unset, and "" if it looks secret."""
    try:
        value = resolve(reference)
    except ReferenceUnresolved:
        return None
    secrets = secrets_among({name: value}, HARMLESS_NAME)
    if value in secrets:
        return ""
    return hashlib.sha256(ascii(mask(value, secrets)).encode()).hexdigest()[:16]


def without_paths(boot: BootSpec) -> BootSpec:
    """Return the startup settings `boot` without the paths of input data and `.env` files.

    Moving the project then leaves the settings' hash unchanged.  The files are hashed separately.
    """
    lifecycle = boot.lifecycle
    lifecycle = lifecycle and replace(lifecycle, inputs=dict.fromkeys(lifecycle.inputs, ""))
    return replace(boot, env_file=(), lifecycle=lifecycle)


class InputUse(Struct, frozen=True, kw_only=True):
    """What is known about one input of a job that has ended."""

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
        self._inputs: dict[InputFiles, HashedInput] = {}
        self._known: dict[InputFiles, KnownHashes] = {}
        self._reported: set[str] = set()
        self._listings: dict[str, Listing] = {}
        """The listings by fingerprint, the least recently computed first."""
        self._by_stamp: dict[str, str] = {}
        """The fingerprint of the data behind each stamp that a scan has seen."""
        self._stored_files = 0
        self._cache: Path | None = None
        with suppress(ProviderError):
            self._cache = default_state_dir() / CACHE

    def now(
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
            name: self.scan(files, wait_s, may_reuse=may_reuse)
            for name, files in sources.input_files().items()
        }
        return Fingerprints(
            code=self._code(sources, snapshot),
            workdir=self._code_in_workdir(sources),
            command=sources.command,
            env_file=_env_digest(sources),
            inputs={name: scan.fingerprint if scan else None for name, scan in scans.items()},
        )

    def gaps_of(
        self, sources: Sources, now: Fingerprints, times: workdir_code.JobTimes
    ) -> CodeGaps:
        """Return what `now`, the result of the method of that name, misses of a `workdir`."""
        if not now.workdir:
            return CodeGaps()
        listing = self._listings.get(now.workdir, {})
        left_out = (*sources.left_out, *_checked_apart(sources))
        return workdir_code.gaps_of(sources.workdir, listing, left_out, sources.arguments, times)

    def scan(
        self, source: InputFiles, wait_s: float | None, *, may_reuse: bool = False
    ) -> Scan | None:
        """Hash the file or folder `source`.  Return None if that fails or exceeds `wait_s` seconds.

        The timeout works even if the disk hangs.  With `may_reuse`, a folder with many files is not
        hashed again if that was done recently.
        """
        whole = replace(source, value="", cells=(), is_of_one_task=False)
        known = self._known.setdefault(whole, KnownHashes(whole, self._cache, self._stop))
        hashed = self._inputs.setdefault(source, HashedInput(source, known, self._stop))
        wait = partial(hashed.scan, time.monotonic(), may_reuse=may_reuse)
        with suppress(TimeoutError, RuntimeError):  # The latter if no thread can be started.
            try:
                scan = wait(WAIT_S if wait_s is None else wait_s)
            except TimeoutError:
                name = source.matched.pattern if source.matched else source.path
                name = "of row_files" if source.named else name
                self._report_once(f"still reading the input {name}, to know when it changes")
                scan = wait(wait_s)
            if scan:
                # A listing serves to name changed files, which a task's only file does not need.
                has_several = source.is_of_one_task and not source.is_one_match
                if has_several or not source.is_divided:
                    self._remember(scan.fingerprint, scan.listing or {})
                for stamp in (scan.stamp, scan.stamp_of_all):
                    self._by_stamp[stamp] = scan.fingerprint
            return scan
        return None

    def of_tasks(self, files: InputFiles, wait_s: float | None) -> TaskListings | None:
        """Hash the own files of all tasks of a group.

        Return None if the files cannot be listed, or not be read within `wait_s` seconds.
        """
        found = []
        for part in (replace(files, named=None, cells=()), replace(files, matched=None)):
            listing: Listing = {}
            if part.is_divided:
                if (scan := self.scan(part, wait_s)) is None:
                    return None
                listing = scan.listing or {}
            found.append(listing)
        return TaskListings(files, *found)

    def of_task(self, listing: Listing, recorded: str | None) -> str | None:
        """Return the fingerprint of a task's own files, or None if one of them is unreadable.

        If it is not the `recorded` one, `differences` can then name the changed files.
        """
        if UNREADABLE in listing.values():
            return None
        fingerprint = fingerprint_of(listing)
        if recorded and recorded != fingerprint:
            self._remember(fingerprint, listing)
        return fingerprint

    def last_scan(self, source: InputFiles) -> Scan | None:
        """Hash the input `source` as a run ends, or only its files' metadata if reading is slow."""
        with suppress(OSError, ValueError):
            scan = self.scan(source, WAIT_S) or stamped(source, self._stop)
            return replace(scan, fingerprint=self._by_stamp.get(scan.stamp, scan.fingerprint))
        return None

    def after_job(self, use: InputUse, scan: Scan) -> str | None:
        """Return the fingerprint to record for an input, given a scan from after the job's end.

        If a job read the user's own files and they have changed, warn and mark its result as stale.
        """
        before, is_older = use.fingerprint, scan.changed_at < use.since.timestamp()
        if scan.fingerprint == before or (before is None and is_older):
            return scan.fingerprint
        # A file server's clock may lag, so an old time does not excuse a rewritten file.
        if use.is_linked and (files := self._rewritten(use, scan)):
            when = "around the time when" if is_older or use.is_late else "while"
            self._warn(
                f"{use.node}: its input {files} changed {when} it ran, so its result is stale; "
                "if the job itself writes there, let it write to another folder"
            )
            return f"{before or ''}{MIXED}{scan.fingerprint}"
        return scan.fingerprint if is_older else before

    def keep(self, results: str, given: Fingerprints) -> None:
        """Try to save the per-file hashes of a job's code and input data in the folder `results`.

        They are used later to tell the user which files have changed.
        """
        inputs = given.inputs if self._stored_files < STORED_FILES_MAX else None
        for joined in filter(None, (given.any_code, *(inputs or {}).values())):
            for name in joined.split(MIXED):
                listing = self._listings.get(name)
                if listing is not None and not os.path.exists(listings.path_of(results, name)):
                    with suppress(OSError):  # Only the names of changed files are lost.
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
            of_code.add(current.any_code)
            checkpoint = recorded.checkpoint if isinstance(recorded, MadeFrom) else ()
            for given in (recorded, *checkpoint):
                compared.add((given.any_code, current.any_code))
                for name, fingerprint in (given.inputs or {}).items():
                    now = (current.inputs or {}).get(name)
                    if now and now != fingerprint:  # Each task may have files of its own.
                        compared.add((fingerprint, now))
        found = {}
        for old, new in compared:
            if old and new and old.startswith(STAMPED):
                stamps = [stamp for stamp, data in self._by_stamp.copy().items() if data == new]
                if old in stamps:
                    found[old, new] = FolderDiff()
                elif stamps and old.split(".")[0] not in {stamp.split(".")[0] for stamp in stamps}:
                    found[old, new] = FolderDiff(changed=("",))  # Names or sizes differ.
            elif old and new and old != new:
                files = self._difference(results, old, new, is_code=new in of_code)
                if files is not None:
                    found[old, new] = files
        return found

    def _difference(
        self, results: Sequence[str], old: str, new: str, *, is_code: bool
    ) -> FolderDiff | None:
        """Return the files that differ between two fingerprints, or None if that is unknown."""
        if MIXED in old:
            first, last = old.split(MIXED, 1)
            while_it_ran = self._difference(results, first, last, is_code=is_code)
            if while_it_ran != FolderDiff():
                return while_it_ran
            old = last  # Nothing that counts has changed under the job, but it may have since.
        if old == new:
            return FolderDiff()
        before = self._listing(results, old)
        after = self._listing(results, new)
        if after is None:
            return None
        if before is not None:
            return listings.difference(before, after, is_code=is_code)
        # Without a stored listing, only files that have come since can be told apart.
        if is_code:
            paths = fingerprints.changed_between(old, new)
            is_same = bool(paths) and all(is_incidental(path, is_code=True) for path in paths)
        else:
            essential = {path: data for path, data in after.items() if not is_incidental(path)}
            is_same = old == fingerprint_of(essential)
        return FolderDiff() if is_same else None

    def close(self) -> None:
        """Stop hashing input files.  A later process can resume from the hashes cached on disk."""
        self._stop.set()
        for hashed in [*self._inputs.values()]:
            hashed.join(WAIT_S)
        for source, known in [*self._known.items()]:
            if source.is_divided:  # The scans of single tasks leave that for later.
                known.save()

    def _rewritten(self, use: InputUse, scan: Scan) -> str:
        """Describe which files of the input were changed or removed since the job's start.

        Return "" if none were, or just the input's path if its earlier file list is unknown.
        """
        source = use.source
        listing = self._listing([use.results] if use.results else [], use.fingerprint or "")
        if listing is None or scan.listing is None:
            return source
        difference = listings.difference(listing, scan.listing)
        paths = difference.changed + difference.removed
        more = f" (and {len(paths) - 1} more)" if len(paths) > 1 else ""
        return f"{Path(source, paths[0])}{more}" if paths else ""

    def _code(self, sources: Sources, snapshot: str) -> str | None:
        if snapshot:
            from cluster_reconciler.executors import code  # noqa: PLC0415  # only a reconciler has any

            name = code.fingerprint_in(snapshot)
            if name not in self._listings:
                with suppress(ProviderError):
                    self._remember(name, _listing_of(code.saved_tree(snapshot), sources.copy))
            return name
        if not sources.copy:
            return None if sources.has_workdir else ""
        with suppress(ProviderError, ValueError):
            started_files.recall()
            name, tree = fingerprints.tree_in(sources.copy, sources.left_out, stop=self._stop)
            listing = _listing_of(tree, sources.copy)
            self._remember(name, listing)
            self._report_own_output(sources.copy, listing)
            return name
        return None

    def _code_in_workdir(self, sources: Sources) -> str | None:
        if not sources.workdir:
            return None
        with suppress(OSError, ValueError):
            started_files.recall()
            listing = workdir_code.listing_of(
                sources.workdir, sources.scripts, _checked_apart(sources), sources.arguments
            )
            if listing:
                name = workdir_code.fingerprint_of(listing)
                self._remember(name, listing)
                return name
        return None

    def _report_own_output(self, folder: str, listing: Listing) -> None:
        """Warn if our output is redirected to a file in `copy`, since that makes results stale."""
        for file in started_files.own_output_files():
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

    def _listing(self, results: Sequence[str], name: str) -> Listing | None:
        listing = self._listings.get(name)
        return listings.read(results, name) if listing is None else listing

    def _remember(self, name: str, listing: Listing) -> None:
        with self._lock:
            # Other threads read the dict without the lock, so it is replaced as a whole.
            kept = {other: files for other, files in self._listings.items() if other != name}
            while len(kept) > 256 or sum(map(len, kept.values())) > REMEMBERED_FILES_MAX:
                del kept[next(iter(kept))]
            self._listings = kept | {name: listing}


def _checked_apart(sources: Sources) -> list[str]:
    """Return the paths that are no code of a `workdir`, because they have checks of their own."""
    return [*filter(None, (*sources.inputs.values(), *sources.env_file, sources.outputs_to))]


def _listing_of(tree: Tree, folder: str) -> Listing:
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


def _env_digest(sources: Sources) -> str | None:
    """Return a digest of the variables of `env_file` that reach the job and are not secret."""
    try:
        variables = resolve_env({}, sources.env_file)
    except (ReferenceUnresolved, ValueError):
        return None
    secrets = secrets_among(variables, HARMLESS_NAME) if variables else set()
    plain = sorted(
        (name, mask(value, secrets))
        for name, value in variables.items()
        if name not in sources.env_names and value not in secrets
    )
    return hashlib.sha256(ascii(plain).encode()).hexdigest()[:16] if plain else ""
