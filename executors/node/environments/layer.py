"""Installs a node's own copy of its packages into a thin layer over the shared environment."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments import (
    frontend,
    installer,
    setuptools_plugin,
    software,
)
from cluster_reconciler.executors.node.environments.declared import Entry, Package, read_package
from cluster_reconciler.executors.node.environments.marker import LAYER_HOOK, BuildFailed
from cluster_reconciler.executors.node.environments.sites import LAYER_VARIABLE
from cluster_reconciler.executors.node.environments.workspace import Workspace

_HOOK = f'''\
"""Puts the packages of the node's `install` before those of this environment."""
import os, site, sys

class Finders:
    """Gives editable finders a place on sys.path.  Python would ask them only after all of it."""
    def __init__(self, place, finders):
        self.place, self.finders = place, finders
    def __call__(self, place):
        if place != self.place:
            raise ImportError
        return self
    def find_spec(self, name, target=None):
        return next(filter(None, (one.find_spec(name, None) for one in self.finders)), None)

def add(folder):
    paths, finders = sys.path[:], sys.meta_path[:]
    site.addsitedir(folder)
    added = [path for path in sys.path if path not in paths]
    finders = [one for one in sys.meta_path if one not in finders and hasattr(one, "find_spec")]
    if finders:
        added.append(folder + "/editable-finders")
        sys.path_hooks.insert(0, Finders(added[-1], finders))
    sites = os.path.dirname(__file__), site.USER_SITE
    at = next((n for n, path in enumerate(paths) if path in sites), len(paths))
    sys.path[:] = paths[:at] + added + paths[at:]

projects = dict()

def add_projects():
    """Put the folder of each setup.py on the path as old pips did, but behind all packages."""
    for name, folder in projects.items():
        for path in sys.path[sys.path.index(os.path.dirname(__file__)):]:
            if is_old_install(path, name.replace("-", "_")):
                sys.path.remove(path)
        if os.path.exists(folder + "/setup.py"):
            sys.path.append(folder)

def is_old_install(path, name):
    """Return whether `setup.py install` or `develop` has put the package on the path with this."""
    eggs = [os.path.basename(path)] if path.endswith(".egg") else []
    if os.path.exists(path + "/setup.py") or os.path.exists(path + "/../setup.py"):
        eggs += (file[:-9] for file in os.listdir(path) if file.endswith(".egg-info"))
    return name in (egg.partition("-")[0].lower().replace(".", "_") for egg in eggs)

if os.environ.get("{LAYER_VARIABLE}"):
    add(os.environ["{LAYER_VARIABLE}"] + "/lib/python%d.%d/site-packages" % sys.version_info[:2])
if os.environ.get("{setuptools_plugin.PLUGIN_VARIABLE}"):
    sys.path.append(os.environ["{setuptools_plugin.PLUGIN_VARIABLE}"])
