"""Works out which files, secrets and libraries a shape file needs on its controller.

A relative path refers to the laptop, and its files are mirrored to the controller.  Any other path
refers to the controller.  Secrets are always read on the laptop.  Neither secrets nor the
credential files of accounts are mirrored.
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from glob import escape
from importlib.machinery import PathFinder

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.interfaces.controller.requests import Secrets
from cluster_reconciler.actors.results.records.commits import (
    current_commit,
    encode_untracked_paths,
    uncommitted_patch,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun, runs_on_controllers
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.shape_files.checks.controller import (
    paths_on_controller_host,
    strings_with_key_paths,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.paths import (
    is_absolute_or_from_home,
    resolve_from_shape_file,
)
from cluster_reconciler.executors.kinds.plug_in import installed_plug_ins
from cluster_reconciler.executors.node.trees.listing import Entry, Tree, TreeBuilder
from cluster_reconciler.executors.origins import LIVE
from cluster_reconciler.executors.own_packages.versions import MIRRORED_VERSIONS, version_from_git
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.secret_references import FILE_BYTES_MAX, needs_resolving
from cluster_reconciler.executors.sources import copied_files, named_inputs
from cluster_reconciler.executors.sources.input_links import FollowedLink, InputLinks
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import folder_and_extras, may_be_tensorboard_path

_ACCOUNT_KEYS = ("ssh_key", "kubeconfig")
_CREDENTIAL_PATHS = (
    ".ssh",
    ".aws",
    ".kube",
    ".docker",
    ".config/vastai",
    ".vast_api_key",
    ".netrc",
)
_ENV_REFERENCE = re.compile(rb"(?m)\$\{(\w+)|^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*(?:#.*|\r)?$")
"""Finds the environment variables that a `.env` file reads, written as `${NAME}` or as a line with
only `NAME`.
"""


class ProjectFiles(Struct, frozen=True):
    """The local files and folders to mirror to the controller for a run, as absolute paths."""

    run: RemoteRun
    code: frozenset[str]
    """The source folders to upload.  Ignored files, such as those in `.gitignore`, are skipped."""
    data: frozenset[str]
    """The files and folders that are uploaded in full, without ignore rules."""
    accounts: frozenset[str]
    packages: frozenset[tuple[str, str]] = frozenset()
    """Pairs of a `copy` folder and a package folder in it that nodes install."""
    links: tuple[InputLinks, ...] = ()
    """For each group, the judge of the links in its inputs."""
    notices: tuple[str, ...] = ()
    """What to tell the user before the upload."""
    hazards: tuple[str, ...] = ()
    """The errors that refuse a new run of the shape file, or a change of its run."""

    def listings_to_upload(self, scratch: str) -> Iterator[tuple[str, Tree]]:
        """Yield (path, file listing) for each file or folder to upload, parents before subfolders.

        The listings omit secrets and credentials such as `~/.ssh`.  `scratch` is a directory for
        temporary files.  Raises OSError or ProviderError.
        """
        barred = set()
        secrets = [path for run in (self.run, *runs_on_controllers()) for path in run.secret_files]
        # Never upload credentials or any run's secret files.  Remember each file's inode and device
        # (`stat[1:3]`), so that it is also recognized under another path.
        for path in (*self.accounts, *secrets):
            with suppress(OSError):
                barred.add(os.stat(path)[1:3])
        for top in sorted(self.code | self.data):
            lister = TreeBuilder(checks_ctime=False)
            name = os.path.basename(top)
            folders = {""}
            is_code = top not in self.data and os.path.isdir(top)
            paths = (
                copied_files.paths_to_copy(top, self._not_source(top))
                if is_code
                else [p for p, _ in named_inputs.walk_folder(top)]
            )
            for path in (
                ["", *(f"/{relative}" for relative in paths)] if os.path.exists(top) else ()
            ):
                about = os.lstat(top + path) if path else os.stat(top)
                if about[1:3] in barred or os.path.dirname(name + path) not in folders:
                    continue
                link = self._followed_link(top, path) if stat.S_ISLNK(about.st_mode) else None
                if link and link.info[1:3] not in barred:
                    lister.add(name + path, link.target, link.info, is_shared=True)
                else:
                    folders.add(name + path)
                    lister.add(name + path, top + path, about)
            if is_code and name in folders:
                no_code = [*self.accounts, *secrets, *self.data, *self.run.outputs]
                _add_git_metadata(lister, top, paths, no_code, scratch)
                ignored = copied_files.newly_ignored_paths(top, self._not_source(top))
                content = os.fsencode("".join(f"{path}\0" for path in sorted(ignored)))
                _add_generated_file(
                    lister, f"{name}/{copied_files.MIRRORED_IGNORED}", content, scratch
                )
                if own := {
                    at: version_from_git(top, at) for copy, at in self.packages if copy == top
                }:
                    content = msgspec.json.encode(own, order="sorted")
                    _add_generated_file(lister, f"{name}/{MIRRORED_VERSIONS}", content, scratch)
            yield top, lister.tree

    def _followed_link(self, top: str, path: str) -> FollowedLink | None:
        """Return the target of the link `top + path`, if a node gets that file in its place."""
        answers = (
            links.judge(name + path, links.real_path(top) + path)
            for links in self.links
            for name, source in links.inputs.items()
            if os.path.normpath(source) == top
        )
        return next((link for link in answers if isinstance(link, FollowedLink)), None)

    def _not_source(self, top: str) -> list[str]:
        """Return globs for the data, outputs and secrets in the source folder `top`.

        Those, and nested source folders, are transferred separately.  Symbolic links on their paths
        are left out too, so that the remote host never writes through a link.
        """
        # Exclude each outputs folder's `.live` subfolder, which holds summaries of running jobs.
        # This matters when `top` is itself an outputs folder, and so is not excluded as a whole.
        live = (f"{home}/{LIVE}" for home in self.run.outputs)
        others = {*self.data, *self.run.outputs, *live, *self.run.secret_files}
        below = [os.path.relpath(path, top) for path in others if path.startswith(f"{top}/")]
        inner = [os.path.relpath(path, top) for path in self.code if path.startswith(f"{top}/")]
        above = (
            path for part in below + inner for path in (*named_inputs.parent_folders(part), part)
        )
        links = [path for path in above if os.path.islink(f"{top}/{path}")]
        return [*map(escape, below + links)]


def _add_git_metadata(
    lister: TreeBuilder, top: str, paths: list[str], no_code: list[str], scratch: str
) -> None:
    """Add Git metadata for the folder `top` to the upload that `lister` collects.

    The metadata is the commit, the uncommitted changes outside `no_code`, the list of source files
    `paths`, and which of them are untracked.  That list makes the remote host keep tracked files
    that match `.gitignore`.  Temporary files go in `scratch`.
    """
    name = os.path.basename(top)
    lister.tree.entries.append(Entry(f"{name}/.git", stat.S_IFDIR | 0o700))
    notes = {copied_files.MIRRORED: os.fsencode("".join(f"{path}\0" for path in paths))}
    if commit := current_commit(top):
        notes[copied_files.MIRRORED_COMMIT] = msgspec.json.encode(commit)
        if commit.is_dirty:
            notes[copied_files.MIRRORED_PATCH] = uncommitted_patch(top, commit, no_code)
        notes[copied_files.MIRRORED_UNTRACKED] = encode_untracked_paths(top, paths)
    for path, content in notes.items():
        _add_generated_file(lister, f"{name}/{path}", content, scratch)


def _add_generated_file(lister: TreeBuilder, path: str, content: bytes, scratch: str) -> None:
    """Add `content` to an upload as the file `path`, by way of a temporary file in `scratch`."""
    with open(full := f"{scratch}/{os.urandom(8).hex()}", "wb") as file:
        file.write(content)
    lister.add(path, full, os.stat(full))


class _RawShapeStrings(Struct, frozen=True):
    """The string values of a shape file, exactly as written.

    The spelling of a path decides whether it refers to this machine or to the controller.
    """

    file: str
    texts: list[str]
    is_written_by_user: bool
    """Whether the user has written the file.  In one that `run` has made, all paths are local."""
    on_controller: frozenset[str]
    """The full forms of the paths that refer to the controller."""

    def is_on_controller(self, path: str) -> bool:
        """Return whether the shape file means `path` on the controller, so it needs no upload."""
        return _absolute_path(self.file, path) in self.on_controller

    def local_paths(self, paths: Iterable[str]) -> frozenset[str]:
        """Return `paths` as absolute paths, without empty ones and those on the controller."""
        return (
            frozenset(_absolute_path(self.file, path) for path in paths if path)
            - self.on_controller
        )

    def referenced_env_vars(self) -> set[str]:
        """Return the names of the environment variables that the file refers to."""
        references = (text for text in self.texts if needs_resolving(text))
        return {text.partition(":")[2] for text in references if not text.startswith("file:")}

    def secret_files(self, env_files: Iterable[str]) -> dict[str, str]:
        """Find the files with secrets: the `env_files`, and the targets of `file:` references.

        Map each absolute path to its spelling in the shape file, such as "~/key".  A path that was
        written as a relative path maps to "".
        """
        references = (
            text for text in self.texts if text.startswith("file:") and needs_resolving(text)
        )
        referred = [text.removeprefix("file:") for text in references]
        written = [*referred, *self.texts] if self.is_written_by_user else referred
        spellings = {
            _absolute_path(self.file, path): path
            for path in written
            if is_absolute_or_from_home(path)
        }
        paths = {*(_absolute_path(self.file, path) for path in referred), *env_files}
        return {path: spellings.get(path, "") for path in paths}


def _read_shape_strings(file: str, *, is_written_by_user: bool) -> _RawShapeStrings:
    """Read a shape file's strings as written, and note which are paths on the controller."""
    tree = read_document(file).tree
    on_controller = set[str]()
    if is_written_by_user:
        for _, text in paths_on_controller_host(tree):
            # `text` is either a plain path or a mount such as "/data:/mnt".  Add both the whole
            # text and the part before the colon, which is a mount's path on the host.
            on_controller |= {
                _absolute_path(file, text),
                _absolute_path(file, text.partition(":")[0]),
            }
    texts = [text for _, text in strings_with_key_paths(tree)]
    return _RawShapeStrings(file, texts, is_written_by_user, frozenset(on_controller))


