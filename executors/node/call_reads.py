"""Notes what a call reads besides its arguments: files, folders, variables and libraries.

This module is part of a call's file.  The caller names the folders that matter in a `scope`, and
compares the notes with its own machine when it resumes: see `actors/functions/surroundings.py`.
"""

# ruff: noqa: ANN401, PLC0415

from __future__ import annotations

import marshal
import os
import stat
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any, BinaryIO, Callable, Iterable, Iterator

FILES_MAX = 10_000
"""The most files and folders that are noted.  Beyond that, none of a call's files is checked."""
HASHED_BYTES_MAX = 64 * 2**20
"""The most bytes of a call's files that are hashed.  The others are known by size and time."""
ABSENT = ""
"""The fingerprint of a file or variable that does not exist."""
MIXED = "mixed"
"""The fingerprint of a file that has changed while the call ran.  It equals no other."""
SECRET = "secret"  # noqa: S105 - a marker, which stands in place of the digest
"""The fingerprint of a credential, whose renewal changes no result."""

_READ, _MAY_WRITE, _WRITTEN, _LISTED, _MADE, _LINKED = range(6)
"""The ways in which a call uses a path."""
_OTHER = False
"""What a forked worker reports as the state of a path that the caller cannot compare."""
_READERS_OF_CODE = ("importlib", "_frozen_importlib", "zipimport", "linecache", "tokenize")
_GO_BETWEENS = ("os", "collections.abc", "genericpath", "pathlib", "pathlib._abc", "pathlib._local")
_INSTALLED = ("site-packages", "dist-packages")
_SYSTEM = ("/proc/", "/sys/", "/dev/", "/etc/", "/usr/", "/lib/", "/run/", f"{sys.base_prefix}/")


def digest_of(content: bytes) -> str:
    """Return the digest by which a file, a listing or the value of a variable is compared."""
    from hashlib import sha256

    return sha256(content).hexdigest()[:24]


def hint_of(fingerprint: str) -> str:
    """Return enough of a variable's fingerprint to compare it, but too little to guess it."""
    return fingerprint if fingerprint == SECRET else fingerprint[:4]


def stamp_of(path: str) -> str | None:
    """Return a file's size and times, or ABSENT.  Return None for a folder, pipe or device."""
    try:
        facts = os.stat(path)
    except (OSError, ValueError):
        return ABSENT
    if not stat.S_ISREG(facts.st_mode):
        return None
    return f"{facts.st_size} {facts.st_mtime_ns} {facts.st_ctime_ns}"


def digest_of_file(path: str) -> str:
    """Return the digest of a file's content, or MIXED if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return digest_of(file.read(HASHED_BYTES_MAX + 1))
    except OSError:
        return MIXED


def names_in(folder: str) -> list[str]:
    """Return the names in a folder, or none if it cannot be listed."""
    try:
        return os.listdir(folder)
    except (OSError, ValueError):
        return []


def names_like(names: Iterable[str], suffix: str) -> set[str]:
    """Return the visible names that have this suffix, or all for "*"."""
    visible = (name for name in names if not name.startswith((".", "__pycache__")))
    return {name for name in visible if suffix in ("*", os.path.splitext(name)[1])}


def digest_of_listing(names: Iterable[str], suffix: str) -> str:
    """Return the digest of the names that count for this suffix."""
    return digest_of(ascii(sorted(names_like(names, suffix))).encode())


def folders_above(paths: Iterable[str]) -> set[str]:
    """Return the folders that contain any of these absolute paths, at any depth."""
    return {path.rsplit("/", up)[0] for path in paths for up in range(1, path.count("/"))}


def inode_of(path: str) -> int:
    """Return the path's inode, which is the same on all machines that share its disk, or 0."""
    try:
        return os.stat(path).st_ino
    except (OSError, ValueError):
        return 0


class _Stat:
    """Stands for `os.stat`.  A plain function would become a method if a class held it."""

    def __init__(self, function: Callable[..., os.stat_result]) -> None:
        self._function = function
        self.__module__, self.__name__ = "os", "stat"

    def __call__(self, path: Any, **options: Any) -> os.stat_result:
        return self._function(path, **options)

    def __reduce__(self) -> str:
        return "stat"


