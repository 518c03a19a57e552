"""Reads the files that a group's `requirements` names, and packs them for its nodes.

A spec holds only a path and a digest.  The packed files stay in the memory of the process that has
loaded the shape, so a task that starts hours later gets them as they were, whatever was edited.
They are never stored in clear, because the URL of an index may hold a password.
"""

import base64
import os
import re
import stat
import threading
import tomllib
import zlib
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from urllib.parse import unquote

import msgspec
from msgspec import Struct

from cluster_reconciler.executors import secret_names
from cluster_reconciler.executors.patterns import lazy_pattern

PROJECT, LOCK = "pyproject.toml", "uv.lock"
UNLOCKED = "pyproject.toml.txt"
"""The name under which nodes get the dependencies of a project without a lock."""
CONDA_SUFFIXES = ".yml", ".yaml"
BYTES_MAX = 8 * 1024 * 1024
"""The size limit of all files together.  They travel in one message of at most 16 MiB."""
FILES_MAX = 500
DEPTH_MAX = 250
"""The longest chain of `-r` lines.  Each takes three of the 1000 frames that Python allows."""
REMEMBERED_MAX = 32
UNREADABLE = "unreadable"
"""Stands for the digest of files that cannot be read."""

_PACKAGES = ".whl", ".tar.gz", ".zip"
_WORD = r"""(?P<path>"[^"]+"|'[^']+'|\S+)"""
_INCLUDE = re.compile(rf"\s*(?:-[rc]\s*|--(?:requirement|constraint)[\s=]+){_WORD}")
_FIND_LINKS = lazy_pattern(rf"(?<!\S)(?:-f\s*|--find-links[\s=]+){_WORD}")
_EDITABLE = lazy_pattern(r"\s*(?:-e|--editable)[\s=]*")
_FOLDER = lazy_pattern(
    r"(?:[\w.-]+\s*(?P<before>\[[^]]*\])?\s*@\s*)?(?P<scheme>file:(?://)?)?"
    r"(?P<path>(?:(?!\s-)[^\[;#$:])+?)(?:#egg=[\w.-]+)?\s*(?P<after>\[[^]]*\])?"
)
"""Matches a folder with its extras, but not with a marker, an option or a variable."""
_REPOSITORY = lazy_pattern(r"[\s=e](git|hg|svn|bzr)(\+|://)")
_PACKAGE = re.compile(r"\s*(?:[\w.\[\], -]+@\s*)?(?P<path>[^\s\[;-][^\s\[;]*)")
_OF_THE_NODE = lazy_pattern(r"[/~]|\$\{|[A-Za-z][\w+.-]*:")
"""Matches the start of an absolute path, a variable or a URL, which the node resolves."""
_LOGIN = lazy_pattern(r"://([^\s/]+)@")
_QUERY = lazy_pattern(r"""://[^\s?]*\?([^\s#"']+)""")
_TOKEN_LENGTH_MIN = 16
"""A user's name or a parameter in a URL that is this long counts as a token."""
_INSTALLS = lazy_pattern(
    r"\bpip[\d.]*( +-\S+)* +(install|uninstall|sync)\b|\bsetup\.py +(inst|devel)"
)
_VARIABLE = lazy_pattern(r"://[^\s/]*@|\$\{(\w+)\}")
"""Matches the login of a URL, which is skipped, or a variable."""
_YAML = lazy_pattern(r"""(?m)^[ \t]*(- |\{|["']?\w+["']? *:(\s|\[|$))""")
"""Matches a key or an entry of a list, which no file in pip's format has."""
_CHANNEL_TOKEN = lazy_pattern(r"://[^\s/]+/t/([\w-]+)/")
_CHANNEL_VARIABLE = lazy_pattern(r"://[^\s/]*@|/t/[^/]+/|\$\{?(\w+)")
"""Matches the login or token of a conda channel, which is skipped, or a variable."""
OWN_CODE = 'remove it, and write copy = "." and install = "."'
WITHOUT_INSTALL = 'list only dependencies in `requirements`, and set env.PYTHONPATH = "src" or "."'


