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


def adopt_old_environment(
    link: str, packed: str, name: str, lent: dict[str, str], flags: str
) -> None:
    """Prepare a Python environment from release 0.6.0 for reuse, or arrange its replacement.

    This writes its missing list of packages, or removes the symlink `link` to it if it may have the
    wrong packages.  The folder stays in either case, because running nodes use it.
    """
    folder = os.path.realpath(link)
    files = installer.read_packed_files(packed)
    # Ignore a missing link, because another node might have just removed it.
    with suppress(FileNotFoundError):
        if fault := _reason_to_rebuild(folder, files, name, lent, flags):
            installer.log_line(
                f"building a new Python environment to replace {folder}, because {fault}"
            )
            # Remove the link, so that a new environment is built.
            if os.path.realpath(link) == folder:
                os.unlink(link)
            return
    # Ignore a full disk: the environment is usable without the report of its packages.
    with suppress(OSError):
        requested = software.requested_packages(files, name)
        software.write_version_report(folder, installer.python_version(folder), requested)


def _reason_to_rebuild(
    folder: str, files: dict[str, bytes], name: str, lent: dict[str, str], flags: str
) -> str:
    """Return why a Python environment from release 0.6.0 cannot be reused, or "" if it can."""
    borrows = any(Path(folder).glob(f"lib/*/site-packages/{software.LENT_FILE}"))
    if borrows and (unfit := lending.incompatible_packages(folder, lent)):
        return f"it borrows {min(unfit)}, which was installed for another version of its framework"
    if name == "pyproject.toml":
        return ""
    is_of_uv = b"\nuv = " in Path(folder, "pyvenv.cfg").read_bytes()
    if is_of_uv and choice.needs_pip(files, flags):
        return "uv has built it without the settings of pip"
    if not is_of_uv and choice.pip_variables_from_uv(flags):
        return "pip has built it without the settings of uv"
    return ""