def _absolute_path(file: str, path: str) -> str:
    """Return `path` as a normalized absolute path, resolving it from the shape file `file`."""
    return os.path.normpath(resolve_from_shape_file(file, path))


class _UploadNeeds(Struct):
    """Collects the files, libraries and cloud accounts that a shape needs on the controller.

    The paths are unfiltered.  Some may already be on the controller, and an unset key gives "".
    """

    written: _RawShapeStrings
    host: str
    code: set[str] = set()
    data: set[str] = set()
    outputs: set[str] = set()
    env_files: set[str] = set()
    extras: set[str] = set()
    plug_ins: set[str] = set()
    clouds: set[str] = set()

    def add_group(self, group: RunNodeGroupSpec) -> None:
        """Add the group's files and libraries.  Raises RequestRefused."""
        self.code.add(group.shape.options.get("copy", ""))
        self.data |= _mounted_paths(group, self.host, self.written.is_on_controller)
        self.env_files.update(group.boot.env_file)
        if lifecycle := group.boot.lifecycle:
            self.data.update(lifecycle.inputs.values())
            self.outputs.add(lifecycle.outputs_to)
            if may_be_tensorboard_path(lifecycle.summary):
                self.extras.add("tensorboard")

    def add_provider(self, name: str, entry: ProviderEntry) -> None:
        """Add the provider's files and libraries.  Raises RequestRefused."""
        self.data.add(entry.settings.get("ssh_config", ""))
        kind = kinds.kind_of(entry.kind)
        self.extras.update(kind.extras)
        _refuse_local_credentials(name, entry, self.host, self.written.is_on_controller)
        if kind.rents:
            self.clouds.add(entry.kind)
        if entry.kind not in kinds.BUILT_IN:
            self._add_plug_in(entry.kind.removeprefix(kinds.PLUG_IN))

    def _add_plug_in(self, kind: str) -> None:
        """Add the plug-in as code if it is beside the shape file, and else as a library."""
        reference = kind if ":" in kind else installed_plug_ins().get(kind, kind)
        module = re.split("[.:]", reference)[0]
        folder = os.path.dirname(self.written.file)
        # Install the libraries of all built-in providers on the controller.  A plug-in may import
        # them without declaring them as dependencies.
        for built_in in kinds.built_in_kinds().values():
            self.extras.update(built_in.extras)
        if PathFinder.find_spec(module, [folder]):
            self.code.add(folder)
        else:
            self.plug_ins.add(module)


