"""Records which run and command produced a fetched folder, and finds a folder by that record.

The record is an extended attribute of the folder.  So it moves with the folder in one step, whoever
moves it, and nothing that lists or copies the outputs sees it.  Where a disk has no such
attributes, or the record is too long for one, it is a file in `.origins/` beside the folder, named
after the folder's inode, which a move keeps.
"""

import os
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import datetime

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from cluster_reconciler.executors.support.synced import sync_folder, write_atomically

ATTRIBUTE, BESIDE, EARLIER = "user.cluster-reconciler.origin", ".origins", "earlier"
OUTPUTS_TO = "outputs"
"""The default of `outputs_to`, the local folder to which output files are downloaded."""
RESULTS = ".results"
"""The subfolder of `outputs_to` with the lasting records of jobs."""
PROJECT_COPY = ".cluster-results"
"""The subfolder of a project with copies of records that have no `outputs_to`."""
SOFTWARE = f"{RESULTS}/software"
"""The subfolder of `outputs_to` with the lists of software to which those records refer."""
LIVE = ".live"
"""The subfolder of `outputs_to` with copies of the summary files of running jobs."""
INCOMPLETE, RESCUED = "incomplete", "rescued"
"""The subfolders of `outputs_to` with partial downloads, and with files that no output names."""
STAGED = ".fetching-"
"""How the name of a download's temporary folder begins."""
IDS_MAX = 20
DIGEST_PREFIX = "sha256:"

Listing = Callable[[str], list[str]]
"""A function that lists a folder: `names_in`, or a cached version for many searches."""


class Commit(Struct, frozen=True):
    """The checked-out commit of a git repository, and whether there were uncommitted changes."""

    id: str
    is_dirty: bool
    """Whether tracked files in the copied folder differed from the commit."""


class Origin(Struct, frozen=True, kw_only=True, tag_field="type", tag="origin"):
    """The record of which run, node and command produced a folder of downloaded outputs.  It is
    stored with the folder, so existing fields must never change.
    """

    ids: tuple[str, ...]
    """The id of the download that filled this output folder, followed by the ids of earlier
    downloads that brought identical files.
    """
    run: str
    run_id: int
    file: str = ""
    node: str
    attempt: int
    fetched_at: datetime
    began_at: datetime | None = None
    """The time at which the command that produced these outputs was last started."""
    exit_code: int | None = None
    provider: str = ""
    image: str = ""
    setup: str = ""
    command: str = ""
    args: tuple[str, ...] = ()
    env: dict[str, str] = {}
    env_file: tuple[str, ...] = ()
    """The paths of the `.env` files.  Their values are not stored anywhere."""
    inputs: dict[str, str] = {}
    count: int = 0
    source: str = ""
    """The folder that held the job's code, from its `copy` or `workdir` setting."""
    code: str = ""
    """The hash of the code folder that was copied to the node."""
    commit: Commit | None = None
    values: dict[str, str] = {}
    """The task's parameter values, from its group's `matrix`."""
    digest: str = ""
    """A digest of all fetched files, which begins with DIGEST_PREFIX, or "" if none was taken."""
    absent_at_start: tuple[str, ...] | UnsetType = UNSET
    """The outputs that a `workdir` on a host lacked before the job.  They have no older rows."""
    written: tuple[str, ...] | UnsetType = UNSET
    """The required outputs that the job has written.  They count for its next try."""
    restorable: tuple[str, ...] | UnsetType = UNSET
    """If set, the job has failed, and may have left files half written.  When it starts afresh, it
    gets back only what these globs cover.
    """

    def was_absent_at_start(self, glob: str) -> bool:
        """Return whether `glob` certainly matched no file in `workdir` before the job ran."""
        return self.absent_at_start is not UNSET and glob in self.absent_at_start


class _OriginIds(Struct, gc=False):
    """Only the download ids from an output folder's label (`Origin`), which are faster to decode
    than the whole label.
    """

    ids: tuple[str, ...]


_IDS = msgspec.json.Decoder(_OriginIds)


