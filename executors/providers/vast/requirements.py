"""Converts a group's keys into requirements for Vast.ai's offers.  `validate` uses this too."""

import math
import re
from collections.abc import Iterable, Iterator
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common import locations, resources
from cluster_reconciler.executors.providers.common.options import OF_CLOUDS, ProviderOptions
from cluster_reconciler.executors.providers.gpus.key import (
    EXPECTED,
    matches_name,
    parse_gpu_alternatives,
    parse_gpu_model,
)
from cluster_reconciler.executors.providers.vast import cuda
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import DesiredNodeShape
from cluster_reconciler.messages.money import MAX_PRICE

URL = "https://console.vast.ai"
DISK_GB, DISK_GB_MIN = 20, 8
IMAGE_MAX = 1024
DURATION_S, FINISH_DURATION_S = 24 * 3600.0, 7 * 24 * 3600.0
"""The default seconds for which an offered machine must stay available.  DURATION_S is added to a
job's time limit.  FINISH_DURATION_S is the least if the user has asked for "finish", because
results may then wait on the machine for days.
"""
MARGIN_S = 3600.0
"""The least time by which a rental must outlast a job's time limit, to start and to fetch."""
EXAMPLE_IMAGE = "pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime"
PORTS_MAX = 63
"""The most ports that a group may open.  An instance has at most 64, and SSH takes one."""
NO_GANG = (
    "the ranks of a gang connect to each other on random ports, which the NAT of Vast.ai blocks",
    'use one machine with several GPUs (count = 1, gpu = "RTX 4090:4"), or another provider',
)
MEMORY, MAX_TRAFFIC_PRICE = "8g", 0.02
RELIABILITY = 0.95
RAM_SHARE = 0.95
"""The fraction of the requested memory that a host must report, as firmware and kernel take some.
"""
GPU_RAM_SHARE = 0.92
"""The fraction of the requested GPU memory that a card must report.  It admits a card that shows
only 93 % because of ECC, but not a smaller card, such as 11 GB instead of 12.
"""
SEARCHES_MAX = 4
"""The most Vast.ai searches that a group's list of alternative GPUs may require.  An account gets
ten searches a minute, and each may have to be repeated once.
"""
FEW_SEARCHES = f"a list with at most {SEARCHES_MAX} different numbers or memories of GPUs"
_AMD = re.compile(r"(?i)\b(amd|radeon|rx|mi ?\d)")
_ENDS = {"super": "S", "d": "D", "ada": "Ada", "ti": " Ti", "laptop": " laptop"}
_FORMS = (
    "{}",
    "RTX {}",
    "GTX {}",
    "Tesla {}",
    "Q RTX {}",
    "Quadro {}",
    "{} PCIE",
    "{} SXM",
    "{} SXM4",
    "{} NVL",
    "RTX PRO {}",
    "RTX PRO {} S",
    "RTX PRO {} WS",
)
"""Templates that turn a short GPU name into the names that Vast.ai may use, such as "4090" into
"RTX 4090".
"""


class VastOptions(ProviderOptions, frozen=True):
    """The keys of `shape.options` that the Vast.ai provider uses."""

    opt_in = OF_CLOUDS

    gpu: str = ""
    ports: str = ""
    max_price: str = ""
    min_cuda: str = ""
    min_duration: str = ""
    spot: bool = False
    cpus: str = ""
    memory: str = ""
    rent_max_traffic_price: str = ""
    rent_location: tuple[str, ...] = ()
    rent_exclude_hosts: tuple[str, ...] = ()
    rent_unverified: bool = False
    pinned_cuda: str = ""
    pinned_torch_cuda: str = ""
    pinned_time_limit: str = ""
    """The `pinned_` options are never in a node's spec.  `pins.py` adds them for a search."""