class UnusableRequirements(Exception):
    """Raised if no environment can be built from the files.  `paths` are those read so far."""

    def __init__(self, cause: str, remedy: str, paths: tuple[str, ...] = ()) -> None:
        super().__init__(cause, remedy)
        self.cause = cause
        self.remedy = remedy
        self.paths = paths


class SourceFolder(Struct, frozen=True):
    """A folder of source code that the files name.  Nodes install it from their copy."""

    entry: str
    """The folder's path and extras, as in `install`."""
    bases: tuple[str, ...]
    """The folders at which that path may begin, the likeliest first."""


class PackedEnvironment(Struct, frozen=True):
    """The files of one environment."""

    digest: str
    name: str
    """The name of the first file in `data`.  Files with equal contents share it."""
    paths: tuple[str, ...]
    """The files that were read."""
    data: str
    """The files by name, in the form that `node/environments/installer.py` unpacks."""
    passwords: tuple[str, ...]
    variables: tuple[str, ...]
    """The variables that the files name, except in the login of a URL."""
    folders: tuple[SourceFolder, ...] = ()

    def __repr__(self) -> str:
        return f"Packed({self.digest})"


_remembered: dict[str, PackedEnvironment] = {}
_remembering = threading.RLock()


def read(path: str) -> PackedEnvironment:
    """Read a requirements file or a project, and the local files that it names.

    Raises UnusableRequirements.
    """
    reader = _Reader(path)
    try:
        if path.endswith(".toml"):
            reader.add_project()
        else:
            reader.add_first()
    except OSError as error:
        cause = f"{error.filename} cannot be read: {error.strerror}"
        raise UnusableRequirements(cause, "correct the path", (*reader.paths,)) from None
    except UnusableRequirements as unusable:
        raise UnusableRequirements(unusable.cause, unusable.remedy, (*reader.paths,)) from None
    digest = reader.hash.hexdigest()[:16]
    variables = (*sorted(reader.variables),)
    with _remembering:
        known = _remembered.pop(digest, None)
        name = known.name if known else reader.name
        data = known.data if known else _encoded(reader.files)
        packed = PackedEnvironment(
            digest,
            name,
            (*reader.paths,),
            data,
            (*reader.passwords,),
            variables,
            (*reader.folders,),
        )
        remember(packed)
    return packed


def remember(packed: PackedEnvironment) -> None:
    """Keep the files for `with_digest`.  They may come from an earlier process of the run."""
    with _remembering:
        _remembered[packed.digest] = packed
        if len(_remembered) > REMEMBERED_MAX:
            del _remembered[next(iter(_remembered))]


def digest_of(path: str) -> str:
    """Return the digest of the files, or `UNREADABLE`."""
    try:
        return read(path).digest
    except UnusableRequirements:
        return UNREADABLE


def paths_of(path: str) -> tuple[str, ...]:
    """Return the files that the environment depends on, as far as they can be found."""
    try:
        return read(path).paths
    except UnusableRequirements as unusable:
        return unusable.paths


def with_digest(digest: str, path: str) -> PackedEnvironment | None:
    """Return the files that had this digest, or None if they have changed and are forgotten."""
    if path and digest not in _remembered:
        with suppress(UnusableRequirements):
            read(path)
    return _remembered.get(digest)


def lines_of(packed: PackedEnvironment) -> list[str]:
    """Return the lines of all files in pip's format, also of conda's section `pip`."""
    if packed.name == PROJECT:
        return []
    data = zlib.decompress(base64.b64decode(packed.data))
    return [
        line.strip()
        for name, content in msgspec.json.decode(data, type=dict[str, bytes]).items()
        if "/" not in name and not name.endswith(CONDA_SUFFIXES)
        for line in content.decode().splitlines()
    ]


def installs_packages(command: str) -> bool:
    """Return whether a shell command plainly changes the packages of the active environment."""
    return bool(_INSTALLS.search(command))


def _encoded(files: dict[str, bytes]) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(files), 1)).decode()


