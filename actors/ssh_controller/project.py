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

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.controlled import Controlled, controlled_runs
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.records.commits import commit_in, patch_in, untracked_note
from cluster_reconciler.actors.shapes.checks.controller import (
    paths_of_controller,
    texts_in,
)
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.shapes.syntax.reading import read_document
from cluster_reconciler.actors.ssh_controller.requests import Secrets
from cluster_reconciler.executors import copied_files, kinds, named_inputs
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.paths import full_path, is_rooted
from cluster_reconciler.executors.kinds.plug_in import installed
from cluster_reconciler.executors.node.trees.listing import Entry, Lister, Tree
from cluster_reconciler.executors.origins import LIVE
from cluster_reconciler.executors.own_packages.versions import MIRRORED_VERSIONS, version_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.secret_references import FILE_BYTES_MAX, is_read
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import folder_and_extras, may_name_events

_ACCOUNT_KEYS = ("ssh_key", "kubeconfig")
_ACCOUNTS = (".ssh", ".aws", ".kube", ".docker", ".config/vastai", ".vast_api_key", ".netrc")
_AWS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_TAKEN_IN = re.compile(rb"(?m)\$\{(\w+)|^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*(?:#.*|\r)?$")
"""Finds the environment variables that a `.env` file reads, written as `${NAME}` or as a line with
only `NAME`.
"""


class Project(Struct, frozen=True):
    """The local files and folders to mirror to the controller for a run, as absolute paths."""

    run: Controlled
    code: frozenset[str]
    """The source folders to upload.  Ignored files, such as those in `.gitignore`, are skipped."""
    data: frozenset[str]
    """The files and folders that are uploaded in full, without ignore rules."""
    accounts: frozenset[str]
    packages: frozenset[tuple[str, str]] = frozenset()
    """Each `copy` with a folder that nodes install from it."""

    def trees(self, scratch: str) -> Iterator[tuple[str, Tree]]:
        """Yield (path, file listing) for each file or folder to upload, parents before subfolders.

        The listings omit secrets and credentials such as `~/.ssh`.  `scratch` is a directory for
        temporary files.  Raises OSError or ProviderError.
        """
        barred = set()
        secrets = [path for run in (self.run, *controlled_runs()) for path in run.secret_files]
        for path in (*self.accounts, *secrets):  # This includes the secrets of other runs.
            with suppress(OSError):
                barred.add(os.stat(path)[1:3])
        for top in sorted(self.code | self.data):
            lister = Lister(checks_ctime=False)
            name = os.path.basename(top)
            folders = {""}
            is_code = top not in self.data and os.path.isdir(top)
            paths = self._code_in(top) if is_code else [p for p, _ in named_inputs.content_of(top)]
            for path in (
                ["", *(f"/{relative}" for relative in paths)] if os.path.exists(top) else ()
            ):
                about = os.lstat(top + path) if path else os.stat(top)
                if about[1:3] not in barred and os.path.dirname(name + path) in folders:
                    folders.add(name + path)
                    lister.add(name + path, top + path, about)
            if is_code and name in folders:
                no_code = [*self.accounts, *secrets, *self.data, *self.run.outputs]
                _add_what_git_knows(lister, top, paths, no_code, scratch)
                if own := {at: version_in(top, at) for copy, at in self.packages if copy == top}:
                    content = msgspec.json.encode(own, order="sorted")
                    _add_note(lister, f"{name}/{MIRRORED_VERSIONS}", content, scratch)
            yield top, lister.tree

    def _code_in(self, top: str) -> list[str]:
        """List the source files to upload from the folder `top`, leaving out data, outputs and
        secrets.

        Those, and nested source folders, are transferred separately.  Symbolic links on their paths
        are left out too, so that the remote host never writes through a link.
        """
        live = (f"{home}/{LIVE}" for home in self.run.outputs)  # A home may be `top` itself.
        others = {*self.data, *self.run.outputs, *live, *self.run.secret_files}
        below = [os.path.relpath(path, top) for path in others if path.startswith(f"{top}/")]
        inner = [os.path.relpath(path, top) for path in self.code if path.startswith(f"{top}/")]
        above = (path for part in below + inner for path in (*named_inputs.above(part), part))
        links = [path for path in above if os.path.islink(f"{top}/{path}")]
        return copied_files.paths_in(top, [*map(escape, below + links)])


