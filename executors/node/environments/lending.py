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

from cluster_reconciler.executors.node.environments.installer import say
from cluster_reconciler.executors.node.environments.sites import FRAMEWORKS, versions_in
from cluster_reconciler.executors.node.environments.software import LENT_FILE, lent_to, normalised


def install_and_lend(
    folder: str, lent: dict[str, str], install: Callable[[dict[str, str]], None]
) -> None:
    """Call `install` with what is lent, and let the environment use that after its own packages.

    `--system-site-packages` would miss those of an image's own virtual environment.
    """
    if not lent:
        install(lent)
        return
    sites = site.getsitepackages()
    _add_to_path(folder, sites)
    install(lent)
    if unfit := unfit_packages(folder, lent):
        say(f"not borrowed, because their framework is replaced: {', '.join(sorted(unfit))}")
        sites = [_without(unfit, path, os.path.dirname(folder)) for path in sites]
        _add_to_path(folder, sites)
        # The installer may have counted on some of them.
        install({name: version for name, version in lent.items() if name not in unfit})
    _add_programs(folder, sites)


def withhold(folder: str, names: frozenset[str]) -> None:
    """Stop lending the packages `names`, whose old modules would fill in for deleted ones.

    Their programs stay.  Those run the new code or fail, and hide the machine's old ones.
    """
    if sites := lent_to(str(_own_site(folder))):
        _add_to_path(folder, [_without({*names}, path, os.path.dirname(folder)) for path in sites])


def unfit_packages(folder: str, lent: dict[str, str]) -> set[str]:
    """Return the machine's packages that require a framework of which the environment has another
    version, directly or through each other.
    """
    own = versions_in([str(_own_site(folder))])
    replaced = {name for name in FRAMEWORKS.intersection(own, lent) if own[name] != lent[name]}
    if not replaced:
        return set()
    of_machine = distributions(path=site.getsitepackages())
    needs = [(_name(one), _needs(one)) for one in of_machine if _name(one) not in own]
    unfit = set(replaced)
    while more := {name for name, needed in needs if needed & unfit} - unfit:
        unfit |= more
    return unfit - replaced


def _name(package: Distribution) -> str:
    """Return the package's name, or "" for the remains of one."""
    with suppress(KeyError, TypeError, OSError):  # Which one depends on the Python.
        return normalised(package.metadata["Name"])
    return ""


def _needs(package: Distribution) -> set[str]:
    lines = package.requires if _name(package) else None
    always = (line for line in lines or () if not re.search(r";.*\bextra\b", line))
    return {normalised(re.split(r"[^\w.-]", line)[0]) for line in always}


def _without(unfit: set[str], path: str, home: str) -> str:
    """Return a folder in `home` with links to all that is in `path`, except the packages `unfit`.

    It is outside the environment, where pip removes nothing.
    """
    hidden: set[str] = set()
    kept: set[str] = set()  # Several packages may share a folder.
    for metadata in Path(path).glob("*.*-info"):
        package = Distribution.at(metadata)
        modules = (package.read_text("top_level.txt") or "").split()
        entries = hidden if _name(package) in unfit else kept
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


def _own_site(folder: str) -> Path:
    return next(Path(folder).glob("lib/*/site-packages"))


def _add_to_path(folder: str, sites: list[str]) -> None:
    lines = (f"import site; site.addsitedir({path!a})\n" for path in sites)
    (_own_site(folder) / LENT_FILE).write_text("".join(lines))


def _add_programs(folder: str, sites: list[str]) -> None:
    """Write the lent programs anew, since the machine's `torchrun` would miss the environment."""
    for point in (point for one in distributions(path=sites) for point in one.entry_points):
        program = Path(folder, "bin", point.name)
        if point.group == "console_scripts" and not program.exists():
            module, _, function = point.value.partition("[")[0].strip().partition(":")
            # `import a.main as module` would give the function, if `a` has imported that.
            program.write_text(
                f"#!{folder}/bin/python\nimport sys\nimport {module}\n"
                f"module = sys.modules[{module.strip()!r}]\n"
                f"if __name__ == '__main__':\n    sys.exit(module.{function}())\n"
            )
            program.chmod(0o755)