class Watcher:
    """Watches the rest of this process, and the children that it forks."""

    def __init__(self, scope: dict[str, Any], modules_folder: str) -> None:
        """Begin to watch.  `modules_folder` has the user's own modules."""
        self._scope = scope
        self._modules_folder = modules_folder
        self._own_folder = os.path.join(os.getcwd(), "")
        self._modules_before = set(sys.modules)
        self._shared = self._shared_of(scope["roots"])
        self._uses: dict[tuple[str, int], Any] = {}
        """The stamp or the listing of each path, when it was first used in each way."""
        self._variables: dict[str, bytes | None] = {}
        self._others: dict[str, int] = {}
        """The first use of each path that the caller cannot compare."""
        self._lacking_files: set[str] = set()
        self._has_missed_files = False
        self._pid = os.getpid()
        self._from_children: BinaryIO | None = None
        self._handlers: dict[str, Callable[..., None]] = {
            "open": self._opened,
            "os.listdir": self._listed,
            "os.scandir": self._listed,
            "os.mkdir": self._made,
            "os.remove": self._changed,
            "os.rename": self._renamed,
            "os.link": self._linked,
            "os.symlink": self._linked,
            "sqlite3.connect": self._connected,
            "subprocess.Popen": self._started,
        }
        for path in scope["arguments"]:  # C code may open them, which Python does not report.
            self._handed_over(path)
        self._watch_events()
        self._watch_probes()
        self._watch_variables()
        os.register_at_fork(before=self._prepare_fork)

    def _shared_of(self, roots: dict[str, int]) -> tuple[str, ...]:
        """Return the roots that are the same here as on the caller's machine, with a final "/"."""
        return tuple(
            os.path.join(root, "")
            for root, inode in roots.items()
            if self._scope["is_local"] or inode_of(root) == inode
        )

    # -- files ------------------------------------------------------------------------------------

    def _watch_events(self) -> None:
        handlers = self._handlers

        def hook(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers:
                try:  # noqa: SIM105 - `contextlib` is slow to import
                    handlers[event](*arguments)
                except (
                    OSError,
                    ValueError,
                    TypeError,
                    KeyError,
                ):  # The call must not fail by this.
                    pass

        sys.addaudithook(hook)

    def _watch_probes(self) -> None:
        """Note each path that the user's own code finds missing, as with `os.path.exists`."""
        original = os.stat

        def watched(path: Any, **options: Any) -> os.stat_result:
            try:
                return original(path, **options)
            except FileNotFoundError:
                is_plain = options.get("dir_fd") is None and not _is_compiling()
                if self._handlers and is_plain and self._is_users(sys._getframe(2)):
                    self._note(path, _READ)
                raise

        os.stat = _Stat(watched)
        for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
            functions.update([os.stat] if original in functions else [])

    def _opened(self, path: Any, _mode: object, flags: int) -> None:
        if flags & (os.O_WRONLY | os.O_TRUNC):
            self._note(path, _WRITTEN)
        elif not _is_incidental():
            self._note(path, _MAY_WRITE if flags & os.O_RDWR else _READ)

    def _listed(self, path: Any) -> None:
        if not _is_incidental():
            self._note("." if path is None else path, _LISTED)

    def _changed(self, path: Any, *_: object) -> None:
        self._note(path, _WRITTEN)

    def _made(self, path: Any, *_: object) -> None:
        self._note(path, _MADE)

    def _renamed(self, source: Any, target: Any, *_: object) -> None:
        self._note(source, _WRITTEN)
        self._note(target, _WRITTEN)

    def _linked(self, _source: Any, target: Any, *_: object) -> None:
        self._note(target, _LINKED)

    def _connected(self, path: Any) -> None:
        self._note(path, _MAY_WRITE if stamp_of(path) else _WRITTEN)

    def _handed_over(self, path: Any) -> None:
        if stamp_of(path):
            self._note(path, _MAY_WRITE)

    def _started(self, _program: object, words: Any, folder: Any, _variables: object) -> None:
        for word in words:
            self._handed_over(os.path.join(os.fsdecode(folder or ""), os.fsdecode(word)))

    def _note(self, given: Any, use: int) -> None:
        if isinstance(given, int):  # A descriptor, whose path was noted when it was opened.
            return
        path = os.path.abspath(os.fsdecode(given))
        if path.startswith(f"{self._own_folder}.call.pyz"):  # Libraries search all of `sys.path`.
            return
        if path.startswith(self._own_folder):
            if use in (_READ, _LISTED) and not os.path.exists(path):
                self._note_lacking(path[len(self._own_folder) :])
            path = os.path.realpath(path)  # Links lead to the data beside the user's modules.
        if (path, use) in self._uses or not self._counts(path, use):
            return
        self._uses[path, use] = None  # The listing below comes back here as an event.
        state = self._uses[path, use] = names_in(path) if use == _LISTED else stamp_of(path)
        self._tell_parent(path, use, state)
        if len(self._uses) > FILES_MAX:
            self._handlers.clear()

    def _note_lacking(self, name: str) -> None:
        if len(self._lacking_files) < FILES_MAX:
            self._lacking_files.add(name)

    def _counts(self, path: str, use: int) -> bool:
        """Return whether the path is the user's data, and the caller can compare it."""
        as_folder = path + "/"
        if as_folder.startswith(self._own_folder):  # The job's record covers `copy` and `inputs`.
            return False
        root = max(
            (root for root in self._shared if as_folder.startswith(root)), key=len, default=""
        )
        folders = (as_folder if use == _LISTED else path)[len(root) :].split("/")[:-1]
        if any(name.startswith(".") or name in _INSTALLED for name in folders):
            return False
        if not root:
            self._note_other(path, use)
            return False
        # A search through the whole project meets the results, which each call changes.
        outputs = self._scope["outputs"] + "/"
        return not (
            use == _LISTED and as_folder.startswith(outputs) and not root.startswith(outputs)
        )

    def _note_other(self, path: str, use: int) -> None:
        if path in self._others or path.startswith(_SYSTEM) or len(self._others) >= FILES_MAX:
            return
        self._others[path] = use
        self._tell_parent(path, use, _OTHER)

    def _tell_parent(self, path: str, use: int, state: Any) -> None:
        if self._from_children and os.getpid() != self._pid:
            self._from_children.write(marshal.dumps((path, use, state)))

    def _may_have_missed_files(self) -> bool:
        """Return whether the call may have read a file of the user's that has no fingerprint."""
        read = (path for path, use in self._others.items() if use in (_READ, _MAY_WRITE))
        if any(map(os.path.isfile, read)):
            return True
        used = {path for path, _ in self._uses}
        unseen = set(self._scope["named"]) - used
        unseen.update(self._folders_read_unseen(used))
        return self._has_missed_files or any(self._counts(path, _READ) for path in unseen)

    def _folders_read_unseen(self, used: set[str]) -> Iterator[str]:
        """Yield the folders whose files, if any, only C code or another program has opened."""
        for folder in filter(os.path.isdir, map(os.path.normpath, self._scope["arguments"])):
            if not any(f"{path}/".startswith(f"{folder}/") for path in used):
                yield folder
        parents = {os.path.dirname(path) for path in used}
        for (folder, use), names in self._uses.items():
            is_data = use == _LISTED and folder != self._scope["project"]
            if is_data and names and folder not in parents:
                yield folder

    def _prepare_fork(self) -> None:
        """Open a file through which forked workers, as of a DataLoader, report what they read."""
        if self._from_children is None and self._handlers:
            import tempfile

            try:
                self._from_children = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115
            except OSError:
                self._has_missed_files = True

    def _take_from_children(self) -> None:
        if self._from_children is None:
            return
        with open(self._from_children.fileno(), "rb", closefd=False) as reports:
            reports.seek(0)
            while reports.peek(1) and len(self._uses) <= FILES_MAX:
                try:
                    path, use, state = marshal.load(reports)  # noqa: S302
                except (EOFError, ValueError, TypeError):  # The disk was full.
                    self._has_missed_files = True
                    return
                if state is _OTHER:
                    self._others.setdefault(path, use)
                else:
                    self._uses.setdefault((path, use), state)

    def _files(self, written: set[str]) -> dict[str, str]:
        """Return the fingerprint of each file that the call has read, and has not written."""
        files = {}
        hashed_bytes = 0
        for (path, use), before in self._uses.items():
            if use not in (_READ, _MAY_WRITE) or before is None or path in written or path in files:
                continue
            now = stamp_of(path)
            if before != now:
                # C code may have written a file that it was given, or that was not there.
                is_own = before == ABSENT or ((path, _READ) not in self._uses)
                if not is_own:
                    files[path] = MIXED
                continue
            size = int(before.partition(" ")[0] or 0)
            if before and hashed_bytes + size <= HASHED_BYTES_MAX:
                hashed_bytes += size
                files[path] = f"{before} {digest_of_file(path)}"
            else:
                files[path] = before
        return files

    def _listings(self, read: Iterable[str], written: set[str]) -> dict[str, str]:
        """Return the digest of each folder that the call has listed, by a pattern as `data/*.csv`.

        Only names count that end like some that were there, so that a new kind of file makes
        nothing stale.  The project's own folder gains all kinds, so there only those count that
        the call has gone on to use.
        """
        listed = {path: names for (path, use), names in self._uses.items() if use == _LISTED}
        used = _names_by_folder([*read, *listed])
        made = _names_by_folder(path for path in written if os.path.lexists(path))
        listings = {}
        for folder, names in listed.items():
            if (folder, _MADE) in self._uses and folder not in used:  # It is for the outputs.
                continue
            is_project = folder == self._scope["project"]
            typical = used.get(folder, ()) if is_project else names or ()
            for suffix in {os.path.splitext(name)[1] for name in typical} or {"*"}:
                then = [*(names or ()), *made.get(folder, ())]
                listings[f"{folder}/*{suffix}"] = digest_of_listing(then, suffix)
        return listings

    def _names_beside(self, made: list[str]) -> dict[str, list[str]]:
        """Return the names in the listed folders that the call adds to, and in those below them."""
        listed = {path: names for (path, use), names in self._uses.items() if use == _LISTED}
        tops = tuple(f"{top}/" for top in listed.keys() & folders_above(made))
        own = _names_by_folder(filter(os.path.lexists, made))
        return {
            folder: [*names, *own.get(folder, ())]
            for folder, names in listed.items()
            if f"{folder}/".startswith(tops) and len(names) <= FILES_MAX
        }

    # -- variables --------------------------------------------------------------------------------

    def _watch_variables(self) -> None:
        """Note each variable that the user's own code asks for by name, with its value."""
        kind: Any = type(os.environ)
        get, iterate = kind.__getitem__, kind.__iter__
        at_start = dict(os.environb)
        listed: dict[str, str] = {}

        def __iter__(environ: Any) -> Any:  # noqa: N807
            for name in iterate(environ):
                listed[name] = name
                yield name

        def __getitem__(environ: Any, name: Any) -> Any:  # noqa: N807
            # A copy of all variables asks with the very strings that the iteration has made.
            is_by_name = type(name) is str and not _is_compiling() and listed.get(name) is not name
            if is_by_name and name not in self._variables and self._is_users(sys._getframe(1)):
                key = os.fsencode(name)
                if os.environb.get(key) == at_start.get(key):  # Else the call has set it itself.
                    self._variables[name] = at_start.get(key)
            return get(environ, name)

        kind.__getitem__, kind.__iter__ = __getitem__, __iter__

    def _is_users(self, frame: FrameType) -> bool:
        while frame.f_back and frame.f_globals.get("__name__") in _GO_BETWEENS:
            frame = frame.f_back
        is_of_script = frame.f_globals.get("__name__") == "__main__"
        return is_of_script or frame.f_code.co_filename.startswith(self._modules_folder)

    def _inherited(self) -> tuple[dict[str, str], list[str]]:
        """Return the fingerprints of the variables that are as in the script, and the names of
        those whose value in the script has not arrived.
        """
        inherited: dict[str, str] = {}
        lacking = []
        for name, value in self._variables.items():
            if name in self._scope["own_variables"] or name.startswith("CLUSTER_RECONCILER_"):
                continue
            in_script = self._scope["variables"].get(name, ABSENT)
            here = ABSENT if value is None else digest_of(value)
            if hint_of(here) == in_script:
                inherited[name] = here
            elif here == ABSENT:
                lacking.append(name)
            elif self._scope["is_local"] and in_script not in (ABSENT, SECRET):
                # Other machines have their own values.  Here, an earlier script has started the
                # reconciler with this one, so that a repeat gets the right one.  That does not hold
                # if it comes from a file, or if the script has set it after the run's start.
                lacking.append(name)
                if not (self._scope["has_env_file"] or name in self._scope["set_later"]):
                    inherited[name] = here
        return inherited, lacking

    # -- libraries --------------------------------------------------------------------------------

    def _libraries(self) -> tuple[dict[str, str], bool]:
        """Return the versions of the imported distributions, by their folder and name, and whether
        the caller can compare them all.
        """
        packages: dict[str, set[str]] = {}
        for name in sys.modules.keys() - self._modules_before:
            file = _file_of(sys.modules.get(name))
            for folder in _INSTALLED:
                above, is_installed, below = file.rpartition(f"/{folder}/")
                if is_installed:
                    packages.setdefault(f"{above}/{folder}", set()).add(_top_of(below))
        shared = self._shared_of(self._scope["sites"])
        sites = [site for site in packages if self._scope["is_local"] or f"{site}/" in shared]
        libraries = {
            f"{site}/{name}": version
            for site in sites
            for name, version in _distributions_with(site, packages[site]).items()
        }
        return libraries, len(sites) == len(packages)

    def notes(self, *, has_failed: bool) -> dict[str, Any]:
        """Stop watching, and return what the call has read, as JSON values."""
        self._handlers.clear()
        self._take_from_children()
        libraries, has_all_libraries = self._libraries()
        variables, lacking_variables = self._inherited()
        unchecked = [] if has_all_libraries else ["libraries"]
        is_past_limit = len(self._uses) > FILES_MAX
        if is_past_limit or self._may_have_missed_files():
            unchecked.append("files")
        if is_past_limit:
            self._uses.clear()
        written = {path for path, use in self._uses if use in (_WRITTEN, _MADE)}
        files = self._files(written)
        made = [
            path
            for (path, use), before in self._uses.items()
            if use != _READ and before == ABSENT and files.get(path) != ABSENT
        ]
        if has_failed:  # Some libraries look for a file in a way that Python does not report.
            self._lacking_files.update(self._scope["relative"])
        # The call has found a file of such a name in another way, or has made it.
        found = {os.path.basename(path) for path, _ in self._uses if files.get(path) != ABSENT}
        lacking_files = [
            name
            for name in sorted(self._lacking_files)
            if os.path.basename(name) not in found and not os.path.exists(self._own_folder + name)
        ]
        return {
            "files": self._in_project(files),
            "listings": self._in_project(self._listings(files, written)),
            "variables": variables,
            "libraries": libraries,
            "unchecked": unchecked,
            "lacking_files": lacking_files,
            "lacking_variables": lacking_variables,
            "made": [*self._in_project(dict.fromkeys(made))],
            "names": self._in_project(self._names_beside(made)),
        }

    def _in_project(self, by_path: dict[str, Any]) -> dict[str, Any]:
        """Make the project's paths relative, so that they hold in a copy of it."""
        project = os.path.join(self._scope["project"], "")
        return {
            path[len(project) :] if path.startswith(project) else path: fingerprint
            for path, fingerprint in by_path.items()
        }


def versions_in(site: str) -> dict[str, str]:
    """Return the version of each distribution that is installed in a folder, by its name."""
    stems = (name[:-10] for name in names_in(site) if name.endswith(".dist-info"))
    return {name: version for name, _, version in (stem.rpartition("-") for stem in stems)}


def _distributions_with(site: str, packages: set[str]) -> dict[str, str]:
    """Return the names and versions of the distributions that have these top-level packages."""
    versions = versions_in(site)
    found = {name: version for name, version in versions.items() if name.lower() in packages}
    others = packages - {name.lower() for name in found}
    for name, version in versions.items() if others else ():
        # Lists of files are long, and a package of the distribution's own name is mostly all.
        if os.path.isdir(f"{site}/{name.lower()}"):
            continue
        if others & _packages_of(f"{site}/{name}-{version}.dist-info"):
            found[name] = version
    return found


def _file_of(module: object) -> str:
    """Return the module's file, or "", without letting a lazy module import anything."""
    if not issubclass(type(module), type(sys)):
        return ""
    return str(object.__getattribute__(module, "__dict__").get("__file__"))


def _packages_of(metadata: str) -> set[str]:
    for name in ("top_level.txt", "RECORD"):
        if os.access(f"{metadata}/{name}", os.R_OK):
            with open(f"{metadata}/{name}", errors="replace") as lines:
                return set(map(_top_of, lines))
    return set()


def _top_of(path: str) -> str:
    return path.partition("/")[0].partition(".")[0].strip()


def _names_by_folder(paths: Iterable[str]) -> dict[str, list[str]]:
    names: dict[str, list[str]] = {}
    for folder, name in map(os.path.split, paths):
        names.setdefault(folder, []).append(name)
    return names


def _is_incidental() -> bool:
    """Return whether the event comes from an import, a traceback or the removal of a folder."""
    frame = sys._getframe(2).f_back  # Past the event's handler and the hook.
    if frame is None:
        return False
    is_of_code = str(frame.f_globals.get("__name__")).startswith(_READERS_OF_CODE)
    return is_of_code or "rmtree" in frame.f_code.co_name


def _is_compiling() -> bool:
    """Return whether `torch.compile` is tracing this code.  It cannot trace a look at the stack."""
    compiler = sys.modules.get("torch.compiler")
    return bool(compiler and hasattr(compiler, "is_compiling") and compiler.is_compiling())
