"""Reads the CUDA release from an image's tag, and says which GPUs that release supports.

The tables follow NVIDIA's "CUDA Toolkit, Driver, and Architecture Matrix".  A compute capability is
written as Vast.ai does: 750 means 7.5.
"""

import re

OLDEST_GPUS = (13.0, 750, "Turing"), (12.0, 500, "Maxwell")
"""Each release that dropped GPUs, newest first, with the oldest architecture that it kept."""
NEW_GPUS = (11.0, 800, "Ampere"), (11.8, 900, "Hopper"), (12.8, 1000, "Blackwell")
"""The first release for each architecture, oldest first.  Ada is missing: it runs Ampere's code."""
OLDEST_FOR_PYTORCH = 12.8, 750, "Turing"
"""PyTorch's builds drop GPUs before CUDA does: those for 12.8 lack Pascal, and since 2.11 Volta."""
CUDA_BY_TORCH_VERSION = (
    ((2, 15), 13.2),
    ((2, 11), 13.0),
    ((2, 8), 12.8),
    ((2, 7), 12.6),
    ((2, 5), 12.4),
    ((2, 1), 12.1),
    ((2, 0), 11.7),
)
"""The first version of torch whose wheels on PyPI depend on each CUDA release, newest first."""
LAST_TORCH = {"cu118": (2, 7), "cu121": (2, 5), "cu124": (2, 6), "cu126": (2, 14), "cu128": (2, 11)}
"""The last version in each of PyTorch's discontinued indexes.  A later one comes from PyPI."""

_UNTAGGED_PYTORCH = re.compile(r"(docker\.io/)?pytorch/pytorch(:latest)?")
"""Matches the names of an image that has stayed at PyTorch 2.2.1 with CUDA 12.1."""
_RELEASE = re.compile(
    r"(?<![a-z])(?:cuda[-_:]?|cu)(?P<major>1[0-9])(?:[._]?(?P<minor>[0-9]))?(?![0-9])"
)


def cuda_range_of_image(image: str) -> tuple[float, float] | None:
    """Return the lowest and highest CUDA release that the image's name may mean, or None.

    The two differ only for a name without a minor version, such as "jax:cuda12".
    """
    if _UNTAGGED_PYTORCH.fullmatch(image):
        return 12.1, 12.1
    found = _RELEASE.search(image.rpartition("/")[2].lower())
    if found is None:
        return None
    major, minor = found["major"], found["minor"]
    return float(f"{major}.{minor or 0}"), float(f"{major}.{minor or 9}")


def is_pytorch_image(image: str) -> bool:
    """Return whether the image is named after PyTorch, as "vastai/pytorch:cuda-12.8.1-auto" is."""
    return "pytorch" in image.rpartition("/")[2].lower()


def oldest_supported_gpu(release: float) -> tuple[int, str] | None:
    """Return the oldest GPU architecture that a CUDA release supports, or None if it has no limit.

    The result is (compute capability, name).
    """
    return next(((least, name) for since, least, name in OLDEST_GPUS if release >= since), None)


def first_too_new_gpu(release: float) -> tuple[int, str] | None:
    """Return the oldest GPU architecture that is too new for a CUDA release, or None.

    The result is (compute capability, name).
    """
    return next(((least, name) for since, least, name in NEW_GPUS if release < since), None)