'''
_VERSION_VARIABLES = (
    "SETUPTOOLS_SCM_PRETEND_VERSION",  # Also for hatch-vcs and flit-scm.
    "PDM_BUILD_SCM_VERSION",
    "POETRY_DYNAMIC_VERSIONING_BYPASS",
    "UV_DYNAMIC_VERSIONING_BYPASS",
    "PBR_VERSION",
)
_FALLBACK = r"""(?m)^[^#\n]*\bfallback[_-]version["']? *[=:] *["']?(v?\d[\w.+!-]*)"""
_OLD_SETUPTOOLS = "setuptools>=64,<80"
"""These make editable wheels, and still have `pkg_resources` and the commands of their time."""
_TEXT = r""""[^"\n]*"|'[^'\n]*'|\#.*"""


class Order(NamedTuple):
    """What a node with `install` has asked for.  See `main.main`."""

    packed: str
    name: str
    lent: dict[str, str]
    flags: str
    entries: list[Entry]
    workspace: Workspace
    layer: str
    copy: str
    """The folder in which the paths of the entries begin."""


def prepare(environment: str, names: frozenset[str]) -> None:
    """Make a new environment use each node's layer, which will have the packages `names`."""
    site = _site_of(environment)
    (site / f"{LAYER_HOOK}.py").write_text(_HOOK)
    (site / "!layer.pth").write_text(f"import {LAYER_HOOK}\n")  # They are read in sorted order.
    # This one sorts after the file that adds the borrowed packages.
    (site / "~projects.pth").write_text(f"import {LAYER_HOOK} as h; h.add_projects()\n")
    Path(environment, software.LAYERED_FILE).write_text("\n".join(sorted(names)))


def install(order: Order, environment: str, *, may_use_it: bool = True) -> list[Package]:
    """Make the layer anew, for the Python of `environment`.  Raises BuildFailed.

    With `may_use_it`, a backend that fails in isolation is tried with the environment's packages.
    """
    shutil.rmtree(order.layer, ignore_errors=True)
    site = order.layer / _site_of(environment).relative_to(os.path.realpath(environment))
    site.mkdir(parents=True)
    Path(order.layer, "lib64").symlink_to("lib")  # As in a virtual environment, for Red Hat.
    packages = []
    with installer.among_files(order.packed, order.name, f"{order.layer}.files"):
        command = frontend.for_layer(environment, order.name, order.flags)
        for number, entry in enumerate(order.entries):
            folder = os.path.normpath(os.path.join(order.copy, entry.folder))
            if entry in order.workspace.unpackaged:
                (site / f"folder-{number}.pth").write_bytes(os.fsencode(folder))
                continue
            installer.say(f"installing the package in {entry.folder!r}")
            before = set(site.glob("*.dist-info"))
            try:
                _build(command, order, entry, environment if may_use_it else "")
                packages.append(read_package(entry, _new_metadata(site, before)))
            except BuildFailed as error:
                # Without the task's own folders, equal failures read the same.
                cause = str(error).replace(Path(order.copy).as_uri(), ".").replace(order.copy, ".")
                raise BuildFailed(f"{entry.folder!r} cannot be installed: {cause}") from None
            line = f"import {LAYER_HOOK} as h; h.projects[{packages[-1].name!a}] = {folder!a}\n"
            (site / f"folder-{number}.pth").write_text(line)
    return packages


def _build(command: frontend.Frontend, order: Order, entry: Entry, environment: str) -> None:
    folder = os.path.normpath(os.path.join(order.copy, entry.folder))
    env = dict.fromkeys(_VERSION_VARIABLES, entry.version or _version_without_git(folder))
    env.update(setuptools_plugin.offer(folder, _copied_into(entry.folder, order)))
    options = ["--no-deps", "--prefix", order.layer, "-e", Path(folder).as_uri()]
    if not command.is_uv:
        # Otherwise pip would remove the package of that name from the shared environment.
        options += "--ignore-installed", "--use-pep517", "--no-warn-script-location"
    elif command.version_of_uv() < (0, 7):
        # Before 0.6.7 it would reuse an earlier build.  The option costs requests to the index.
        options.append("--reinstall")
    try:
        command.run(*options, **env)
        return
    except BuildFailed as error:
        if not environment:
            raise
        in_isolation = error
    installer.say("trying again without build isolation, with the packages of the environment")
    env[LAYER_VARIABLE] = order.layer
    env["PYTHONPATH"] = os.path.abspath("build-tools")  # The hook still finds the plugin.
    has_tools = _fetch_build_tools(command, folder, environment, env["PYTHONPATH"])
    try:
        command.run(*options, "--no-build-isolation", **env)
    except BuildFailed as error:
        raise (error if has_tools else in_isolation) from None


def _copied_into(folder: str, order: Order) -> set[str]:
    """Return the names that `copy` has put into a folder, by the record of `delivery.deliver`."""
    # On a reused machine the current record is the task's, and not the one beside the layer.
    paths = installer.text_of(f"{os.path.dirname(order.packed)}/code.list").split("\0")[:-1]
    start = "" if folder == "." else f"{folder}/"
    return {path[len(start) :].partition("/")[0] for path in paths if path.startswith(start)}


def _version_without_git(folder: str) -> str:
    """Return the version of an unpacked release, or else the project's fallback."""
    released = re.findall(r"(?m)^Version: *(\S+)", installer.text_of(f"{folder}/PKG-INFO"))
    fallbacks = re.findall(_FALLBACK, "\n".join(build_files_in(folder)))
    return next(iter(released + fallbacks), "0.0.0")


def build_files_in(folder: str) -> list[str]:
    """Return the texts of the files that may describe the package in a folder."""
    names = "pyproject.toml", "setup.cfg", "setup.py"
    return [installer.text_of(f"{folder}/{name}") for name in names]


def _fetch_build_tools(command: frontend.Frontend, folder: str, environment: str, to: str) -> bool:
    """Install what a build without isolation lacks into `to`.  Return whether that has worked."""
    project = installer.text_of(f"{folder}/pyproject.toml")
    listed = re.search(rf"""(?m)^ *requires *= *\[((?:{_TEXT}|[^\]"'#])*)""", project)
    texts = re.findall(_TEXT, listed[1]) if listed else []
    wanted = [text[1:-1] for text in texts if not text.startswith("#")]
    present = {*software.importable_versions(environment), "setuptools"}
    missing = [
        line
        for line in wanted or ["wheel"]
        if software.normalised(re.split(r"[^\w.-]", line)[0]) not in present
    ]
    if not wanted or "setuptools" in " ".join(wanted):
        missing.append(_OLD_SETUPTOOLS)
    if "hatchling" in " ".join(wanted):
        missing.append("editables")  # It asks for this only in isolation.
    shutil.rmtree(to, ignore_errors=True)
    try:
        if missing:
            command.run("--target", to, *missing)
    except BuildFailed:
        return False
    return True


def _new_metadata(site: Path, before: set[Path]) -> Path:
    after = set(site.glob("*.dist-info"))
    if any(site.glob("*.egg-link")):
        raise BuildFailed("pip or setuptools is too old; allow pip 21.3 and setuptools 64")
    if len({path.name.partition("-")[0] for path in after}) <= len(before):
        raise BuildFailed("another folder has a package of the same name; list only one of them")
    return min(after - before) / "METADATA"


def _site_of(environment: str) -> Path:
    """Return the real folder of the packages.  Conda also has a link from `python3.1`."""
    return next(Path(environment).glob("lib/py*/site-packages")).resolve()
