"""Finds or builds the Python environment of a group's `requirements`.  A keeper runs this file as a
script, with the node's shell, variables and Python.

    HOME/KEY            a link to the finished environment; nothing else marks it as complete
    HOME/KEY.HOST.ID    an environment, which is finished only if that link leads to it
    HOME/KEY.lock       locked during a build
    HOME/KEY.failed     the error of the last build, without secrets

KEY is the digest of the files and of the Python.  Each build has a folder of its own, so neither
the installer of a killed build nor a disk whose locks exclude no other host can spoil one.  If a
job has added or removed a package, the next node builds another.  The old one stays in use.
"""

from __future__ import annotations

import fcntl
import os
import site
import sys
import zlib
from contextlib import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

# ruff: noqa: PLC0415  # Finding a finished environment must be quick.

FRAMEWORKS = {"torch", "jax", "tensorflow"}
"""A remote machine's Python that has one of these lends the environment all its packages.  They
take gigabytes, and were chosen to fit the machine's GPUs.
"""
BUILT_FILE = "packages.list"
"""The file in an environment that names the packages which it had at the end of its build."""
NO_INSTALLER = "{} has no pip and the machine no uv; install uv or python3-venv there"
NO_PIP = "the environment of `requirements` has no pip; add pip or the package to that file"
OTHER_PYTHON = "; name a fitting Python of the host in env.CLUSTER_RECONCILER_PYTHON"
ERROR_LINES = 6
_ASIDE = "ERROR: Ignored the following"
"""Begins pip's long lists of yanked or unfit versions, which come before its real error."""
_LACKS_A_PYTHON = "requires-python", "No interpreter found", "python-build-standalone"
"""What uv's errors say if a Python does not fit, is not found, or cannot be downloaded."""


class BuildFailed(Exception):
    """Raised with the installer's error, in one line."""


def main(
    home: str,
    digest: str,
    packed: str,
    name: str,
    result: str,
    flags: str,
    *hidden: str,
) -> None:
    """Write the environment's path to the file `result`, or else exit with the reason.

    `packed` is a file with the requirements, of which `name` is the first.  With "lends" in
    `flags`, the environment may use this Python's packages.  With "chosen", a project may not ask
    for another Python.  With "pip", it gets a pip of its own.  The variables `hidden` hold secrets.
    """
    lent = _installed() if "lends" in flags else {}
    if not FRAMEWORKS.intersection(lent):
        lent = {}
    python = os.path.realpath(sys.executable), sys.version, lent and sys.prefix
    system = os.uname().machine, _libc(), sorted(lent.items())
    link = os.path.join(home, f"{digest}-{zlib.crc32(ascii((python, system)).encode()):08x}")
    try:
        if not _is_complete(link):
            os.makedirs(home, 0o700, exist_ok=True)
            secrets = [os.environ.get(variable, "") for variable in hidden]
            _build_once(link, lambda at: _build(at, packed, name, lent, flags), secrets)
        with open(result, "wb") as file:
            file.write(os.fsencode(os.path.realpath(link)))
    except (BuildFailed, OSError) as error:
        sys.exit(str(error))


def _libc() -> str | None:
    try:
        return os.confstr("CS_GNU_LIBC_VERSION")
    except (OSError, ValueError):
        return None


def _installed() -> dict[str, str]:
    """Return the version of each distribution of this Python, by its normalised name."""
    versions = {}
    for folder in filter(os.path.isdir, reversed(site.getsitepackages())):
        for entry in os.listdir(folder):
            if entry.endswith(".dist-info"):
                name, _, version = entry[: -len(".dist-info")].rpartition("-")
                versions[name.lower().replace("_", "-").replace(".", "-")] = version
    return versions


def _is_complete(link: str) -> bool:
    """Return whether the environment was finished, and still has exactly those packages."""
    with suppress(OSError), open(f"{link}/{BUILT_FILE}", "rb") as built:
        return os.path.exists(f"{link}/bin/python") and built.read() == _packages_in(link)
    return False