def project_to_upload(loaded: LoadedShape, files: tuple[str, ...], run: RemoteRun) -> ProjectFiles:
    """Work out which files, secrets and libraries to upload so that a remote host can run `loaded`.
    `files` are those read while loading that shape.  In a user-written shape file, an absolute path
    to code or data refers to the remote host.  Raises RequestRefused.
    """
    written = _read_shape_strings(canonical_path(loaded.file), is_written_by_user=bool(run.file))
    needs = _UploadNeeds(written, run.host, data={*files})
    for group in loaded.shape.on_each_provider():
        needs.add_group(group)
    for name, entry in loaded.providers.items():
        needs.add_provider(name, entry)
    if written.is_written_by_user:
        needs.data.add(written.file)
    # Upload the folder in which a `notify` command runs, because the command may use any file
    # there.
    if _has_notify_command(loaded):
        folder = os.path.dirname(written.file) if written.is_written_by_user else run.directory
        needs.code.add(folder)
    accounts = {os.path.expanduser(f"~/{name}") for name in _CREDENTIAL_PATHS} | {
        str(default_state_dir())
    }
    return ProjectFiles(
        _updated_remote_run(run, loaded, needs),
        code=written.local_paths(needs.code),
        data=written.local_paths(needs.data),
        accounts=frozenset(accounts),
        packages=_local_package_folders(loaded),
        links=tuple(
            named_inputs.input_links_of(group, loaded.shape)
            for group in loaded.shape.on_each_provider()
        ),
        hazards=tuple(map(str, loaded.hazard_faults())),
    )