def _add_what_git_knows(
    lister: Lister, top: str, paths: list[str], no_code: list[str], scratch: str
) -> None:
    """Add Git metadata for the folder `top` to the upload that `lister` collects.

    The metadata is the commit, the uncommitted changes outside `no_code`, the list of source files
    `paths`, and which of them are untracked.  That list makes the remote host keep tracked files
    that match `.gitignore`.  Temporary files go in `scratch`.
    """
    name = os.path.basename(top)
    lister.tree.entries.append(Entry(f"{name}/.git", stat.S_IFDIR | 0o700))
    notes = {copied_files.MIRRORED: os.fsencode("".join(f"{path}\0" for path in paths))}
    if commit := commit_in(top):
        notes[copied_files.MIRRORED_COMMIT] = msgspec.json.encode(commit)
        if commit.is_dirty:
            notes[copied_files.MIRRORED_PATCH] = patch_in(top, commit, no_code)
        notes[copied_files.MIRRORED_UNTRACKED] = untracked_note(top, paths)
    for path, content in notes.items():
        _add_note(lister, f"{name}/{path}", content, scratch)


def _add_note(lister: Lister, path: str, content: bytes, scratch: str) -> None:
    with open(full := f"{scratch}/{os.urandom(8).hex()}", "wb") as file:
        file.write(content)
    lister.add(path, full, os.stat(full))


class _ShapeTexts(Struct, frozen=True):
    """The texts of a shape file as they were written, which say on which machine a path is."""

    file: str
    texts: list[str]
    is_written_by_user: bool
    """Whether the user has written the file.  In one that `run` has made, all paths are local."""
    on_controller: frozenset[str]
    """The full forms of the paths that refer to the controller."""

    def is_on_controller(self, path: str) -> bool:
        return _full(self.file, path) in self.on_controller

    def on_laptop(self, paths: Iterable[str]) -> frozenset[str]:
        """Return the full forms of those `paths` that refer to this machine.  "" is no path."""
        return frozenset(_full(self.file, path) for path in paths if path) - self.on_controller

    def variables(self) -> set[str]:
        """Return the names of the environment variables that the file refers to."""
        references = (text for text in self.texts if is_read(text))
        return {text.partition(":")[2] for text in references if not text.startswith("file:")}

    def secret_files(self, env_files: Iterable[str]) -> dict[str, str]:
        """Return the files of `file:` references and `env_files`, as `Controlled` records them."""
        references = (text for text in self.texts if text.startswith("file:") and is_read(text))
        referred = [text.removeprefix("file:") for text in references]
        written = [*referred, *self.texts] if self.is_written_by_user else referred
        spellings = {_full(self.file, path): path for path in written if is_rooted(path)}
        paths = {*(_full(self.file, path) for path in referred), *env_files}
        return {path: spellings.get(path, "") for path in paths}


def _read_texts(file: str, *, is_written_by_user: bool) -> _ShapeTexts:
    tree = read_document(file).tree
    on_controller = set[str]()
    if is_written_by_user:
        for _, text in paths_of_controller(tree):
            # For a mount, the host's path is the part before the colon.
            on_controller |= {_full(file, text), _full(file, text.partition(":")[0])}
    texts = [text for _, text in texts_in(tree)]
    return _ShapeTexts(file, texts, is_written_by_user, frozenset(on_controller))


def _full(file: str, path: str) -> str:
    return os.path.normpath(full_path(file, path))


class _UploadNeeds(Struct):
    """Collects what the parts of a shape need on the controller.

    The paths are not yet sorted out: one may refer to the controller, or be "" for an unset key.
    """

    written: _ShapeTexts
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
            if may_name_events(lifecycle.summary):
                self.extras.add("tensorboard")

    def add_provider(self, name: str, entry: ProviderEntry) -> None:
        """Add the provider's files and libraries.  Raises RequestRefused."""
        self.data.add(entry.settings.get("ssh_config", ""))
        self.extras |= kinds.kind_of(entry.kind).extras.keys() - {"ssh"}
        _refuse_local_accounts(name, entry, self.host, self.written.is_on_controller)
        if entry.kind in {"vast", "ec2"}:
            self.clouds.add(entry.kind)
        if entry.kind not in kinds.BUILT_IN:
            self._add_plug_in(entry.kind.removeprefix(kinds.PLUG_IN))

    def _add_plug_in(self, kind: str) -> None:
        """Add the plug-in as code if it is beside the shape file, and else as a library."""
        reference = kind if ":" in kind else installed().get(kind, kind)
        module = re.split("[.:]", reference)[0]
        folder = os.path.dirname(self.written.file)
        self.extras |= {"docker", "vast", "ec2"}  # It may use their libraries without saying so.
        if PathFinder.find_spec(module, [folder]):
            self.code.add(folder)
        else:
            self.plug_ins.add(module)


