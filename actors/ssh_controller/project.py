"""Works out which files, secrets and libraries a shape file needs on its controller.

A relative path refers to the laptop, and its files are mirrored to the controller.  Any other path
refers to the controller.  Secrets are always read on the laptop.  Neither secrets nor the
credential files of accounts are mirrored.
"""

import os
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from glob import escape
from importlib.machinery import PathFinder

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.controlled import Controlled, controlled_runs
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.records.commits import commit_in, patch_in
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

    The metadata is the commit, the uncommitted changes outside `no_code`, and the list of source
    files `paths`.  That list makes the remote host keep tracked files that match `.gitignore`.
    Temporary files go in `scratch`.
    """
    name = os.path.basename(top)
    lister.tree.entries.append(Entry(f"{name}/.git", stat.S_IFDIR | 0o700))
    notes = {copied_files.MIRRORED: os.fsencode("".join(f"{path}\0" for path in paths))}
    if commit := commit_in(top):
        notes[copied_files.MIRRORED_COMMIT] = msgspec.json.encode(commit)
        if commit.is_dirty:
            notes[copied_files.MIRRORED_PATCH] = patch_in(top, commit, no_code)
    for path, content in notes.items():
        _add_note(lister, f"{name}/{path}", content, scratch)


def _add_note(lister: Lister, path: str, content: bytes, scratch: str) -> None:
    with open(full := f"{scratch}/{os.urandom(8).hex()}", "wb") as file:
        file.write(content)
    lister.add(path, full, os.stat(full))


def project_of(loaded: LoadedShape, files: tuple[str, ...], run: Controlled) -> Project:
    """Work out which files, secrets and libraries to upload so that a remote host can run `loaded`.
    `files` are those read while loading that shape.  In a user-written shape file, an absolute path
    to code or data refers to the remote host.  Raises RequestRefused.
    """
    file = full_name(loaded.file)
    tree = read_document(file).tree
    texts = [text for _, text in texts_in(tree)]

    def full(path: str) -> str:
        return os.path.normpath(full_path(file, path))

    referred = [text[5:] for text in texts if text[:5] == "file:" and is_read(text)]
    written = {full(path): path for path in referred + texts * bool(run.file) if is_rooted(path)}
    rooted = [text for _, text in paths_of_controller(tree) if run.file]
    # For a mount, the host's path is the part before the colon.
    of_host = {full(path) for text in rooted for path in (text, text.partition(":")[0])}
    code = {run.directory} if _runs_a_command(loaded) and not run.file else set()
    data = {*files}
    secret_files = {*map(full, referred)}
    outputs, plug_ins = set[str](), set[str]()
    extras = {*run.extras}
    for group in loaded.shape.on_each_provider():
        code.add(group.shape.options.get("copy", ""))
        data |= _mounted_paths(group, run.host, lambda path: full(path) in of_host)
        secret_files |= {*group.boot.env_file}
        if lifecycle := group.boot.lifecycle:
            data |= {*lifecycle.inputs.values()}
            outputs.add(lifecycle.outputs_to)
            extras |= {"tensorboard"} if may_name_events(lifecycle.summary) else set()
    for name, entry in loaded.providers.items():
        data.add(entry.settings.get("ssh_config", ""))
        extras |= kinds.kind_of(entry.kind).extras.keys() - {"ssh"}
        _refuse_local_accounts(name, entry, run.host, lambda path: full(path) in of_host)
        if entry.kind not in kinds.BUILT_IN:
            kind = entry.kind.removeprefix(kinds.PLUG_IN)
            module = re.split("[.:]", kind if ":" in kind else installed().get(kind, kind))[0]
            extras |= {"docker", "vast", "ec2"}  # It may use their libraries without saying so.
            if PathFinder.find_spec(module, [os.path.dirname(file)]):
                code.add(os.path.dirname(file))
            else:
                plug_ins.add(module)
    if run.file:
        data.add(file)
        code |= {os.path.dirname(file)} if _runs_a_command(loaded) else set()
    accounts = {os.path.expanduser(f"~/{name}") for name in _ACCOUNTS} | {str(default_state_dir())}
    variables = {text.partition(":")[2] for text in texts if is_read(text) and text[:5] != "file:"}
    clouds = {entry.kind for entry in loaded.providers.values()} & {"vast", "ec2"}

    def ours(paths: set[str]) -> frozenset[str]:
        return frozenset({full(path) for path in paths if path} - of_host)

    needs = msgspec.structs.replace(
        run,
        names=_joined([loaded.name or str(loaded.shape.run_id)], run.names),
        run_ids=tuple({loaded.shape.run_id, *run.run_ids}),
        outputs=_joined(sorted(ours(outputs)), run.outputs),
        applied=_joined([file] if run.file else [], run.applied),
        variables=_joined(sorted(variables), run.variables),
        secret_files=run.secret_files | {path: written.get(path, "") for path in secret_files},
        extras=tuple(sorted(extras)),
        default_provider=loaded.default_provider,
        plug_ins=tuple(sorted({*plug_ins, *run.plug_ins})),
        clouds=_joined(sorted(clouds), run.clouds),
    )
    return Project(needs, ours(code), ours(data), frozenset(accounts), _packages_of(loaded))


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
