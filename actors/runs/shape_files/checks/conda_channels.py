"""Tells the user before the start that a conda file names a channel with terms of service."""

import base64
import re
import zlib
from collections.abc import Iterator

import msgspec

from cluster_reconciler.executors.sources import requirements

_OF_ANACONDA = r"defaults|anaconda|main|pkgs/\w+"


def notices_on_anaconda_licence(file: str) -> Iterator[str]:
    """Yield a notice if a conda file uses a channel that may need a paid Anaconda licence.

    Raises UnusableRequirements.
    """
    if not file.lower().endswith(requirements.CONDA_SUFFIXES):
        return
    packed = requirements.pack_requirements(file)
    # `pack_requirements` can convert a conda file to pip requirements, which use no conda channels.
    if not packed.name.endswith(requirements.CONDA_SUFFIXES):
        return
    data = zlib.decompress(base64.b64decode(packed.data))
    wanted = msgspec.json.decode(msgspec.json.decode(data, type=dict[str, bytes])[packed.name])
    of_packages = (package.rpartition("::")[0] for package in wanted["dependencies"])
    for channel in (*wanted["channels"], *of_packages):
        if re.fullmatch(_OF_ANACONDA, channel):
            yield (
                f"the channel `{channel}` has Anaconda's terms of service, which may need a paid "
                "licence and are not accepted for you; check them, or use conda-forge instead"
            )
            return