def _packages_in(folder: str) -> bytes:
    """Return the names and versions of an environment's packages."""
    sites = (f"{folder}/lib/{python}/site-packages" for python in os.listdir(f"{folder}/lib"))
    names = (name for path in filter(os.path.isdir, sites) for name in os.listdir(path))
    endings = ".dist-info", ".egg-info", ".egg-link", ".egg"
    return os.fsencode("\n".join(sorted(name for name in names if name.endswith(endings))))


def _build_once(link: str, build: Callable[[str], None], secrets: list[str]) -> None:
    """Build the environment, unless another node does so first.  Then share its outcome."""
    import shutil
    import subprocess
    from pathlib import Path

    failure = Path(f"{link}.failed")
    earlier_failure = _stamp(f"{link}.failed")
    prefix = f"{link}.{os.uname().nodename}."
    with open(f"{link}.lock", "ab") as lock:
        is_locked = _lock(lock.fileno())
        if _is_complete(link):
            return
        if _stamp(f"{link}.failed") not in (None, earlier_failure):
            raise BuildFailed(failure.read_text("utf-8"))
        for path in failure.parent.iterdir():
            if is_locked and str(path).startswith(prefix) and not (path / BUILT_FILE).exists():
                shutil.rmtree(path, ignore_errors=True)  # A killed build has left it.
        if os.path.exists(f"{link}/bin/python"):
            _say(f"the packages in {os.path.realpath(link)} have changed since it was built")
        with suppress(FileNotFoundError):
            os.unlink(link)  # Its folder was removed or changed.
        folder = prefix + os.urandom(4).hex()
        try:
            build(folder)
            Path(folder, BUILT_FILE).write_bytes(_packages_in(folder))
            with suppress(OSError):  # After a crash, the link must not lead to empty files.
                subprocess.run(["sync", "-f", folder], stderr=subprocess.DEVNULL, check=False)
            with suppress(FileExistsError):
                os.symlink(os.path.basename(folder), link)
        except BuildFailed as error:
            # Without the folder's random name, equal failures read the same.
            text = str(error).replace(f"{folder}.files/", "").replace(folder, link)
            text = _masked(text, secrets)
            if any(words in text for words in _LACKS_A_PYTHON):
                text += OTHER_PYTHON
            failure.write_text(text, "utf-8")
            raise BuildFailed(text) from None
        finally:
            shutil.rmtree(f"{folder}.files", ignore_errors=True)
            if os.path.realpath(link) != os.path.realpath(folder):
                shutil.rmtree(folder, ignore_errors=True)


