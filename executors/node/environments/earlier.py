"""Takes over an environment that release 0.6.0 has built, which has no report."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    choice,
    installer,
    lending,
    software,
)


def take_over(link: str, packed: str, name: str, lent: dict[str, str], flags: str) -> None:
    """Write the environment's report, or remove its link if it may have the wrong packages.

    The folder stays in either case, because running nodes use it.
    """
    folder = os.path.realpath(link)
    files = installer.files_in(packed)
    with suppress(FileNotFoundError):  # Another node has removed the link.
        if fault := _fault(folder, files, name, lent, flags):
            installer.say(f"the environment {folder} is replaced, because {fault}")
            if os.path.realpath(link) == folder:
                os.unlink(link)
            return
    with suppress(OSError):  # It is still of use on a disk that is full.
        requested = software.requested_by(files, name)
        software.write_report(folder, installer.python_version(folder), requested)


def _fault(
    folder: str, files: dict[str, bytes], name: str, lent: dict[str, str], flags: str
) -> str:
    borrows = any(Path(folder).glob(f"lib/*/site-packages/{software.LENT_FILE}"))
    if borrows and (unfit := lending.unfit_packages(folder, lent)):
        return f"it borrows {min(unfit)}, which was installed for another version of its framework"
    if name == "pyproject.toml":
        return ""
    is_of_uv = b"\nuv = " in Path(folder, "pyvenv.cfg").read_bytes()
    if is_of_uv and choice.needs_pip(files, flags):
        return "uv has built it without the settings of pip"
    if not is_of_uv and choice.settings_for_pip(flags):
        return "pip has built it without the settings of uv"
    return ""