class _Reader:
    """Collects the files of one environment, under the names that they get on a node.

    pip and uv differ in where a relative path begins.  So all requirements files go into one
    folder, and the paths in them are rewritten.
    """

    def __init__(self, top: str) -> None:
        self._top = top
        self._folder = os.path.dirname(top)
        self._names: dict[str, str] = {}
        self._bytes_left = BYTES_MAX
        self._depth = 0
        self.name = os.path.basename(top)
        self.files: dict[str, bytes] = {}
        self.paths: list[str] = []
        self.passwords: list[str] = []
        self.variables: set[str] = set()
        self.folders: list[SourceFolder] = []
        self.hash = sha256()

    def add_first(self) -> None:
        """Add a file of pip or conda, under a name whose suffix tells a node which it is."""
        text = self._text(self._top)
        stem, suffix = os.path.splitext(self.name)
        if self.name.lower().endswith(CONDA_SUFFIXES):
            if _YAML.search(text) or not text.strip():
                self.name = stem + suffix.lower()
                self._add_conda(text)
                return
            self.name += ".txt"
        self._names[os.path.realpath(self._top)] = self.name
        self._add_lines(text, self._top, self.name)

    def _add_conda(self, text: str) -> None:
        """Add an `environment.yml` as JSON, which a node can read without a library.

        Its section `pip` becomes a requirements file, whose name the JSON has under that key.
        """
        from cluster_reconciler.executors import conda_file  # noqa: PLC0415  # imports PyYAML

        self.hash.update(b"conda")  # Under another suffix, the same text means something else.
        try:
            file = conda_file.parse(text)
        except conda_file.InvalidCondaFile as invalid:
            raise UnusableRequirements(*invalid.args) from None
        self.passwords += _CHANNEL_TOKEN.findall(text)
        for channel in file.channels:
            self.variables.update(filter(None, _CHANNEL_VARIABLE.findall(channel)))
        pip = "pip.txt" if file.pip else ""
        wanted = {**msgspec.structs.asdict(file), "pip": pip}
        self.files[self.name] = msgspec.json.encode(wanted)
        if pip:
            self._add_lines("\n".join(file.pip), self._top, pip)

    def _add_lines(self, text: str, path: str, name: str) -> None:
        """Add the requirements `text`, which is from the file `path`."""
        if self._depth == DEPTH_MAX:
            raise UnusableRequirements(
                f"its `-r` lines form a chain of more than {DEPTH_MAX} files",
                "run `uv pip compile FILE -o flat.txt`, and name that file",
            )
        # Comments go first, since a backslash at the end of one must not swallow the next line.
        lines = [re.sub(r"(^|\s+)#.*", "", line) for line in text.splitlines()]
        lines = "".join(f"{line}\n" for line in lines).replace("\\\n", "").splitlines()
        self.variables.update(name for line in lines for name in _VARIABLE.findall(line) if name)
        self._depth += 1
        for number, line in enumerate(lines):  # A generator would deepen the recursion for `-r`.
            lines[number] = f"{self._line(line, path)}\n"
        self._depth -= 1
        self.files[name] = "".join(lines).encode()

    def add_project(self) -> None:
        """Add a `pyproject.toml` with its lock, and the local packages that the lock names."""
        if os.path.basename(self._top) != PROJECT:
            raise UnusableRequirements(
                f"this is no {PROJECT}", "name that file, or a requirements.txt"
            )
        project = self._text(self._top)
        lock = os.path.join(self._folder, LOCK)
        if not os.path.exists(lock):
            self._add_unlocked(project)
            return
        self.files[PROJECT] = project.encode()
        text = self._text(lock)
        self.files[LOCK] = text.encode()
        for name in "uv.toml", ".python-version":
            if os.path.exists(settings := os.path.join(self._folder, name)):
                self.files[name] = self._text(settings).encode()
        sources = [source for source in dict.fromkeys(_sources_in(text)) if source[1] != "."]
        for kind, place in sources:
            if kind in {"directory", "editable"}:
                self.folders.append(SourceFolder(place, (self._folder,)))
            elif kind != "virtual" and not _OF_THE_NODE.match(place):
                self._add_locked_packages(place)
        if self.folders:  # Without any, further files would change a released digest.
            for _, place in sources:
                self._add_member(place)

    def _add_unlocked(self, text: str) -> None:
        """Add the dependencies of a project as a file for pip, and its range of Pythons."""
        try:
            project = tomllib.loads(text)["project"]
            lines = msgspec.convert(project["dependencies"], list[str])
        except tomllib.TOMLDecodeError as error:
            raise UnusableRequirements(f"it is no TOML 1.0: {error}", "correct it") from None
        except (LookupError, TypeError, msgspec.ValidationError):
            cause = f"it has no {LOCK}, and no list `dependencies` in [project]"
            raise UnusableRequirements(cause, "list them there, or name a file for pip") from None
        self.name = UNLOCKED
        self._add_lines("\n".join(lines), self._top, UNLOCKED)
        pythons = project.get("requires-python", "")
        self.files["project/pythons"] = f"requires-python = {pythons}".encode()

    def _add_locked_packages(self, place: str) -> None:
        if os.path.normpath(place).startswith(".."):
            cause = f"{LOCK} takes a package from {place}, which nodes do not get"
            raise UnusableRequirements(cause, "use a wheel inside the project, or an index")
        self._add_packages(os.path.join(self._folder, place), os.path.normpath(place))

    def _add_member(self, place: str) -> None:
        """Add the `pyproject.toml` of a folder inside the project, since uv looks for it."""
        name = os.path.normpath(os.path.join(place, PROJECT))
        path = os.path.join(self._folder, name)
        if not name.startswith(("../", "/")) and os.path.isfile(path):
            self.files[name] = self._text(path).encode()

    def _without_folder(self, line: str, file: str) -> str:
        """Note the folder of source code that a line installs, and return the emptied line."""
        editable = _EDITABLE.match(line)
        text = line[editable.end() :] if editable else line
        match = _FOLDER.fullmatch(re.sub("[\"']", "", text).strip())
        if not match:
            cause = f"`{line.strip()}` has more than a folder and its extras"
            raise UnusableRequirements(cause, "remove the rest, or move the folder to `install`")
        path = unquote(match["path"]) if match["scheme"] else match["path"]
        if "\0" in path:
            raise UnusableRequirements(f"{file} has a NUL character", "save it in UTF-8")
        extras = match["before"] or match["after"] or ""
        self.folders.append(SourceFolder(path + extras, self._bases(file)))
        return ""

    def _line(self, line: str, file: str) -> str:
        """Add the files and folders that a line names, and return the line with their new paths."""
        if _EDITABLE.match(line) and not _REPOSITORY.search(line):
            return self._without_folder(line, file)
        is_of_options = line.lstrip().startswith("-")  # After a package, `-f` begins some value.
        if match := (_INCLUDE if is_of_options else _PACKAGE).match(line):
            return self._with_new_path(line, match, file)
        for match in reversed([*_FIND_LINKS.finditer(line)]):  # The earlier paths then do not move.
            line = self._with_new_path(line, match, file)
        return line

    def _with_new_path(self, line: str, match: re.Match[str], file: str) -> str:
        """Add what one path in a line names, if it is local, and rewrite that path."""
        written = re.sub(r"^file:(?!/)", "", match["path"].strip("\"'"))
        is_path = written.startswith(".") or "/" in written or written.endswith(_PACKAGES)
        is_by_name = match.re is _PACKAGE and (not is_path or "://" in written)
        if match.re is _PACKAGE and self._is_in(re.sub(r"^file:(//)?", "", written)):
            return self._without_folder(line, file)
        if is_by_name or _OF_THE_NODE.match(written):
            return line
        path = self._find(written, file)
        if match.re is _PACKAGE and not (os.path.isfile(path) or path.endswith(_PACKAGES)):
            return self._without_folder(line, file)
        name = self._names.get(os.path.realpath(path))
        if name is None:
            number = len(self._names)
            base = re.sub(r"[^\w.+!-]", "_", os.path.basename(path))  # It then needs no quotes.
            if match.re is _INCLUDE:
                name = f"{number}-{base}"
                self._names[os.path.realpath(path)] = name
                self._add_lines(self._text(path), path, name)
            else:
                name = f"packages-{number}" + ("" if os.path.isdir(path) else f"/{base}")
                self._names[os.path.realpath(path)] = name
                self._add_packages(path, name)
        start = 0 if match.re is _PACKAGE else match.start("path")  # `NAME @` needs a full URL.
        extras = re.match(r"[^@]*(\[.*\])\s*@", line) if match.re is _PACKAGE else None
        new = f"./{name}" + (extras[1] if extras else "")
        return line[:start] + new + line[match.end("path") :]

    def _is_in(self, folder: str) -> bool:
        """Return whether `folder` is an absolute path that contains the first file."""
        own = os.path.realpath(self._top)
        return folder.startswith("/") and own.startswith(f"{os.path.realpath(folder)}/")

    def _bases(self, file: str) -> tuple[str, ...]:
        """Return where a path in `file` may begin: beside it, beside the first file, or above."""
        return os.path.dirname(file), self._folder, os.path.dirname(self._folder)

    def _find(self, written: str, file: str) -> str:
        paths = [os.path.normpath(os.path.join(folder, written)) for folder in self._bases(file)]
        return next(filter(os.path.exists, paths), paths[0])

    def _add_packages(self, path: str, name: str) -> None:
        """Add one package, or the packages in a folder."""
        packages = {name: path}
        if os.path.isdir(path):
            found = sorted(entry for entry in os.listdir(path) if entry.endswith(_PACKAGES))
            packages = {f"{name}/{entry}": os.path.join(path, entry) for entry in found}
            self.files[f"{name}/.keep"] = b""
        for packed_name, source in packages.items():
            self.hash.update(os.fsencode(os.path.basename(source)))
            self.files[packed_name] = self._content(source)

    def _text(self, path: str) -> str:
        content = self._content(path)
        # PowerShell writes the output of `pip freeze` in UTF-16.
        is_wide = content.startswith((b"\xff\xfe", b"\xfe\xff"))
        text = content.decode("utf-16" if is_wide else "utf-8-sig", "replace")
        for login in _LOGIN.findall(text):
            user, _, password = login.partition(":")
            secrets = password, user if len(user) >= _TOKEN_LENGTH_MIN else ""
            self.passwords += (secret for secret in secrets if secret and "${" not in secret)
        for parameter in (part for query in _QUERY.findall(text) for part in query.split("&")):
            name, _, value = parameter.partition("=") if "=" in parameter else ("", "", parameter)
            is_secret = secret_names.IN_URL.search(name) or len(value) >= _TOKEN_LENGTH_MIN
            if is_secret and value and "${" not in value:
                self.passwords += dict.fromkeys([value, unquote(value)])
        return text

    def _content(self, path: str) -> bytes:
        self.paths.append(path)
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            raise UnusableRequirements(
                f"{path} is no file", f"name a requirements.txt or a {PROJECT}"
            )
        self._bytes_left -= status.st_size
        if self._bytes_left < 0 or len(self.paths) > FILES_MAX:
            raise UnusableRequirements(
                f"with {path} its files exceed {BYTES_MAX >> 20} MiB or {FILES_MAX} files",
                "put the wheels on the hosts, and give --find-links their absolute path",
            )
        with open(path, "rb") as file:
            content = file.read()
        self.hash.update(sha256(content).digest())
        return content


def _sources_in(lock: str) -> Iterator[tuple[str, str]]:
    """Yield the kind and place of each source in a `uv.lock` that may be local."""
    for table in re.findall(r"(?m)^source = \{.*\}", lock):  # Parsing all would take a second.
        try:
            source = tomllib.loads(table)["source"]
        except tomllib.TOMLDecodeError:
            raise UnusableRequirements(f"{LOCK} is damaged", "run `uv lock`") from None
        for kind in ("registry", "path", "directory", "editable", "virtual"):
            if kind in source:
                yield kind, str(source[kind])