def _masked(text: str, secrets: list[str]) -> str:
    """Hide the `secrets`, and the login and query of every URL."""
    import re

    # An installer quotes a URL in its own way, so a token in its path is also looked for alone.
    tokens = (token for secret in secrets for token in re.findall(r"(?<=/)[\w-]{16,}", secret))
    for secret in sorted(filter(None, {*secrets, *tokens}), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = re.sub(r"://[^\s/]*@", "://***@", text)
    return re.sub(r"(://[^\s?]*\?)[^\s`'\")]+", r"\1***", text)


def _stamp(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


def _lock(descriptor: int) -> bool:
    """Wait for the lock.  Return False if the disk has no locks."""
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _say("waiting for another node, which builds the same Python environment")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
    except OSError:
        return False
    return True


def _build(folder: str, packed: str, name: str, lent: dict[str, str], flags: str) -> None:
    import shutil

    files = f"{folder}.files"
    _unpack(packed, name, files)
    _say(f"building the Python environment of {name} in {folder}")
    # What only this group's variables make importable must not count as installed.
    os.environ.pop("PYTHONPATH", None)
    os.environ["VIRTUAL_ENV"] = os.environ["UV_PROJECT_ENVIRONMENT"] = folder
    os.chdir(files)
    python = f"{folder}/bin/python"
    usual = map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))  # ssh's PATH lacks them.
    uv = shutil.which("uv", path=os.pathsep.join([*os.get_exec_path(), *usual]))
    if name == "pyproject.toml":
        uv = uv or _install_uv(f"{files}/.uv")
        if "chosen" in flags or _keeps_this_python(uv, lent):
            _run(uv, "venv", "--no-project", "--python", sys.executable, folder)
        else:
            lent = {}
            _run(uv, "venv", folder)  # It finds or downloads the Python that the project asks for.
        _run(uv, "sync", "--python", python, "--no-install-project", *_sync_options(lent))
        _lend(folder, lent)
    elif uv and not lent and not _has_editable():  # uv would download the lent packages again.
        _run(uv, "venv", "--no-project", "--python", sys.executable, folder)
        _run(uv, "pip", "install", "--python", python, "-r", f"./{name}")
    else:
        pip = _make_with_pip(folder)
        _lend(folder, lent)
        _run(*pip, "-r", f"./{name}")
    if "pip" in flags and not os.path.exists(f"{folder}/bin/pip"):
        with suppress(BuildFailed):  # Debian may lack ensurepip, and `uv pip` works without it.
            _run(python, "-m", "ensurepip", "--default-pip")
    _cover_pip(folder, uv if uv and not uv.startswith(files) else None)


def _cover_pip(folder: str, uv: str | None) -> None:
    """Give an environment without pip programs of that name, which work on it or else fail.

    Otherwise `pip install` would find the next pip on the PATH, and change another environment.
    """
    import shlex
    from pathlib import Path

    python = f"{folder}/bin/python"
    if os.path.exists(link := f"{folder}/.pip/pip"):
        line = f'exec {shlex.join([python, link])} "$@"'
    elif uv:
        line = f'UV_PYTHON={shlex.quote(python)} exec {shlex.quote(uv)} pip "$@"'
    else:
        line = f"echo {shlex.quote(NO_PIP)} >&2; exit 1"
    for name in [path.name for path in Path(folder, "bin").glob("python*")]:
        program = Path(folder, "bin", name.replace("python", "pip"))
        if not program.exists():
            program.write_text(f"#!/bin/sh\n{line}\n")
            program.chmod(0o755)


def _keeps_this_python(uv: str, lent: dict[str, str]) -> bool:
    """Return whether the project in the current folder is to be installed for this Python.

    A Python that fits and lends its packages wins over `.python-version`, which saves gigabytes.
    """
    import subprocess

    if os.path.exists(".python-version") and not lent:
        return False
    trial = uv, "sync", "--dry-run", "--frozen", "--no-install-project", "--python", sys.executable
    _, *skipped = _sync_options(lent)  # The lock may have no wheel of a lent package for this host.
    done = subprocess.run(
        [*trial, *skipped], stdin=subprocess.DEVNULL, capture_output=True, check=False
    )
    return done.returncode == 0


def _unpack(packed: str, name: str, folder: str) -> None:
    import json
    from base64 import b64decode
    from pathlib import Path

    data = Path(packed).read_bytes()
    if not data:
        raise BuildFailed(f"{name} has changed since the run has read it; use `apply`")
    for path, content in json.loads(zlib.decompress(b64decode(data))).items():
        file = Path(folder, path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b64decode(content))


def _has_editable() -> bool:
    """Return whether a file has a line such as `-e git+URL`, which only pip can install."""
    from pathlib import Path

    files = filter(Path.is_file, Path().iterdir())
    lines = (line for file in files for line in file.read_bytes().splitlines())
    return any(line.lstrip().startswith((b"-e", b"--editable")) for line in lines)