class OfferRequirement(Struct, frozen=True):
    """One condition that a Vast.ai offer must meet, such as having at least 4 CPUs."""

    key: str
    """The requirement as it appears in messages, such as `cpus = 4`."""
    field: str
    operator: Literal["eq", "gte", "lte", "in", "notin"]
    value: float | str | tuple[int | str, ...]
    lowered_by: str = ""
    """A hint that tells the user how to relax this built-in requirement when no offer meets it.  It
    is empty if the user set the requirement.
    """
    for_image: str = ""
    """What the image needs, such as "Turing or later", if the requirement comes from its tag."""

    def allows(self, actual: object) -> bool:
        """Return whether a machine's `actual` value, such as its CPU count, meets this
        requirement.
        """
        if isinstance(self.value, tuple):
            return actual is not None and (actual in self.value) == (self.operator == "in")
        if isinstance(self.value, str):
            return actual in {self.value, None}
        if not isinstance(actual, int | float):
            return False
        allowed = {"eq": actual == self.value, "gte": actual >= self.value}
        return allowed.get(self.operator, actual <= self.value)


_NVIDIA_ON_X86 = (
    OfferRequirement("gpu without a model (NVIDIA only)", "gpu_arch", "eq", "nvidia"),
    OfferRequirement("gpu without a model (x86-64 only)", "cpu_arch", "eq", "amd64"),
)
"""The requirements for an NVIDIA GPU and an x86-64 CPU, which most images need.  They are dropped
if the user names a GPU model.
"""


class Requirements(Struct, frozen=True):
    """A node's hardware and price requirements, expressed as a search for Vast.ai offers."""

    model: str
    """The acceptable GPU models, separated by commas.  Empty for any model."""
    disk: int
    ports: tuple[int, ...]
    is_spot: bool
    max_price: float
    conditions: tuple[OfferRequirement, ...]
    others: tuple[Requirements, ...] = ()
    """The extra Vast.ai searches to run when the group accepts several kinds of GPU, and one search
    cannot cover them all.
    """


def build_search_requirements(
    shape: DesiredNodeShape, jobs: UnattendedJobs = UnattendedJobs.UNSET
) -> Requirements:
    """Convert a node's machine settings into conditions for a Vast.ai search.  Raises ProviderError
    for an invalid setting.
    """
    options = VastOptions.of(shape.options)
    gpus = parse_gpu_alternatives(options.gpu) if options.gpu else [(None, 0)]
    if not gpus:
        raise _invalid_setting("gpu", EXPECTED, options.gpu)
    if not shape.image:
        raise _invalid_setting("image", f'an image, such as "{EXAMPLE_IMAGE}"', "")
    texts = options.ports.split()
    if not all(map(is_port, texts)) or len(texts) > PORTS_MAX:
        raise _invalid_setting("ports", f"at most {PORTS_MAX} port numbers", options.ports)
    ports = tuple(sorted({*map(int, texts)} - {22}))
    disk = max(shape.disk_gb or DISK_GB, DISK_GB_MIN)
    price = _parse_positive_setting(MAX_PRICE, options.max_price) or math.inf
    searches = []
    for models, count in plan_searches([(name or shape.gpu_name, count) for name, count in gpus]):
        model = "" if parse_gpu_model(models[0]).specifies_only_memory else ",".join(models)
        conditions = (
            *_hardware_and_price_requirements(shape, options, count, disk, len(ports), price),
            _duration_requirement(options, jobs),
            *_location_requirements(options),
            *_gpu_memory_requirements(models[0]),
            *_default_minimums(shape, options, model),
            *_image_requirements(shape.image, options, model),
            *_cuda_requirements(options, model),
            *(() if model else _NVIDIA_ON_X86),
        )
        searches.append(Requirements(model, disk, ports, options.spot, price, conditions))
    if len(searches) > SEARCHES_MAX:
        raise _invalid_setting("gpu", FEW_SEARCHES, options.gpu)
    return replace(searches[0], others=tuple(searches[1:]))


def plan_searches(gpus: Iterable[tuple[str | None, int]]) -> list[tuple[list[str], int]]:
    """Plan the fewest Vast.ai searches that cover all the GPU choices that a node accepts.

    Each choice is `(model or None, number of GPUs)`.  Each search is `(models, number of GPUs)`.
    """
    alike: dict[tuple[int, object], list[str]] = {}
    for name, count in gpus:
        filters = (
            parse_gpu_model(name).memory_range_mib if name else None,
            bool(_AMD.search(name or "")),
        )
        alike.setdefault((count, filters), []).append(name or "")
    return [(models, count) for (count, _), models in alike.items()]


