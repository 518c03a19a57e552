"""Reports the packages on the login's PYTHONPATH that an environment hides; see `fittings.py`.

The builder finds them, because it runs behind the node's shell, which may set that variable.  The
keeper reports them, because only it knows which folders the command puts first itself.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress

from cluster_reconciler.executors.node.environments.marker import site_folders
from cluster_reconciler.executors.node.environments.software import inherited_site_folders

_NAMED_MAX = 5
_UNIMPORTANT = {"pip", "setuptools", "pkg_resources", "wheel", "setup", "test", "tests"}


def record_shadowed_modules(environment: str, record: str) -> None:
    """Save to the file `record` which modules on PYTHONPATH are shadowed by modules of the same
    name in the Python environment.  Raises OSError.
    """
    sites = [
        path for site in site_folders(environment) for path in (site, *inherited_site_folders(site))
    ]
    installed = {name for site in sites for name in _modules_in(site)}
    # Skip relative entries of PYTHONPATH.  They name the node's own code, which the environment's
    # packages never shadow.
    folders = {*map(os.path.abspath, filter(os.path.isabs, os.environ["PYTHONPATH"].split(":")))}
    hidden = {folder: sorted(_modules_in(folder) & installed) for folder in folders - {*sites}}
    with open(record, "w", encoding="utf-8") as file:
        json.dump(hidden, file, sort_keys=True)


def shadowed_module_notes(
    record: dict[str, list[str]], chosen: str, env: dict[str, str], directory: str
) -> list[str]:
    """Return log messages about modules on the host's PYTHONPATH that the environment shadows.

    `chosen` is the PYTHONPATH that the group itself sets.  Modules found there are not reported.
    """
    chosen = re.sub(r"(?<![^:])~", "$HOME", chosen)
    chosen = re.sub(r"\$\{?(\w+)\}?", lambda variable: env.get(variable[1], ""), chosen)
    first = [_modules_in(os.path.join(directory, entry)) for entry in chosen.split(":") if entry]
    notes = []
    for folder, names in record.items():
        if hidden := sorted({*names}.difference(*first)):
            more = f" and {len(hidden) - _NAMED_MAX} more" if len(hidden) > _NAMED_MAX else ""
            notes.append(
                f"Python imports {', '.join(hidden[:_NAMED_MAX])}{more} from the environment, not "
                f"from {folder} on the login's PYTHONPATH; to prefer that folder, set "
                f"env.PYTHONPATH = {json.dumps(folder, ensure_ascii=False)}"
            )
    return notes


def _modules_in(folder: str) -> set[str]:
    """Return the names of the folder's public Python modules and packages.

    Namespace packages are omitted, because they cannot shadow another module.
    """
    names = set()
    with suppress(OSError):
        for entry in os.listdir(folder):
            if entry.endswith((".py", ".so")) or os.path.exists(f"{folder}/{entry}/__init__.py"):
                names.add(entry.partition(".")[0])
    return {name for name in names - _UNIMPORTANT if name[:1].isalpha()}
