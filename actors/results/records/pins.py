"""Writes recorded software as a file from which pip or conda installs the same versions."""

import json
from collections.abc import Iterator

from cluster_reconciler.messages.lives import Software

_CONDA = "conda:"


def pinned_requirement_lines(software: Software) -> Iterator[str]:
    """Yield the lines of a `requirements.txt`, or of an `environment.yml` if conda was used."""
    of_pip = []
    of_conda = []
    if software.python:
        yield f"# Python {software.python}"
    for name, version in sorted(software.packages.items()):
        if name.startswith(_CONDA):
            channel, separator, build = version.rpartition("::")
            of_conda.append(f"{channel}{separator}{name.removeprefix(_CONDA)}={build}")
        elif " " in version:
            # A space in `version` marks a package that did not come from an index such as PyPI.
            # Comment it out, because installing it by name could fetch someone else's package.
            yield f"# {name} {version}"
        else:
            of_pip.append(f"{name} @ {version}" if "://" in version else f"{name}=={version}")
    if not of_conda:
        yield from of_pip
        return
    yield "channels: [conda-forge, nodefaults]"
    yield "dependencies:"
    yield from (f"  - {json.dumps(pin)}" for pin in of_conda)
    if of_pip:
        yield "  - pip:"
        yield from (f"      - {json.dumps(pin)}" for pin in of_pip)