def read(folder: str) -> Origin | None:
    """Return the record of which job produced this output folder, or None if that record is missing
    or unreadable.
    """
    # `os.getxattr` exists only on Linux, hence the AttributeError.
    with suppress(OSError, AttributeError, ValueError):
        return msgspec.json.decode(os.getxattr(folder, ATTRIBUTE), type=Origin)
    with suppress(OSError, ValueError), open(_origin_file(folder), "rb") as file:
        return msgspec.json.decode(file.read(), type=Origin)
    return None


def fetch_ids_of(folder: str) -> tuple[str, ...] | None:
    """Return the ids of the downloads that filled an output folder, or None if they are unknown.

    This is a quicker form of `read(folder).ids`.
    """
    try:
        return _IDS.decode(os.getxattr(folder, ATTRIBUTE)).ids
    except OSError, AttributeError, ValueError:
        origin = read(folder)
        return origin.ids if origin else None


def write(folder: str, origin: Origin, *, beside: str = "") -> None:
    """Attach to an output folder the record of which job produced it, or raise OSError.

    If the folder is still at a temporary path, `beside` is its final path.
    """
    try:
        record = msgspec.json.encode(origin)
    except UnicodeError:
        record = msgspec.json.encode(escape_non_utf8(msgspec.to_builtins(origin)))
    with suppress(OSError, AttributeError):
        return os.setxattr(folder, ATTRIBUTE, record)
    path = _origin_file(folder, beside)
    write_atomically(path, record + b"\n", mode=0o600)
    sync_folder(os.path.dirname(path), is_optional=True)
    with suppress(OSError, AttributeError):
        os.removexattr(folder, ATTRIBUTE)
    return None


def remove_origin_file(folder: str, *, beside: str = "") -> None:
    """Delete an output folder's label file in `.origins/`, if it has one.  The label says which job
    produced the folder.  Raises OSError.

    Call this before deleting the folder.  Labels are looked up by inode number, so a leftover one
    could be applied to an unrelated new folder.

    If `folder` is a temporary path, pass its final path as `beside`.
    """
    with suppress(FileNotFoundError):
        os.unlink(_origin_file(folder, beside))