def _updated_remote_run(run: RemoteRun, loaded: LoadedShape, needs: _UploadNeeds) -> RemoteRun:
    """Return `run` with the shape's names, output folders, secret sources and libraries added.

    Later subcommands read these from the saved `RemoteRun`.
    """
    written = needs.written
    return msgspec.structs.replace(
        run,
        names=_merge_unique([loaded.name or str(loaded.shape.run_id)], run.names),
        run_ids=tuple({loaded.shape.run_id, *run.run_ids}),
        outputs=_merge_unique(sorted(written.local_paths(needs.outputs)), run.outputs),
        applied=_merge_unique([written.file] if written.is_written_by_user else [], run.applied),
        variables=_merge_unique(sorted(written.referenced_env_vars()), run.variables),
        secret_files=run.secret_files | written.secret_files(needs.env_files),
        extras=tuple(sorted({*needs.extras, *run.extras})),
        default_provider=loaded.default_provider,
        plug_ins=tuple(sorted({*needs.plug_ins, *run.plug_ins})),
        clouds=_merge_unique(sorted(needs.clouds), run.clouds),
    )


def _local_package_folders(loaded: LoadedShape) -> frozenset[tuple[str, str]]:
    """Return (`copy` folder, package folder) for each package in the groups' `install` settings."""
    return frozenset(
        (group.shape.options.get("copy", ""), folder_and_extras(entry)[0])
        for group in loaded.shape.on_each_provider()
        if group.boot.lifecycle
        for entry in group.boot.lifecycle.install
    )


def _refuse_local_credentials(
    name: str, entry: ProviderEntry, host: str, is_on_controller: Callable[[str], bool]
) -> None:
    """Raise RequestRefused if a provider names a credentials file on the user's machine.

    Such files are never uploaded to the controller `host`.
    """
    for key in entry.settings.keys() & _ACCOUNT_KEYS:
        if not is_on_controller(entry.settings[key]):
            raise RequestRefused(
                f"providers.{name}.{key} points to a credentials file on this machine, and such "
                f"files are not copied to the controller; put the file on {host}, and set {key} to "
                "its path there, beginning with ~/"
            )


def _mounted_paths(
    group: RunNodeGroupSpec, controller: str, is_on_controller: Callable[[str], bool]
) -> set[str]:
    """Return the source paths of the bind mounts in the group's containers.

    Raises RequestRefused if a path on the user's machine is mounted writable.  The container would
    write to a copy on the remote host `controller`, and the changes would never come back.
    """
    paths = set[str]()
    for mount in (mount for mount in group.boot.mounts if mount.host_path[:1] == "/"):
        paths.add(mount.host_path)
        if not (mount.readonly or is_on_controller(mount.host_path)):
            raise RequestRefused(
                f"group {group.group_id} cannot mount {mount.host_path} as writable: the "
                f"controller {controller} gets only a copy, so changes would never reach your "
                "computer; add :ro to the mount and download results with `outputs`, or mount an "
                f"absolute path on {controller}"
            )
    return paths


def _has_notify_command(loaded: LoadedShape) -> bool:
    return any(target.command for target in loaded.notify)


def _merge_unique(new: list[str], old: tuple[str, ...]) -> tuple[str, ...]:
    """Concatenate `new` and `old` without duplicates.

    Callers keep old values, such as the names of secrets, because running nodes may still need
    them.
    """
    return tuple(dict.fromkeys([*new, *old]))


def read_secrets(run: RemoteRun) -> Secrets:
    """Read the variables, secret files and cloud keys that the run needs on the controller.

    Unreadable secrets are left out.  The controller reports them if it needs them.
    """
    files, names = {}, {*run.variables}
    for path in filter(os.path.isfile, run.secret_files):
        with suppress(OSError), open(path, "rb") as file:
            files[path] = file.read(FILE_BYTES_MAX + 1)
            names |= {
                (braced or bare).decode() for braced, bare in _ENV_REFERENCE.findall(files[path])
            }
    keys: dict[str, str] = {}
    for cloud in run.clouds:
        keys |= kinds.kind_of(cloud).credentials()
    variables = {name: os.environ[name] for name in names if name in os.environ}
    return Secrets(variables, files, run.secret_files, keys)
