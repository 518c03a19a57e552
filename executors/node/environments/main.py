"""Finds or builds the Python environment of a group's `requirements`.  A keeper runs this package
as a script, with the node's shell, variables and Python.

    HOME/KEY            a link to the finished environment; nothing else marks it as complete
    HOME/KEY.HOST.ID    an environment, which is finished only if that link leads to it
    HOME/KEY.lock       locked during a build
    HOME/KEY.failed     the error of the last build, without secrets

KEY is the digest of the files and of the Python.  Each build has a folder of its own, so neither
the installer of a killed build nor a disk whose locks exclude no other host can spoil one.  If a
job has added or removed a package, the next node builds another.  The old one stays in use.
Only `gc --disk` removes a finished one; see `disk/main.py`.
"""

from __future__ import annotations

import os
import sys
import zlib

from cluster_reconciler.executors.node.environments import fittings
from cluster_reconciler.executors.node.environments.marker import BuildFailed, is_complete, note_use
from cluster_reconciler.executors.node.environments.sites import (
    CONDA_SUFFIXES,
    FRAMEWORKS,
    TOOLS_VARIABLE,
    has_cuda_driver,
    installed,
    libc,
)

# ruff: noqa: PLC0415  # Finding a finished environment must be quick.

_CHOOSES_CONDA_PACKAGES = "CONDA_CHANNEL", "MAMBA_CHANNEL", "CONDA_OVERRIDE_", "CONDA_SUBDIR"


def main(
    home: str,
    digest: str,
    packed: str,
    name: str,
    result: str,
    flags: str,
    *hidden: str,
) -> None:
    """Write the environment's path to the file `result`, or else exit with the reason.

    `packed` is a file with the requirements, of which `name` is the first.  With "lends" in
    `flags`, the environment may use this Python's packages.  With "chosen", a project may not ask
    for another Python.  With "pip", it gets a pip of its own.  The variables `hidden` hold secrets.
    With "conda", the keeper can activate a conda environment.  Flags in capitals name the settings
    of pip and uv that come from the group's `env`.  With "install", the packages that
    `install.json` lists go into `layer`; both are beside `result`.  See `own.py`.  With "again", no
    setup may follow, so an environment with a pip of its own is kept.  With "bring-uv", the
    environment that `result` names only gets uv.
    """
    os.environ.setdefault(TOOLS_VARIABLE, os.path.join(home, "tools"))
    if flags == fittings.UV_SETTINGS:
        fittings.tell_settings(hidden)
        return
    if "bring-uv" in flags:
        with open(result, "rb") as found:
            fittings.bring_uv(os.fsdecode(found.read()))
        return
    lent = installed() if "lends" in flags else {}
    if not FRAMEWORKS.intersection(lent):
        lent = {}
    python = os.path.realpath(sys.executable), sys.version, lent and sys.prefix
    system = os.uname().machine, libc(), sorted(lent.items())
    host: object = python, system
    if name.endswith(CONDA_SUFFIXES):
        if "conda" not in flags:
            sys.exit("the node is of a release that knows no conda; use `down`, and then `up`")
        host = _host_for_conda()
    link = os.path.join(home, f"{digest}-{zlib.crc32(ascii(host).encode()):08x}")
    has_layer = "install" in flags.split(",")
    if digest.startswith("own_") and not has_layer:
        sys.exit("the node is of a release that knows no `install`; use `down`, and then `up`")
    secrets = [os.environ.get(variable, "") for variable in hidden]
    try:
        os.makedirs(home, 0o700, exist_ok=True)
        if name == "pyproject.toml.txt":  # It is made of a project without a lock.
            from cluster_reconciler.executors.node.environments import installer, pythons

            wanted = installer.files_in(packed).get("project/pythons", b"").decode()
            pythons.switch_if_unfit([wanted], is_chosen="chosen" in flags)
        if has_layer:
            from cluster_reconciler.executors.node.environments import own

            with own.replacing(result, secrets):
                order = own.read_order(packed, name, lent, flags, os.path.dirname(result))
                folder = own.provide(link, order, secrets)
        else:
            folder = _provide(link, packed, name, lent, flags, secrets)
        note_use(folder)
        fittings.fit(folder)
        with open(result, "wb") as file:
            file.write(os.fsencode(folder))
    except (BuildFailed, OSError) as error:
        sys.exit(str(error))


def _provide(
    link: str, packed: str, name: str, lent: dict[str, str], flags: str, secrets: list[str]
) -> str:
    """Return the folder of the environment of a group without `install`.  Raises BuildFailed."""
    is_of_conda = name.endswith(CONDA_SUFFIXES)
    if not is_of_conda and not os.path.exists(f"{link}/software.json") and is_complete(link):
        from cluster_reconciler.executors.node.environments.earlier import take_over

        take_over(link, packed, name, lent, flags)
    if not is_complete(link):
        from cluster_reconciler.executors.node.environments import once, shared

        once.build_once(link, lambda at: shared.build(at, packed, name, lent, flags), secrets)
    return os.path.realpath(link)


def _host_for_conda() -> object:
    """Return what conda's choice of packages depends on.  The host's Python plays no part."""
    settings = sorted(
        one for one in os.environ.items() if one[0].startswith(_CHOOSES_CONDA_PACKAGES)
    )
    # Without a driver it chooses builds for the CPU, which a host with a GPU must not share.
    finds_cuda = "CONDA_OVERRIDE_CUDA" not in os.environ and has_cuda_driver()
    return os.uname().machine, libc(), settings, finds_cuda