def escape_non_utf8(value: object) -> object:
    """Escape the non-UTF-8 bytes in all strings of a value, so that it can be written as JSON."""
    if isinstance(value, dict):
        return {escape_non_utf8(key): escape_non_utf8(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [*map(escape_non_utf8, value)]
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value


def _origin_file(folder: str, beside: str = "") -> str:
    """Return the path of the file in `.origins/` that says which job produced `folder`.

    If `folder` is still at a temporary path, `beside` is its final path.
    """
    above = os.path.dirname(os.path.abspath(beside or folder))
    path = os.path.join(above, BESIDE, f"{os.stat(folder).st_ino}.json")
    if os.path.basename(above) == EARLIER and not os.path.exists(path):
        moved = os.path.join(os.path.dirname(above), BESIDE, os.path.basename(path))
        return moved if os.path.exists(moved) else path
    return path


def names_in(folder: str) -> list[str]:
    """Return the sorted names in a folder, or an empty list if it cannot be listed."""
    with suppress(OSError):
        return sorted(os.listdir(folder))
    return []


def output_folder_versions(folder: str, listed: Listing = names_in) -> Iterator[str]:
    """Yield a node's output folder, and then its older versions in `earlier/`, the latest first."""
    yield folder
    above, name = os.path.split(folder)
    names = listed(f"{above}/{EARLIER}")
    # Select the names that start with "NAME-" by binary search.  This works because `names` is
    # sorted, and "." directly follows "-" in ASCII.
    moved = names[bisect_left(names, f"{name}-") : bisect_left(names, f"{name}.")]
    yield from (f"{above}/{EARLIER}/{moved_name}" for moved_name in reversed(moved))


def find(folder: str, fetch: str, listed: Listing = names_in) -> str | None:
    """Locate outputs that were once downloaded to `folder`, and that a later run may have moved
    aside.  Return their current path, or None if they are gone.

    Each download labels its folder with an id, and `fetch` is the id to look for.  If nothing
    matches but `folder` exists without a label, return `folder`: the user may have copied the
    outputs there.
    """
    for candidate in output_folder_versions(folder, listed):
        if fetch in (fetch_ids_of(candidate) or ()):
            return candidate
    return folder if os.path.isdir(folder) and read(folder) is None else None


class RequiredOutputs(Struct, frozen=True):
    """The outputs that a job is required to write.  They are checked during the download."""

    required: tuple[str, ...]
    carried_files: frozenset[str] = frozenset()
    """The files from which the job has continued on this machine."""
    is_strict: bool = False
    """Whether the group has `require_outputs = "written"`."""
    carried: tuple[str, ...] = ()
    """The required entries that the same command and code have written on earlier machines."""
    summaries: tuple[str, ...] = ()
    checkpoints: tuple[str, ...] = ()
    is_follower: bool = False


class OriginStamp:
    """Labels the output folders of one download with a record of the job that produced them.  Its
    methods may raise OSError.
    """

    def __init__(self, describe: Callable[[str], Origin], *, needs_digest: bool = False) -> None:
        """Prepare to label the folders of one download of outputs, and give the download a random
        id.

        `describe(id)` must return the label, which says what job produced the outputs.  It is not
        called until a label is needed.  `needs_digest` asks the download to hash all its files.
        """
        self.needs_digest = needs_digest
        self.absent_at_start: tuple[str, ...] = ()
        self.demand: RequiredOutputs | None = None
        self.written: tuple[str, ...] | UnsetType = UNSET
        self.id, self._describe = os.urandom(6).hex(), describe
        self._placed: set[str] = set()

    def folders_of_this_job(self, folder: str) -> Iterator[str]:
        """Yield the local folders that hold earlier fetches of this same job's outputs.

        The candidates are `folder` itself and its older versions, which were moved to `earlier/`.
        """
        for candidate in output_folder_versions(folder):
            if (origin := read(candidate)) and job_key(origin) == job_key(self._describe(self.id)):
                yield candidate

    @contextmanager
    def label_while_moving(self, staged: str, folder: str, digest: str = "") -> Iterator[None]:
        """Record which job produced some fetched outputs, while the caller moves them into place.

        On entry, this labels the temporary folder `staged`.  In the `with` block, the caller must
        flush `staged` to disk and rename it to `folder`.  That way `folder` never appears without a
        label.
        """
        write(staged, self._build_origin(digest), beside=folder)
        yield
        if os.path.lexists(staged):
            # The caller did not rename `staged`, because `folder` already has the same files.
            # Record the origin of the outputs on `folder` instead.
            remove_origin_file(staged, beside=folder)
            old = read(folder)
            if old and not (old.digest and digest):
                # One of the two digests is empty.  Keep the old value, so that later pipeline steps
                # do not mistake the same files for changed inputs.
                digest = old.digest
            self.label_folder(folder, digest)
        self._placed.add(os.path.abspath(folder))

    def label_folder(self, folder: str, digest: str = "") -> None:
        """Label a folder of downloaded outputs with the job that produced them.

        Does nothing if this download already labelled `folder` while moving it into place, because
        another run may have replaced it since.
        """
        if os.path.abspath(folder) not in self._placed:
            before = origin.ids if (origin := read(folder)) else ()
            write(folder, replace(self._build_origin(digest), ids=(self.id, *before)[:IDS_MAX]))
            sync_folder(folder, is_optional=True)

    def _build_origin(self, digest: str) -> Origin:
        """Build the record of which job produced the outputs of this download."""
        origin = self._describe(self.id)
        return replace(
            origin,
            digest=digest or origin.digest,
            absent_at_start=self.absent_at_start or UNSET,
            written=self.written,
        )


def job_key(origin: Origin) -> object:
    """Return a key that is equal for all folders that the same job has produced."""
    return escape_non_utf8((origin.run, origin.file, origin.run_id, origin.node))


def labelling_outputs(
    stamp: OriginStamp | None, staged: str, folder: str, digest: str = ""
) -> AbstractContextManager[None]:
    """Return a context manager to wrap around moving fetched outputs from `staged` to `folder`.

    It uses `stamp` to label the outputs with the job that produced them.  Without a stamp, it does
    nothing.
    """
    return stamp.label_while_moving(staged, folder, digest) if stamp else nullcontext()


STAMP: ContextVar[OriginStamp | None] = ContextVar("stamp", default=None)
"""The object that labels downloaded outputs with the job that produced them, for the current
provider call.

It is a context variable because the released signature of that call cannot change.
"""
