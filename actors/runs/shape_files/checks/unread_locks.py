"""Reports a lock file whose versions the nodes would not get."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.actors.runs.shape_files.checks.requirements import (
    read_validated_requirements,
)
from cluster_reconciler.executors.own_packages.declared import (
    all_dependencies_of,
    read_text_or_empty,
    toml_table,
)
from cluster_reconciler.executors.own_packages.entries import has_uv_lock
from cluster_reconciler.executors.sources import requirements
from cluster_reconciler.executors.sources.requirements import LOCK, PROJECT


class _IgnoredLockFormat(NamedTuple):
    """A kind of dependency lock file that nodes ignore, such as `poetry.lock`, and its remedy."""

    name: str
    installed_by: str
    """Matches the commands with which a job installs the lock itself."""
    export: str
    """The command that writes `usable_file`, or "" if the project has that file already."""
    usable_file: str = "requirements.txt"
    condition: str = ""


_LOCKS = (
    _IgnoredLockFormat(LOCK, "uv sync", "", PROJECT),
    _IgnoredLockFormat(
        "poetry.lock",
        "poetry (install|sync)",
        "poetry export --without-hashes -o requirements.txt",
        condition=", which needs poetry-plugin-export",
    ),
    _IgnoredLockFormat(
        "pdm.lock", "pdm (install|sync)", "pdm export --without-hashes -o requirements.txt"
    ),
    _IgnoredLockFormat(
        "Pipfile.lock", "pipenv (install|sync)", "pipenv requirements > requirements.txt"
    ),
    _IgnoredLockFormat(
        "pixi.lock",
        "pixi (install|run)",
        "pixi workspace export conda-environment --from-lock-file -p linux-64 environment.yml",
        "environment.yml",
        condition=", which needs a recent pixi",
    ),
    _IgnoredLockFormat(
        "conda-lock.yml",
        "conda-lock",
        "conda-lock render --kind env -p linux-64",
        "conda-linux-64.lock.yml",
    ),
    _IgnoredLockFormat(
        "requirements.lock", r"rye sync|requirements\.lock", "", "requirements.lock"
    ),
    _IgnoredLockFormat(
        "pylock.toml",
        "pylock",
        "pip freeze --exclude-editable > requirements.txt",
        condition=" where the lock is installed",
    ),
)


def notices_on_ignored_lock_file(project: Path, file: str, script: str = "") -> Iterator[str]:
    """Yield a notice if the project has a lock file that nodes ignore, such as `poetry.lock`.

    `file` is the path of `requirements` or "", and `script` has the setup and the command.
    """
    locks = [lock for lock in _LOCKS if os.path.isfile(project / lock.name)]
    if (
        not locks
        or _pins_package_versions(file)
        or any(re.search(one.installed_by, script) for one in locks)
    ):
        return
    lock = locks[0]
    remedy = f'write requirements = "{lock.usable_file}"'
    if lock.export:
        remedy = f"run `{lock.export}`{lock.condition}, and {remedy}"
    yield f"{lock.name} is not read, so nodes may get other versions of its packages; {remedy}"


def lock_would_choose_versions(project: Path) -> bool:
    """Return whether the project leaves the versions of some dependencies to a usable lock file."""
    file = project / PROJECT
    of_poetry = toml_table(read_text_or_empty(file), "tool", "poetry", "dependencies")
    # For Poetry, a version without an operator is exact.
    exact = {name for name, wanted in of_poetry.items() if re.fullmatch(r"=*[\d.]+", str(wanted))}
    if all("==" in line for line in {*all_dependencies_of(project, [])} - {"", "python", *exact}):
        return False
    if has_uv_lock(str(file)):
        try:
            read_validated_requirements(str(file))
        except requirements.UnusableRequirements:
            return False
    return True


def _pins_package_versions(file: str) -> bool:
    """Return whether the requirements file has a `uv.lock`, or pins any exact version."""
    if not file or os.path.basename(file) == PROJECT:
        return has_uv_lock(file)
    lines = read_text_or_empty(Path(file)).splitlines()
    # Ignore errors in the requirements file here, because `check_requirements` reports them.
    with suppress(requirements.UnusableRequirements):
        lines += requirements.pip_requirement_lines(requirements.pack_requirements(file))
    # Search for an exact version: `name==1.2` for pip, or `name=1.2=build` for conda.  Conda's
    # `name=1.2` does not count, because it allows a range of versions.
    return any(re.match(r"[^#;]*(==|=\d\S*=)", line) for line in lines)
