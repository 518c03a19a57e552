"""Collects the files of this release and its libraries, for installation on a controller.

The files come from the local installation.  If the controller's Python cannot load a compiled
library, this machine downloads a suitable build of the same version.
"""

import os
import re
import shutil
import stat
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from glob import escape, glob
from importlib import metadata
from importlib.util import find_spec

from cluster_reconciler.actors.interfaces.controller.installer import platform_facts
from cluster_reconciler.actors.interfaces.controller.release_files import files_in, program_files
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.node.trees.listing import Entry, Tree, TreeBuilder

_OWN_DISTRIBUTION = "cluster-reconciler"
_REQUIREMENT = re.compile(r"([\w.-]+)\s*(?:\[(.*?)\])?([^;]*);?(.*)")
_EXTRA = re.compile(r"""extra\s*==\s*['"](.*?)['"]""")
_OLDER_PYTHON_MARKER = re.compile(r"""python_(?:full_)?version\s*<\s*['"]3\.(\d+)""")

Facts = Mapping[str, str]


def list_installation_files(
    extras: Sequence[str],
    plug_ins: Sequence[str],
    host: Facts,
    scratch: str,
    inform: Callable[[str], None],
) -> Tree:
    """List the files needed to install this program on a controller host.

    They are this package, the top-level modules `plug_ins`, and their dependencies, including those
    of the optional `extras`.  Locally installed copies are used where they suit the platform that
    `host` describes.  The rest are downloaded into the folder `scratch`.  Raises RequestRefused.
    """
    files = dict(program_files(plug_ins))
    lacking: list[str] = []
    owners = metadata.packages_distributions() if plug_ins else {}
    roots = [
        f"{_OWN_DISTRIBUTION}[{','.join(extras)}]",
        *(n for m in plug_ins for n in owners.get(m, ())),
    ]
    roots += _plug_in_distributions(plug_ins)
    for name, distribution in _dependency_closure(roots, host).items():
        if distribution is None:
            lacking.append(name)
        elif name == _OWN_DISTRIBUTION or (
            distribution.files and _is_wheel_compatible(distribution, host)
        ):
            files = (
                dict(_distribution_files(distribution, is_own=name == _OWN_DISTRIBUTION)) | files
            )
        else:
            lacking.append(f"{name}=={distribution.version}")
    if lacking:
        inform(f"downloading {', '.join(lacking)} for Python {host['python']} on {host['machine']}")
        _download_packages(lacking, host, scratch)
        files |= {path[2:]: full for path, full in files_in(scratch, ".")}
    lister = TreeBuilder(checks_ctime=False)
    folders = {""}
    for path, full in sorted(files.items()):
        for end in (slash.start() for slash in re.finditer("/", path)):
            if path[:end] not in folders:
                folders.add(path[:end])
                lister.tree.entries.append(Entry(path[:end], stat.S_IFDIR | 0o700))
        # Skip missing files, since Linux distributions remove some that a package lists.
        with suppress(FileNotFoundError):
            lister.add(path, full, os.stat(full))
    return lister.tree


def _plug_in_distributions(modules: Sequence[str]) -> Iterator[str]:
    """Yield the names of the installed packages that register a provider in one of `modules`."""
    for point in metadata.entry_points(group="cluster_reconciler.providers") if modules else ():
        if point.dist and point.module.partition(".")[0] in modules:
            yield point.dist.name


def _dependency_closure(
    roots: Sequence[str], host: Facts
) -> dict[str, metadata.Distribution | None]:
    """Find the locally installed packages that the requirements `roots` need, directly or
    indirectly.

    Return {package name: distribution}.  The controller `host` may run an older Python, which needs
    extra packages such as backports.  If one of those is not installed here, its value is None.
    """
    distributions: dict[str, metadata.Distribution | None] = {}
    waiting, seen = [*roots], {*roots}
    while waiting:
        if (parts := _REQUIREMENT.match(waiting.pop())) is None:
            continue
        name = re.sub(r"[-_.]+", "-", parts[1]).lower()
        extras = re.split(r"\W*,\W*", parts[2] or "")
        try:
            distributions[name] = distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            before = _OLDER_PYTHON_MARKER.search(parts[4])
            if before and _version_parts(host["python"])[1] < int(before[1]):
                distributions[name] = None
            continue
        # Of TensorBoard's dependencies, include only protobuf.  That is enough to read event files,
        # and saves 100 MB of libraries that only its server needs.
        required = ["protobuf"] if name == "tensorboard" else distribution.requires or []
        for text in {*required} - seen:
            needed_for = _EXTRA.findall(text)
            if not needed_for or {*needed_for} & {*extras}:
                seen.add(text)
                waiting.append(text)
    return distributions


