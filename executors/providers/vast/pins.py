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

from cluster_reconciler.executors.own_packages import locked
from cluster_reconciler.executors.own_packages.declared import dependencies_of
from cluster_reconciler.executors.own_packages.entries import is_locked_project
from cluster_reconciler.executors.providers.vast import cuda
from cluster_reconciler.executors.sources import requirements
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


class RequiredCuda(Struct, frozen=True):
    """The CUDA releases that a group's Python packages need.  A release is 0 if it is unknown."""

    highest: float = 0
    of_torch: float = 0
    has_unpinned_torch: bool = False


class LocalPackageDependencies(Struct, frozen=True):
    """The extra Python requirements of the local packages that a group lists in its `install`
    key.
    """

    lines: tuple[str, ...] = ()
    locked_extras: tuple[str, ...] = ()


def local_package_dependencies(
    install: tuple[str, ...], file: str, copy: str
) -> LocalPackageDependencies:
    """Return the Python dependencies of the local packages in a group's `install` key.

    The packages lie in the code folder `copy`.  `file` is the path of the group's requirements
    file, or "".
    """
    lines: list[str] = []
    for entry in install:
        folder, extras = folder_and_extras(entry)
        if is_locked_project(entry, file, copy):
            return LocalPackageDependencies(locked_extras=tuple(extras))
        lines += dependencies_of(Path(copy, folder), extras)
    return LocalPackageDependencies(tuple(lines))


def shape_to_rent(shape: DesiredNodeShape, boot: BootSpec) -> DesiredNodeShape:
    """Return `shape` with options added for the job's time limit and its packages' CUDA releases.

    Use the result only to choose an offer.  Stored in a node's spec, it would look like a change of
    the machine's settings.
    """
    job = boot.lifecycle
    if job is not None and job.time_limit:
        limit = {"pinned_time_limit": str(job.time_limit.total_seconds())}
        shape = replace(shape, options=shape.options | limit)
    if job is None or not job.environment_digest:
        return shape
    packed = requirements.find_by_digest(job.requirements_digest, job.requirements)
    # Add no CUDA options if the requirements files are unavailable.  The node's setup reports that.
    if job.requirements and packed is None:
        return shape
    own = local_package_dependencies(job.install, job.requirements, shape.options.get("copy", ""))
    pins = required_cuda(packed, shape.image, boot.env, own)
    needs = {"pinned_cuda": str(pins.highest), "pinned_torch_cuda": str(pins.of_torch)}
    return replace(shape, options=shape.options | needs)


def required_cuda(
    packed: requirements.PackedRequirements | None,
    image: str,
    env: Mapping[str, str],
    own: LocalPackageDependencies | None = None,
) -> RequiredCuda:
    """Return the CUDA releases that the requirements in `packed` need when they are installed in
    `image`.  `env` may select a package index.
    """
    indexes = " ".join(value for name, value in env.items() if _INDEX_VARIABLE.fullmatch(name))
    return _cached_required_cuda(packed, image, indexes, own or LocalPackageDependencies())


# Cached, because every node calls this each time that it searches for an offer.
@lru_cache(maxsize=8)
def _cached_required_cuda(
    packed: requirements.PackedRequirements | None,
    image: str,
    indexes: str,
    own: LocalPackageDependencies,
) -> RequiredCuda:
    """Work out which CUDA releases a group's Python packages need, and cache the answer.

    `packed` holds the requirements files, and `own` the dependencies of local packages.  `indexes`
    has the URLs of further package indexes.
    """
    lines = [*_requirement_lines(packed, own.locked_extras)] if packed else []
    lines += _linux_requirements(own.lines)
    options = (line for line in lines if line.startswith("-"))
    builds = _INDEX.findall(" ".join([indexes, *options]))
    packages = [*filter(None, map(_PACKAGE.match, lines))]
    torches = [*filter(None, map(_PINNED_TORCH.match, lines))]
    is_unpinned = not torches and any(package["name"] == "torch" for package in packages)

    # If any torch version names a build, as in `2.7.0+cu126`, ignore the plain versions.  A lock
    # file that has both uses the plain one only for macOS.
    torches = [pin for pin in torches if pin["build"]] or torches
    is_conda = packed and packed.name.endswith(requirements.CONDA_SUFFIXES)
    may_borrow = cuda.is_pytorch_image(image) and not is_conda
    if may_borrow and any(f":{pin['version']}-" in image and not pin["build"] for pin in torches):
        # The image already has this torch version, so PyPI's build will not be installed.  Ignore
        # the CUDA needs of that build and of its `nvidia-*` packages.
        torches = []
        packages = [package for package in packages if not package["name"].startswith("nvidia")]
    of_torch = max((_cuda_of_torch(pin, builds) for pin in torches), default=0)

    releases = [of_torch, *map(_cuda_of_package, packages)]
    if is_unpinned:
        releases += map(_cuda_from_name, builds)
    return RequiredCuda(max(releases), of_torch, is_unpinned)


def _requirement_lines(
    packed: requirements.PackedRequirements, extras: tuple[str, ...]
) -> Iterator[str]:
    """Yield the requirements that may apply on Linux, in lower case and without markers."""
    data = zlib.decompress(base64.b64decode(packed.data))
    files = msgspec.json.decode(data, type=dict[str, bytes])
    if lock := files.get(requirements.LOCK):
        try:
            project = files[requirements.PROJECT].decode()
            packages = locked.needed_packages(project, lock.decode(), {".": extras})
            versions = [(one["name"], one.get("version", "")) for one in packages]
        except locked.NOT_UNDERSTOOD:
            versions = _LOCKED.findall(lock.decode())
        yield from (f"{name}=={version}" for name, version in versions)
        return
    for name, content in files.items():
        # Skip files in subfolders, which belong to local packages.
        if "/" not in name:
            yield from _linux_requirements(content.decode().splitlines())


def _linux_requirements(lines: Iterable[str]) -> Iterator[str]:
    """Yield the pip requirements that may apply on Linux, in lower case and without their
    environment markers.
    """
    for line in lines:
        requirement, _, marker = line.lower().partition(";")
        if not _OTHER_SYSTEM.match(marker):
            yield unquote(requirement.strip())


def _cuda_of_torch(pin: re.Match[str], builds: list[str]) -> float:
    """Return the CUDA release that a pinned version of torch needs.

    `builds` are the variants that the configured package indexes offer, such as "cu126".
    """
    if pin["build"]:
        return _cuda_from_name(pin["build"])
    version = int(pin["major"]), int(pin["minor"])
    offered = [build for build in builds if version <= cuda.LAST_TORCH.get(build, version)]
    if offered:
        return max(map(_cuda_from_name, offered))
    return next((release for since, release in cuda.CUDA_BY_TORCH_VERSION if version >= since), 0)


def _cuda_of_package(package: re.Match[str]) -> float:
    """Return the CUDA release of a package such as `cupy-cuda13x` or `jax[cuda13]`, or 0."""
    runtime = _PINNED_RUNTIME.match(package.string)
    return float(runtime["release"]) if runtime else _cuda_from_name(package[0])


def _cuda_from_name(name: str) -> float:
    """Return the lowest CUDA release that a name such as "cu126" may mean, or 0 if it names
    none.
    """
    lowest, _ = cuda.cuda_range_of_image(name) or (0, 0)
    return lowest