def _make_with_pip(folder: str) -> list[str]:
    """Make an empty environment, and return the command that installs into it."""
    from importlib.util import find_spec

    install = "install", "--disable-pip-version-check", "--no-input", "--no-user"
    if find_spec("ensurepip"):
        _run(sys.executable, "-m", "venv", folder)
        return [f"{folder}/bin/python", "-m", "pip", *install]
    pip = find_spec("pip")
    if not (pip and pip.origin):
        raise BuildFailed(NO_INSTALLER.format(sys.executable))
    _run(sys.executable, "-m", "venv", "--without-pip", folder)  # Debian without python3-venv.
    # The pip of Ubuntu 22.04 has no `--python`.  Through a link, pip sees none of its neighbours.
    link = f"{folder}/.pip/pip"
    os.mkdir(os.path.dirname(link))
    os.symlink(os.path.dirname(pip.origin), link)
    return [f"{folder}/bin/python", link, *install]


def _install_uv(folder: str) -> str:
    """Install uv for this build, since pip cannot read its lock.  Return its path."""
    _run(*_make_with_pip(folder), "uv")
    return f"{folder}/bin/uv"


def _sync_options(lent: dict[str, str]) -> list[str]:
    """Return the options with which `uv sync` checks the lock, and skips what is lent."""
    import re
    from pathlib import Path

    # To check a dynamic version, uv would build the project, whose code is not here.
    is_dynamic = re.search(r"(?m)^\s*dynamic\s*=", Path("pyproject.toml").read_text("utf-8"))
    lock = Path("uv.lock").read_text("utf-8")
    options = ["--frozen" if is_dynamic else "--locked"]
    locked = re.findall(r'(?m)^name = "(.+)"\nversion = "(.+)"\nsource = \{ (\w+)', lock)
    for name, has in lent.items():
        release = has.partition("+")[0]
        found = [(version, source) for other, version, source in locked if other == name]
        # Of several releases uv chooses by the Python, and a fork may keep its origin's version.
        is_one = {(v.partition("+")[0], source) for v, source in found} == {(release, "registry")}
        if is_one and any(version in (has, release) for version, _ in found):
            options += "--no-install-package", name
    return options


def _lend(folder: str, lent: dict[str, str]) -> None:
    """Let the environment use this Python's packages, after its own.

    `--system-site-packages` would miss those of an image's own virtual environment.  Their programs
    are written anew, since a `torchrun` with this Python would not see the environment.
    """
    if not lent:
        return
    from importlib.metadata import distributions
    from pathlib import Path

    sites = site.getsitepackages()
    own = next(Path(folder).glob("lib/*/site-packages"))
    lines = (f"import site; site.addsitedir({path!a})\n" for path in sites)
    (own / "~of-the-machine.pth").write_text("".join(lines))
    for point in (point for one in distributions(path=sites) for point in one.entry_points):
        program = Path(folder, "bin", point.name)
        if point.group == "console_scripts" and not program.exists():
            module, _, function = point.value.partition("[")[0].strip().partition(":")
            # `import a.main as module` would give the function, if `a` has imported that.
            program.write_text(
                f"#!{folder}/bin/python\nimport sys\nimport {module}\n"
                f"module = sys.modules[{module.strip()!r}]\n"
                f"if __name__ == '__main__':\n    sys.exit(module.{function}())\n"
            )
            program.chmod(0o755)


def _run(*words: str) -> None:
    """Run an installer, and pass its output on.  Raises BuildFailed."""
    import re
    import subprocess

    lines: list[str] = []
    with subprocess.Popen(
        words,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as process:
        for line in process.stdout or ():
            _say(line.rstrip())
            if line.strip() and not line.startswith(_ASIDE):
                lines.append(line.strip())
    if process.returncode:
        starts = (n for n, line in enumerate(lines) if re.match("(?i)error|\u00d7", line))
        error = lines[next(starts, -1) :][:ERROR_LINES]
        raise BuildFailed(" ".join(error) or f"{words[0]} has failed without a word")


def _say(text: str) -> None:
    os.write(1, f"{text}\n".encode("utf-8", "replace"))


if __name__ == "__main__":
    main(*sys.argv[1:])
