"""Finds the shared environment of a group with `install`, and installs the node's layer over it.

    HOME/KEY-DECLARED     the link to the environment with those dependencies
    HOME/KEY-FILES.last   the name of the link that packages with these build files had last time
    HOME/KEY.private      the environment that belongs to this node alone, and its dependencies

Only its backend knows what a package declares, and it may need the environment to say so.  So we
guess the environment, install the layer, and take another environment if the result asks for it.
A wrong guess costs only time.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    frontend,
    installer,
    layer,
    pythons,
    software,
    workspace,
)
from cluster_reconciler.executors.node.environments.declared import Declared, Entry, declared_by
from cluster_reconciler.executors.node.environments.marker import (
    BuildFailed,
    is_complete,
    is_environment,
)
from cluster_reconciler.executors.node.environments.once import build_once, masked
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES

# ruff: noqa: PLC0415  # A warm host needs none of the code that builds an environment.

_GUESSES_MAX = 3


@contextmanager
def replacing(result: str, secrets: list[str]) -> Iterator[None]:
    """Withdraw the node's old result, and keep the secrets out of the block's lines and errors."""
    Path(result).unlink(missing_ok=True)
    LATEST.mask = lambda line: masked(line, secrets)
    try:
        yield
    except BuildFailed as error:
        raise BuildFailed(masked(str(error), secrets)) from None


def read_order(packed: str, name: str, lent: dict[str, str], flags: str, node: str) -> layer.Order:
    """Read and check the entries that the keeper has put into `node`.  Raises BuildFailed."""
    entries = [Entry(**one) for one in json.loads(Path(node, "install.json").read_bytes())]
    for entry in entries:
        if not any(Path(entry.folder, file).exists() for file in ("pyproject.toml", "setup.py")):
            raise BuildFailed(
                f"the node's folder {entry.folder!r} has no pyproject.toml or setup.py; "
                "check `install` and `copy`"
            )
    of_lock = workspace.NO_WORKSPACE
    if name == "pyproject.toml":
        of_lock = workspace.read(installer.files_in(packed).get("uv.lock", b"").decode(), entries)
    return layer.Order(packed, name, lent, flags, entries, of_lock, f"{node}/layer", os.getcwd())


def provide(key: str, order: layer.Order, secrets: list[str]) -> str:
    """Install the layer, and return the folder of its environment.  Raises BuildFailed."""
    build_files = [text for entry in order.entries for text in layer.build_files_in(entry.folder)]
    if not order.name.endswith((*CONDA_SUFFIXES, ".toml")):  # These choose their own Python.
        pythons.switch_if_unfit(build_files, is_chosen="chosen" in order.flags)
    if "again" in order.flags and (kept := _update_private(key, order)):
        return kept
    note = Path(f"{key}-{_digest(build_files)}.last")
    link = os.path.join(os.path.dirname(key), installer.text_of(str(note)))
    if not is_complete(link):
        link = _environment_for(key, order, _first_guess(order), secrets)
    wanted = Declared()
    for _ in range(_GUESSES_MAX):
        environment = os.path.realpath(link)
        declared = declared_by(layer.install(order, environment), order.workspace.locked)
        # A setup.py may declare a package only as long as it cannot import it.
        wanted = declared._replace(needs=wanted.needs | declared.needs)
        if _serves(link, key, wanted):
            _remember(note, link)
            if "pip" in order.flags:
                _note_private(key, environment, wanted)
            return environment
        link = _environment_for(key, order, wanted, secrets)
    raise BuildFailed("the packages of `install` declare other dependencies each time; fix them")


def _update_private(key: str, order: layer.Order) -> str:
    """Install new code over the node's own environment, and return that, or "" if it has none.

    Another environment would lack the packages that the node's setup has added.
    """
    environment, *had = installer.text_of(f"{key}.private").split("\0")
    if not (environment and is_environment(environment)):
        return ""
    from cluster_reconciler.executors.node.environments.shared import add_to_private

    declared = declared_by(layer.install(order, environment), order.workspace.locked)
    if new := frozenset(need for need in declared.needs if need.line() not in had):
        add_to_private(environment, order, declared._replace(needs=new))
    _note_private(key, environment, declared)
    return environment


def _note_private(key: str, environment: str, declared: Declared) -> None:
    draft = Path(f"{key}.private.new")
    draft.write_text("\0".join([environment, *(need.line() for need in declared.needs)]), "utf-8")
    draft.replace(f"{key}.private")


def _first_guess(order: layer.Order) -> Declared:
    """Ask the backends with an empty environment, so that the real one is built only once."""
    from cluster_reconciler.executors.node.environments import pip_uv

    if order.workspace.locked == order.entries:
        return Declared(order.workspace.names)
    empty = f"{order.layer}.empty"
    shutil.rmtree(empty, ignore_errors=True)
    try:
        with installer.among_files(order.packed, order.name, f"{empty}.files"):
            if uv := frontend.fitting_uv(order.name, order.flags):
                installer.run(uv, "venv", "-q", "--no-project", "--python", sys.executable, empty)
            else:
                pip_uv.make_with_pip(empty)
        layer.prepare(empty, frozenset())
        packages = layer.install(order, empty, may_use_it=False)
    except BuildFailed:
        installer.say("the package may need its environment, so that is built first")
        return Declared()
    finally:
        shutil.rmtree(empty, ignore_errors=True)
    return declared_by(packages, order.workspace.locked)


def _serves(link: str, key: str, declared: Declared) -> bool:
    """Return whether the environment is right for these packages."""
    if link == _link(key, declared):
        return True
    if declared.needs or link != _link(key, Declared()):
        return False
    # It was built before the names were known, so its report would list a hidden namesake.
    return declared.names.isdisjoint(software.importable_versions(link))


def _environment_for(key: str, order: layer.Order, declared: Declared, secrets: list[str]) -> str:
    from cluster_reconciler.executors.node.environments.shared import build_for_layer

    link = _link(key, declared)
    if not is_complete(link):
        build_once(link, lambda folder: build_for_layer(folder, order, declared), secrets)
    return link


def _remember(note: Path, link: str) -> None:
    name = os.path.basename(link)
    if installer.text_of(str(note)) != name:
        with suppress(OSError):
            note.write_text(name)


def _link(key: str, declared: Declared) -> str:
    lines = [*declared.names, *(need.line() for need in declared.needs)]
    return f"{key}-{_digest(sorted(lines))}"


def _digest(texts: list[str]) -> str:
    return sha256(ascii(texts).encode()).hexdigest()[:12]
