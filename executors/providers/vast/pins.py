"""Finds the CUDA release that the packages in a group's `requirements` need."""

import base64
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from urllib.parse import unquote

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.own_packages import locked
from cluster_reconciler.executors.own_packages.declared import dependencies_of
from cluster_reconciler.executors.own_packages.entries import is_locked_project
from cluster_reconciler.executors.providers.vast import cuda
from cluster_reconciler.messages import BootSpec, DesiredNodeShape
from cluster_reconciler.messages.lifecycle import folder_and_extras

_INDEX_VARIABLE = re.compile(r"(PIP|UV)_\w*(INDEX|INDEX_URL|FIND_LINKS)")
_INDEX = re.compile(r"/(cu\d{3}|cpu|xpu|rocm[\d.]+)(?:/torch\w*(?:\.html)?)?/?(?![^\s\"'])")
"""Matches the end of the URL of one of PyTorch's indexes, or of a mirror."""
_LOCKED = re.compile(r'(?m)^name = "(.+)"\r?\nversion = "(.+)"')
_OTHER_SYSTEM = re.compile(r"""\s*\w+\s*==\s*["'](darwin|win32|windows)["'](?!.* or )""")
_PACKAGE = re.compile(r"(?P<name>\w[\w.-]*)\s*(\[.*?\])?")
_PINNED_TORCH = re.compile(
    r"(?:torch\s*(?:\[.*\])?\s*(?:===?|~=(?=\s*\d+\.\d+\.))\s*|[^-].*/torch-)"
    r"(?P<version>(?P<major>\d+)\.(?P<minor>\d+)[\w.]*)(?:\+(?P<build>\w+))?"
)
_PINNED_RUNTIME = re.compile(r"nvidia[-_]cuda[-_]runtime([-_]cu\d+)?\s*==\s*(?P<release>\d+\.\d)")


class Pins(Struct, frozen=True):
    """The CUDA releases that an environment needs.  A release is 0 if none is known."""

    highest: float = 0
    of_torch: float = 0
    has_unpinned_torch: bool = False


class OwnNeeds(Struct, frozen=True):
    """Holds what `install` is known to add to the files of `requirements`."""

    lines: tuple[str, ...] = ()
    locked_extras: tuple[str, ...] = ()


def own_needs(install: tuple[str, ...], file: str, copy: str) -> OwnNeeds:
    """Return what these packages in `copy` need.  `file` is the path of `requirements`, or ""."""
    lines: list[str] = []
    for entry in install:
        folder, extras = folder_and_extras(entry)
        if is_locked_project(entry, file, copy):
            return OwnNeeds(locked_extras=tuple(extras))
        lines += dependencies_of(Path(copy, folder), extras)
    return OwnNeeds(tuple(lines))


def shape_to_rent(shape: DesiredNodeShape, boot: BootSpec) -> DesiredNodeShape:
    """Return the shape with the CUDA releases of `requirements` among its options.

    The result serves only to choose an offer.  In a spec it would change the machine's digest.
    """
    job = boot.lifecycle
    if job is None or not job.environment_digest:
        return shape
    packed = requirements.with_digest(job.requirements_digest, job.requirements)
    if job.requirements and packed is None:  # The node's setup reports that.
        return shape
    own = own_needs(job.install, job.requirements, shape.options.get("copy", ""))
    pins = pins_in(packed, shape.image, boot.env, own)
    needs = {"pinned_cuda": str(pins.highest), "pinned_torch_cuda": str(pins.of_torch)}
    return replace(shape, options=shape.options | needs)


def pins_in(
    packed: requirements.PackedEnvironment | None,
    image: str,
    env: Mapping[str, str],
    own: OwnNeeds | None = None,
) -> Pins:
    """Return what the files need if they are installed in this image, with these variables."""
    indexes = " ".join(value for name, value in env.items() if _INDEX_VARIABLE.fullmatch(name))
    return _pins(packed, image, indexes, own or OwnNeeds())


@lru_cache(maxsize=8)  # Every node asks, each time that it looks for an offer.
def _pins(
    packed: requirements.PackedEnvironment | None, image: str, indexes: str, own: OwnNeeds
) -> Pins:
    lines = [*_lines(packed, own.locked_extras)] if packed else []
    lines += _for_linux(own.lines)
    options = (line for line in lines if line.startswith("-"))
    builds = _INDEX.findall(" ".join([indexes, *options]))
    packages = [*filter(None, map(_PACKAGE.match, lines))]
    torches = [*filter(None, map(_PINNED_TORCH.match, lines))]
    is_unpinned = not torches and any(package["name"] == "torch" for package in packages)

    # Beside a build such as `+cu126`, a lock has the plain version only for macOS.
    torches = [pin for pin in torches if pin["build"]] or torches
    is_conda = packed and packed.name.endswith(requirements.CONDA_SUFFIXES)
    may_borrow = cuda.is_pytorch(image) and not is_conda
    if may_borrow and any(f":{pin['version']}-" in image and not pin["build"] for pin in torches):
        # The image's own build is used, whatever libraries were listed for the one on PyPI.
        torches = []
        packages = [package for package in packages if not package["name"].startswith("nvidia")]
    of_torch = max((_release_of_torch(pin, builds) for pin in torches), default=0)

    releases = [of_torch, *map(_release_of_package, packages)]
    if is_unpinned:
        releases += map(_release_named, builds)
    return Pins(max(releases), of_torch, is_unpinned)


def _lines(packed: requirements.PackedEnvironment, extras: tuple[str, ...]) -> Iterator[str]:
    """Yield the requirements that may apply on Linux, in lower case and without markers."""
    data = zlib.decompress(base64.b64decode(packed.data))
    files = msgspec.json.decode(data, type=dict[str, bytes])
    if lock := files.get(requirements.LOCK):
        try:
            project = files[requirements.PROJECT].decode()
            packages = locked.needed(project, lock.decode(), {".": extras})
            versions = [(one["name"], one.get("version", "")) for one in packages]
        except locked.NOT_UNDERSTOOD:
            versions = _LOCKED.findall(lock.decode())
        yield from (f"{name}=={version}" for name, version in versions)
        return
    for name, content in files.items():
        if "/" not in name:  # The others are local packages.
            yield from _for_linux(content.decode().splitlines())


def _for_linux(lines: Iterable[str]) -> Iterator[str]:
    for line in lines:
        requirement, _, marker = line.lower().partition(";")
        if not _OTHER_SYSTEM.match(marker):
            yield unquote(requirement.strip())


def _release_of_torch(pin: re.Match[str], builds: list[str]) -> float:
    """Return the CUDA release of a pinned torch, given the builds that the indexes offer."""
    if pin["build"]:
        return _release_named(pin["build"])
    version = int(pin["major"]), int(pin["minor"])
    offered = [build for build in builds if version <= cuda.LAST_TORCH.get(build, version)]
    if offered:
        return max(map(_release_named, offered))
    return next((release for since, release in cuda.OF_TORCH if version >= since), 0)


def _release_of_package(package: re.Match[str]) -> float:
    """Return the CUDA release of a package such as `cupy-cuda13x` or `jax[cuda13]`, or 0."""
    runtime = _PINNED_RUNTIME.match(package.string)
    return float(runtime["release"]) if runtime else _release_named(package[0])


def _release_named(name: str) -> float:
    lowest, _ = cuda.release_in(name) or (0, 0)
    return lowest
