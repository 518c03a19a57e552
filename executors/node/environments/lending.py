"""Lets an environment use the packages of the machine's Python."""

from __future__ import annotations

import os
import re
import site
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from importlib.metadata import Distribution, distributions
from pathlib import Path

from cluster_reconciler.executors.node.environments.installer import log_line
from cluster_reconciler.executors.node.environments.sites import FRAMEWORKS, package_versions_in
from cluster_reconciler.executors.node.environments.software import (
    LENT_FILE,
    inherited_site_folders,
    normalise_name,
)


def install_with_machine_packages(
    folder: str, lent: dict[str, str], install: Callable[[dict[str, str]], None]
) -> None:
    """Let the environment fall back on the machine's preinstalled packages, `lent`, and call
    `install` with those that it can use.

    `--system-site-packages` would miss those of an image's own virtual environment.
    """
    if not lent:
        install(lent)
        return
    sites = site.getsitepackages()
    _add_sites_to_import_path(folder, sites)
    install(lent)
    if unfit := incompatible_packages(folder, lent):
        log_line(
            "ignoring preinstalled packages that depend on a different version of torch, jax or "
            f"tensorflow: {', '.join(sorted(unfit))}"
        )
        sites = [_site_without_packages(unfit, path, os.path.dirname(folder)) for path in sites]
        _add_sites_to_import_path(folder, sites)
        # Install again, because the first installation may have relied on preinstalled packages
        # that were just removed from the import path.
        install({name: version for name, version in lent.items() if name not in unfit})
    _write_console_scripts(folder, sites)


def hide_machine_packages(folder: str, names: frozenset[str]) -> None:
    """Hide the machine's versions of the packages `names`.  Otherwise a module that the user has
    deleted could still be imported from there.

    Their programs stay.  Those run the new code or fail, and hide the machine's old ones.
    """
    if sites := inherited_site_folders(str(_own_site_packages(folder))):
        _add_sites_to_import_path(
            folder,
            [_site_without_packages({*names}, path, os.path.dirname(folder)) for path in sites],
        )


def incompatible_packages(folder: str, lent: dict[str, str]) -> set[str]:
    """Return the machine's preinstalled packages that must not be used in the environment `folder`.

    For example, the machine's torchvision is unusable if the environment has installed another
    version of torch.  Indirect dependencies on such a framework count too.
    """
    own = package_versions_in([str(_own_site_packages(folder))])
    replaced = {name for name in FRAMEWORKS.intersection(own, lent) if own[name] != lent[name]}
    if not replaced:
        return set()
    of_machine = distributions(path=site.getsitepackages())
    needs = [
        (_package_name(one), _dependency_names(one))
        for one in of_machine
        if _package_name(one) not in own
    ]
    unfit = set(replaced)
    while more := {name for name, needed in needs if needed & unfit} - unfit:
        unfit |= more
    return unfit - replaced


def _package_name(package: Distribution) -> str:
    """Return the package's normalised name, or "" if its metadata is missing."""
    # Catch all three errors, because Python versions report missing metadata differently.
    with suppress(KeyError, TypeError, OSError):
        return normalise_name(package.metadata["Name"])
    return ""


def _dependency_names(package: Distribution) -> set[str]:
    lines = package.requires if _package_name(package) else None
    always = (line for line in lines or () if not re.search(r";.*\bextra\b", line))
    return {normalise_name(re.split(r"[^\w.-]", line)[0]) for line in always}


def _site_without_packages(unfit: set[str], path: str, home: str) -> str:
    """Return a view of the `site-packages` folder `path` that lacks the packages `unfit`.

    The view is a folder of symlinks in `home`.  It is outside the environment, so pip does not
    uninstall anything from it.
    """
    hidden: set[str] = set()
    # `kept` collects the files and folders of all other packages.  A folder that such a package
    # shares with an `unfit` package must stay visible.
    kept: set[str] = set()
    for metadata in Path(path).glob("*.*-info"):
        package = Distribution.at(metadata)
        modules = (package.read_text("top_level.txt") or "").split()
        entries = hidden if _package_name(package) in unfit else kept
        entries.update([metadata.name], modules, (f"{module}.py" for module in modules))
        entries.update(re.findall(r"(?m)^[^/,\n]+", package.read_text("RECORD") or ""))
    if not hidden:
        return path
    shown = sorted(set(os.listdir(path)) - (hidden - kept))
    links = Path(home, f"lent-{sha256(ascii((path, shown)).encode()).hexdigest()[:16]}")
    links.mkdir(exist_ok=True)
    for entry in shown:
        with suppress(FileExistsError):
            (links / entry).symlink_to(Path(path, entry))
    return str(links)


def _own_site_packages(folder: str) -> Path:
    """Return the `site-packages` folder inside the virtual environment `folder`."""
    return next(Path(folder).glob("lib/*/site-packages"))


def _add_sites_to_import_path(folder: str, sites: list[str]) -> None:
    """Make the environment in `folder` also import from the `site-packages` folders `sites`."""
    lines = (f"import site; site.addsitedir({path!a})\n" for path in sites)
    (_own_site_packages(folder) / LENT_FILE).write_text("".join(lines))


def _write_console_scripts(folder: str, sites: list[str]) -> None:
    """Recreate the scripts of the machine's packages, such as `torchrun`, so that they run with the
    environment's Python.
    """
    for point in (point for one in distributions(path=sites) for point in one.entry_points):
        program = Path(folder, "bin", point.name)
        if point.group == "console_scripts" and not program.exists():
            module, _, function = point.value.partition("[")[0].strip().partition(":")
            # Write a script that looks up its module in `sys.modules`.  `import a.main as module`
            # is unreliable: if the package `a` exports a function `main`, it gives that function.
            program.write_text(
                f"#!{folder}/bin/python\nimport sys\nimport {module}\n"
                f"module = sys.modules[{module.strip()!r}]\n"
                f"if __name__ == '__main__':\n    sys.exit(module.{function}())\n"
            )
            program.chmod(0o755)