def project_of(loaded: LoadedShape, files: tuple[str, ...], run: Controlled) -> Project:
    """Work out which files, secrets and libraries to upload so that a remote host can run `loaded`.
    `files` are those read while loading that shape.  In a user-written shape file, an absolute path
    to code or data refers to the remote host.  Raises RequestRefused.
    """
    written = _read_texts(full_name(loaded.file), is_written_by_user=bool(run.file))
    needs = _UploadNeeds(written, run.host, data={*files})
    for group in loaded.shape.on_each_provider():
        needs.add_group(group)
    for name, entry in loaded.providers.items():
        needs.add_provider(name, entry)
    if written.is_written_by_user:
        needs.data.add(written.file)
    if _runs_a_command(loaded):  # The `notify` command may use any file in its folder.
        folder = os.path.dirname(written.file) if written.is_written_by_user else run.directory
        needs.code.add(folder)
    accounts = {os.path.expanduser(f"~/{name}") for name in _ACCOUNTS} | {str(default_state_dir())}
    return Project(
        _updated_record(run, loaded, needs),
        code=written.on_laptop(needs.code),
        data=written.on_laptop(needs.data),
        accounts=frozenset(accounts),
        packages=_packages_of(loaded),
    )


def _updated_record(run: Controlled, loaded: LoadedShape, needs: _UploadNeeds) -> Controlled:
    """Return the record `run`, extended by what later subcommands must know of `loaded`."""
    written = needs.written
    return msgspec.structs.replace(
        run,
        names=_joined([loaded.name or str(loaded.shape.run_id)], run.names),
        run_ids=tuple({loaded.shape.run_id, *run.run_ids}),
        outputs=_joined(sorted(written.on_laptop(needs.outputs)), run.outputs),
        applied=_joined([written.file] if written.is_written_by_user else [], run.applied),
        variables=_joined(sorted(written.variables()), run.variables),
        secret_files=run.secret_files | written.secret_files(needs.env_files),
        extras=tuple(sorted({*needs.extras, *run.extras})),
        default_provider=loaded.default_provider,
        plug_ins=tuple(sorted({*needs.plug_ins, *run.plug_ins})),
        clouds=_joined(sorted(needs.clouds), run.clouds),
    )


def _packages_of(loaded: LoadedShape) -> frozenset[tuple[str, str]]:
    return frozenset(
        (group.shape.options.get("copy", ""), folder_and_extras(entry)[0])
        for group in loaded.shape.on_each_provider()
        if group.boot.lifecycle
        for entry in group.boot.lifecycle.install
    )


def _refuse_local_accounts(
    name: str, entry: ProviderEntry, host: str, is_on_controller: Callable[[str], bool]
) -> None:
    for key in entry.settings.keys() & _ACCOUNT_KEYS:
        if not is_on_controller(entry.settings[key]):
            raise RequestRefused(
                f"providers.{name}.{key} names an account's file on this machine, and none is "
                f"copied; put one on {host}, and write its path there, beginning with ~/"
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
                f"what {group.group_id} writes in the mount {mount.container_path} would never "
                f"come home; add :ro and use outputs, or name an absolute path on {controller}"
            )
    return paths


def _runs_a_command(loaded: LoadedShape) -> bool:
    return any(target.command for target in loaded.notify)


def _joined(new: list[str], old: tuple[str, ...]) -> tuple[str, ...]:
    """Concatenate `new` and `old` without duplicates.

    Callers keep old values, such as the names of secrets, because running nodes may still need
    them.
    """
    return tuple(dict.fromkeys([*new, *old]))


def secrets_of(run: Controlled) -> Secrets:
    """Read the variables, secret files and cloud keys that the run needs on the controller.

    Unreadable secrets are left out.  The controller reports them if it needs them.
    """
    files, names = {}, {*run.variables}
    for path in filter(os.path.isfile, run.secret_files):
        with suppress(OSError), open(path, "rb") as file:
            files[path] = file.read(FILE_BYTES_MAX + 1)
            names |= {(braced or bare).decode() for braced, bare in _TAKEN_IN.findall(files[path])}
    keys = {name: os.environ[name] for name in _AWS if name in os.environ and "ec2" in run.clouds}
    if "vast" in run.clouds:
        with suppress(ProviderError, ImportError):
            from cluster_reconciler.executors.providers.vast import api  # noqa: PLC0415 - an extra

            keys[api.KEY_VARIABLE] = api.account_key(None)
    variables = {name: os.environ[name] for name in names if name in os.environ}
    return Secrets(variables, files, run.secret_files, keys)