def url_format_error(text: str) -> str | None:
    """Return None for a valid API URL, or else a description of the expected form."""
    is_allowed = re.fullmatch(r"https?://[\w.-]{1,100}(:[0-9]{1,5})?/?", text, re.ASCII)
    return None if is_allowed else f'an address without a path, such as "{URL}"'


def is_port(text: str) -> bool:
    """Return whether the text is a valid TCP port number."""
    return bool(re.fullmatch("[1-9][0-9]{0,4}", text)) and int(text) < 2**16


def gpu_name_spellings(model: str) -> list[str]:
    """Return the names that Vast.ai may use for a GPU model, since its search matches whole
    names."""
    if "," in model:
        return [
            *dict.fromkeys(
                name for alternative in model.split(",") for name in gpu_name_spellings(alternative)
            )
        ]
    given = " ".join(model.replace("_", " ").split())
    requirement = parse_gpu_model(model)
    name = " ".join(word for word in requirement.words if word not in {"rtx", "gtx"}).upper()
    ends = "".join(end for variant, end in _ENDS.items() if variant in requirement.variants)
    names = (form.format(name + end) for end in (ends, f" {ends}".rstrip()) for form in _FORMS)
    fitting = (
        spelling
        for spelling in names
        if "  " not in spelling and matches_name(requirement, parse_gpu_model(spelling))
    )
    return [*dict.fromkeys((given, given.upper(), *fitting))]


def _gpu_memory_requirements(model: str) -> tuple[OfferRequirement, ...]:
    """Return search conditions for the memory size in a GPU model such as "A100 80GB".  They are
    needed because Vast.ai's model names do not include the memory.
    """
    least, most = parse_gpu_model(model).memory_range_mib
    key = f'the memory in gpu = "{model}"'
    if not most:
        return ()
    if most == math.inf:
        least = parse_gpu_model(model).memory_gb * 1024 * GPU_RAM_SHARE
        return (OfferRequirement(key, "gpu_ram", "gte", least),)
    return OfferRequirement(key, "gpu_ram", "gte", least), OfferRequirement(
        key, "gpu_ram", "lte", most
    )


def _location_requirements(options: VastOptions) -> Iterator[OfferRequirement]:
    """Yield the search conditions for the settings `location` and `exclude_hosts`."""
    if options.rent_location:
        written = " ".join(options.rent_location)
        try:
            codes = locations.expand_to_country_codes(options.rent_location)
        except ValueError as error:
            raise _invalid_setting("location", str(error), written) from None
        yield OfferRequirement(f"location ({written})", "geolocation", "in", tuple(sorted(codes)))
    if hosts := options.rent_exclude_hosts:
        if expected := next(filter(None, map(host_id_format_error, hosts)), None):
            raise _invalid_setting("exclude_hosts", expected, " ".join(hosts))
        yield OfferRequirement("exclude_hosts", "machine_id", "notin", tuple(map(int, hosts)))


def host_id_format_error(text: str) -> str | None:
    """Return None for a valid entry of `exclude_hosts`, or else the expected form."""
    return None if re.fullmatch("[0-9]{1,18}", text) else "the number of a host, as `offers` shows"