def _distribution_files(
    distribution: metadata.Distribution, *, is_own: bool
) -> Iterator[tuple[str, str]]:
    """Yield the relative and full path of each file to upload for an installed package.

    With `is_own`, yield only the package's metadata.
    """
    for file in distribution.files or ():
        top = file.parts[0]
        is_editable = file.suffix == ".pth" or "__editable__" in file.name
        is_code = not (is_own or is_editable or top in {"..", "/"} or file.suffix == ".pyc")
        if is_code or top.endswith(".dist-info"):
            yield str(file), str(distribution.locate_file(file))


def _is_wheel_compatible(distribution: metadata.Distribution, host: Facts) -> bool:
    """Return whether the controller `host` can use this machine's build of the package."""
    tags = re.findall(r"(?m)^Tag: \S+-(\S+)", distribution.read_text("WHEEL") or "")
    local = platform_facts()
    is_alike = all(host[key] == local[key] for key in ("abi", "machine"))
    is_alike &= _version_parts(host["glibc"]) >= _version_parts(local["glibc"])
    # Reject a wheel tagged `linux` instead of `manylinux`.  It was built locally, so it may need
    # system libraries that the controller lacks.
    return "any" in tags or (is_alike and any(not tag.startswith("linux") for tag in tags))


def _version_parts(text: str) -> list[int]:
    return [*map(int, re.findall(r"\d+", text))]


def _download_packages(wanted: Sequence[str], host: Facts, folder: str) -> None:
    """Download the `wanted` packages into `folder`, as built for the controller's platform."""
    machine, common = host["machine"], ["--no-deps", "--only-binary=:all:", f"--target={folder}"]
    common += [f"--python-version={host['python']}", *wanted]
    if host["system"] == "darwin":
        pip_platforms = [f"macosx_13_0_{machine}"]
        uv_platform = f"{machine.replace('arm', 'aarch')}-apple-darwin"
    elif host["glibc"]:
        minor = _version_parts(host["glibc"])[1]
        pip_platforms = [f"manylinux_2_{n}_{machine}" for n in range(minor, 16, -1)]
        pip_platforms.append(f"manylinux2014_{machine}")
        uv_platform = f"{machine}-manylinux_2_{28 if minor >= 28 else 17}"
    else:
        pip_platforms = [f"musllinux_1_{minor}_{machine}" for minor in (2, 1)]
        uv_platform = f"{machine}-unknown-linux-musl"
    pip = ["install", "--no-compile", "--no-user", *(f"--platform={tag}" for tag in pip_platforms)]
    # Use pip, or else uv, or else the pip wheel that ships with Python.  The fallbacks are needed
    # because `uv tool` and pipx create environments without pip.
    bundled = glob(f"{escape(sysconfig.get_path('stdlib'))}/ensurepip/_bundled/pip-*.whl")
    if find_spec("pip"):
        words = [sys.executable, "-P", "-m", "pip", *pip]
    elif uv := shutil.which("uv"):
        words = [
            uv,
            "pip",
            "install",
            f"--python={sys.executable}",
            f"--python-platform={uv_platform}",
        ]
    else:
        words = [sys.executable, f"{bundled[0]}/pip", *pip] if bundled else ["pip3", *pip]
    cause = "neither pip nor uv is installed"
    with suppress(FileNotFoundError):
        done = subprocess.run([*words, *common], input=b"", capture_output=True, check=False)
        if not done.returncode:
            return
        lines = done.stderr.decode(errors="replace").strip().splitlines() or ["it has failed"]
        cause = next((line for line in reversed(lines) if "error" in line.lower()), lines[-1])
    raise RequestRefused(
        f"cannot download {', '.join(wanted)} for the controller's Python {host['python']} on "
        f"{machine}: {cause.strip()}; check this machine's access to a package index, or set "
        "controller_python to your local Python version if the platforms match"
    )