def _image_requirements(image: str, options: VastOptions, model: str) -> Iterator[OfferRequirement]:
    """Yield the conditions under which a host can run the CUDA release in the image's tag.

    `min_cuda` overrides the tag, because `setup` may install the libraries of another release.
    """
    if (release := cuda.cuda_range_of_image(image)) is None or _AMD.search(model):
        return
    given = parse_positive(options.min_cuda) or release[0]
    lowest, highest = min(release[0], given), max(release[1], given)

    def image_requirement(
        what: str, field: str, operator: Literal["gte", "lte"], value: float
    ) -> OfferRequirement:
        """Build a search condition for something that the image's CUDA release needs.  `what`
        describes that need in messages.
        """
        key = f"image (CUDA {lowest} needs {what}; min_cuda overrides the tag)"
        return OfferRequirement(key, field, operator, value, for_image=what)

    if not options.min_cuda:
        yield image_requirement(f"a driver for CUDA {lowest}", "cuda_max_good", "gte", lowest)
    oldest = cuda.oldest_supported_gpu(lowest)
    since, capability, name = cuda.OLDEST_FOR_PYTORCH
    # Recent PyTorch builds do not support old GPUs.  Allow such a GPU if the user has named its
    # `model`, because that user might have a build that supports it.
    needs_newer = cuda.is_pytorch_image(image) and not model and lowest >= since
    if needs_newer and oldest and oldest[0] < capability:
        what = f"{name} or later"
        key = f"image (PyTorch for CUDA {lowest} needs {what}, unless gpu names a model)"
        yield OfferRequirement(key, "compute_cap", "gte", capability, for_image=what)
    elif oldest:
        capability, name = oldest
        yield image_requirement(f"{name} or later", "compute_cap", "gte", capability)
    # Exclude GPUs that are too new for the image's CUDA.  Skip this if the user has named a
    # `model`, because that user might install newer libraries in `setup`.
    if not model and (unknown := cuda.first_too_new_gpu(highest)):
        capability, name = unknown
        yield image_requirement(f"a GPU before {name}", "compute_cap", "lte", capability - 1)


def _cuda_requirements(options: VastOptions, model: str) -> Iterator[OfferRequirement]:
    """Yield the GPU and driver conditions that follow from the group's packages and `min_cuda`."""
    if _AMD.search(model):
        return
    given = parse_positive(options.min_cuda) or 0
    pinned = parse_positive(options.pinned_cuda) or 0
    # `pinned` is the CUDA version that the packages need.  Compare only its major version with
    # `min_cuda`, because most code for CUDA 12.8, for example, also runs on a driver for 12.4.
    if int(pinned) > int(given):
        key = f"requirements (they need a driver for CUDA {pinned})"
        yield OfferRequirement(key, "cuda_max_good", "gte", pinned)
    if oldest := cuda.oldest_supported_gpu(pinned):
        capability, name = oldest
        key = f"requirements (CUDA {pinned} needs {name} or later)"
        yield OfferRequirement(key, "compute_cap", "gte", capability)
    if model:
        return
    unless = "unless gpu names a model"
    if oldest := cuda.oldest_supported_gpu(given):
        capability, name = oldest
        key = f"min_cuda (CUDA {given} needs {name} or later, {unless})"
        yield OfferRequirement(key, "compute_cap", "gte", capability)
    if of_torch := parse_positive(options.pinned_torch_cuda):
        since, capability, name = cuda.OLDEST_FOR_PYTORCH
        if of_torch >= since:
            key = f"requirements (PyTorch for CUDA {of_torch} needs {name} or later, {unless})"
            yield OfferRequirement(key, "compute_cap", "gte", capability)
        if unknown := cuda.first_too_new_gpu(of_torch):
            capability, name = unknown
            key = f"requirements (PyTorch for CUDA {of_torch} needs a GPU before {name}, {unless})"
            yield OfferRequirement(key, "compute_cap", "lte", capability - 1)


def _default_minimums(
    shape: DesiredNodeShape, options: VastOptions, model: str
) -> Iterator[OfferRequirement]:
    """Yield search conditions that exclude barely usable machines, such as a default minimum for
    reliability and for bandwidth.

    These defaults are not saved in a node's configuration, so changing them here does not cause
    running machines to be replaced.
    """
    if not (shape.require_verified or options.rent_unverified):
        yield OfferRequirement(
            '"verified host"', "verified", "eq", True, "require_verified = false"
        )
    for key, field, least, is_lifted in (
        ("min_reliability", "reliability", RELIABILITY, shape.min_reliability is not None),
        ("min_down_mbps", "inet_down", 100, shape.min_down_mbps is not None),
        ("min_up_mbps", "inet_up", 50, shape.min_up_mbps is not None),
        ("min_cuda", "cuda_max_good", 12.1, options.min_cuda or _AMD.search(model)),
    ):
        if not is_lifted:
            yield OfferRequirement(f"{key} = {least:g}", field, "gte", least, f"a lower {key}")
    if shape.min_reliability is None or shape.min_reliability >= RELIABILITY:
        key, how = '"no deverified host"', "a lower min_reliability"
        yield OfferRequirement(key, "verification", "notin", ("deverified",), how)
    least = resources.parse_minimum_or_zero(resources.parse_memory, options.memory)
    memory, how = (options.memory, "") if least else (MEMORY, "a lower memory")
    mib = resources.parse_memory(memory) / 1024**2 * RAM_SHARE
    yield OfferRequirement(f'memory = "{memory}"', "cpu_ram", "gte", mib, how)
    given = _parse_positive_setting("max_traffic_price", options.rent_max_traffic_price)
    most = given or MAX_TRAFFIC_PRICE
    how = "" if given else "a higher max_traffic_price"
    for field in ("inet_down_cost", "inet_up_cost"):
        yield OfferRequirement(f"max_traffic_price = {most:g}", field, "lte", most, how)


def _hardware_and_price_requirements(
    shape: DesiredNodeShape, options: VastOptions, gpus: int, disk: int, ports: int, price: float
) -> Iterator[OfferRequirement]:
    if price < math.inf:
        yield OfferRequirement(f"max_price = {price:g}", "dph_total", "lte", price)
    if gpus:
        yield OfferRequirement(f"the number of GPUs ({gpus})", "num_gpus", "eq", gpus)
    if shape.require_verified:
        yield OfferRequirement("require_verified = true", "verified", "eq", True)
    cpus = resources.parse_minimum_or_zero(resources.parse_cpus, options.cpus)
    for key, field, least in (
        ("disk", "disk_space", disk),
        ("cpus", "cpu_cores_effective", cpus),
        ("min_gpu_ram_mb", "gpu_ram", shape.min_gpu_ram_mb),
        ("min_down_mbps", "inet_down", shape.min_down_mbps),
        ("min_up_mbps", "inet_up", shape.min_up_mbps),
        ("min_reliability", "reliability", shape.min_reliability),
        ("min_cuda", "cuda_max_good", _parse_positive_setting("min_cuda", options.min_cuda)),
    ):
        if least:
            yield OfferRequirement(f"{key} = {least:g}", field, "gte", least)
    yield OfferRequirement(
        f"the open ports ({ports + 1} with SSH)", "direct_port_count", "gte", ports + 1
    )


def _duration_requirement(options: VastOptions, jobs: UnattendedJobs) -> OfferRequirement:
    """Return the search condition on the time until an offer's end date."""
    given = _parse_positive_setting("min_duration", options.min_duration)
    limit = parse_positive(options.pinned_time_limit) or 0
    if given and limit and given < limit + MARGIN_S:
        key = f"time_limit (the rental must last {(limit + MARGIN_S) / 3600:g}h)"
        return OfferRequirement(key, "duration", "gte", limit + MARGIN_S)
    least = FINISH_DURATION_S if jobs is UnattendedJobs.FINISH else 0
    seconds = given or max(limit + DURATION_S, least)
    how = "a lower min_duration" if not given and seconds > DURATION_S else ""
    return OfferRequirement(
        f'min_duration = "{seconds / 3600:g}h"', "duration", "gte", seconds, how
    )


def parse_positive(text: str) -> float | None:
    """Parse a finite number above 0, or return None."""
    try:
        return number if 0 < (number := float(text)) < math.inf else None
    except ValueError:
        return None


def _parse_positive_setting(option: str, text: str) -> float | None:
    if text and parse_positive(text) is None:
        raise _invalid_setting(option, "a number above 0", text)
    return parse_positive(text)


def _invalid_setting(key: str, expected: str, found: str) -> ProviderError:
    return ProviderError(f"{key} must be {expected}, found {found!r}", needs_user=True)
