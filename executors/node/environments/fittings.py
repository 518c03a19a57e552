"""Adds the files that activation counts on to an environment, also to one of an earlier release.

    site-packages/~with-the-login.pth   moves the login's PYTHONPATH behind the packages
    bin/uv, bin/uvx                     see `uv_script.py`; they exist only if there is a uv
    .uv/uv                              a link to that uv
    .uv/builder.py                      this script, if that uv is ours

Our uv gets pip's settings at each call and through a pipe, since they may hold a password.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress

from cluster_reconciler.executors.node.environments import uv_script
from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, BuildFailed, sites_of
from cluster_reconciler.executors.node.environments.sites import (
    TOOLS_VARIABLE,
    tool_path,
    uv_folders,
)

# ruff: noqa: PLC0415  # Finding a finished environment must be quick.

UV_SETTINGS = "uv-settings"
"""The flags with which the builder only calls `tell_settings`."""
_RETRY_S = 600
"""The pause after uv could not be had, so that not every task waits for an index out of reach."""
_ORDER_FILE = "~with-the-login.pth"
"""Python reads such files in the order of their names, and this one must be the last."""
# PYTHONPATH itself stays, since the host's other Pythons need it.  A relative entry names the
# node's own code, and one inside the environment is from conda's activation scripts.
_ORDER = """\
import os, sys
def folders(variable):
    text = os.path.expandvars(os.environ.get(variable, ""))
    entries = map(os.path.expanduser, text.split(":"))
    return {os.path.abspath(entry) for entry in entries if os.path.isabs(entry)}
last = folders("_RECONCILER_HOST_PYTHONPATH") - folders("_RECONCILER_OWN_PYTHONPATH")
last -= folders("_RECONCILER_NAMED_PYTHONPATH")
sys.path.sort(key=lambda entry: entry in last and not entry.startswith(sys.prefix + "/"))
"""
_HEAD = """\
#!/bin/sh
_environment={folder} _built_file={built_file}
settings() (
    {settings}
)
"""
_SETTINGS = """unset PYTHONNOUSERSITE VIRTUAL_ENV
    python=$(command -v {python} || command -v python3)
    {tools} "$python" -E {arguments} "$@" </dev/null 3>&1 >&2"""


def fit(folder: str) -> None:
    """Write those of the files that the environment in `folder` lacks."""
    try:
        for site in sites_of(folder):
            if not os.path.exists(f"{site}/{_ORDER_FILE}"):
                _write(f"{site}/{_ORDER_FILE}", f"import sys; exec({_ORDER!r}, {{}})\n")
        _fit_uv(folder)
    except OSError as error:  # It is still of use on a disk that is full.
        effect = "uv may be missing, and the login's PYTHONPATH may hide the environment's packages"
        sys.stderr.write(f"{effect}: {error}\n")


def bring_uv(folder: str) -> None:
    """Give the environment a uv if one can be had.  The job may well do without."""
    from cluster_reconciler.executors.node.environments import installer, tools

    failed = f"{folder}/.uv/failed"
    if os.path.exists(failed) and time.time() - os.path.getmtime(failed) < _RETRY_S:
        installer.say(f"uv could not be installed a moment ago; to try again now, remove {failed}")
    else:
        os.environ.setdefault("PIP_RETRIES", "1")
        try:
            tools.provide_uv()
        except (BuildFailed, OSError) as error:
            installer.say(str(error))
            with suppress(OSError):
                _write(failed, "")
    fit(folder)


def tell_settings(arguments: tuple[str, ...]) -> None:
    """Tell `bin/uv` the variables with which our uv follows pip's settings."""
    from shlex import quote

    env = settings_for(arguments)
    exports = (f"export {name}={quote(text)}" for name, text in env.items() - os.environ.items())
    os.write(3, os.fsencode("\n".join(exports)))


def settings_for(arguments: tuple[str, ...]) -> dict[str, str]:
    """Return all variables for a job's call of our uv."""
    from cluster_reconciler.executors.node.environments import installer, mirrors, tools

    options = " ".join(arguments)
    for path in filter(os.path.isfile, (word.rpartition("=")[2] for word in arguments)):
        if "pip" in arguments and path.endswith((".txt", ".in")):  # Other verbs ignore its index.
            options += f"\n{installer.text_of(path)}"
        elif path.endswith(".py") and "tool.uv.index" in installer.text_of(path):
            options += " --index "
    env = mirrors.for_uv(str(tools.path_of("uv")), tools.home(), "", options)
    must_keep_lock = "--locked" in arguments or env.get("UV_LOCKED") in {"1", "true"}
    lock = installer.text_of("uv.lock")
    index = env.get("UV_INDEX_URL", "").rpartition("@")[2].rstrip("/")
    if must_keep_lock and lock and index not in lock:
        del env["UV_INDEX_URL"]  # uv calls a lock of another index outdated.
    return env


def _fit_uv(folder: str) -> None:
    script = f"{folder}/bin/uv"
    link = f"{folder}/.uv/uv"
    if os.path.exists(script):
        with open(script, "rb") as file:
            is_a_package = file.read(9) != b"#!/bin/sh"
        if is_a_package or os.path.exists(link):
            return
    places = (place for place in uv_folders() if not os.path.exists(f"{place}/../{BUILT_FILE}"))
    for uv in (*(f"{place}/uv" for place in places), tool_path("uv")):
        if os.path.isfile(uv) and os.access(uv, os.X_OK):
            _write_uv(folder, uv)
            return
    if os.path.islink(link):  # Its uv is gone.
        for path in script, f"{script}x", link:
            os.unlink(path)


def _write_uv(folder: str, uv: str) -> None:
    from shlex import join, quote

    os.makedirs(f"{folder}/.uv", exist_ok=True)
    settings = ":"
    if uv == tool_path("uv"):
        builder = f"{folder}/.uv/builder.py"
        with open(sys.argv[0], encoding="utf-8") as own:
            _write(builder, own.read())
        settings = _SETTINGS.format(
            python=quote(sys.executable),
            tools=f"{TOOLS_VARIABLE}={quote(os.environ[TOOLS_VARIABLE])}",
            arguments=join([builder, "", "", "", "", "", UV_SETTINGS]),
        )
    draft = f"{folder}/.uv/{os.urandom(4).hex()}"
    os.symlink(os.path.abspath(uv), draft)
    os.replace(draft, f"{folder}/.uv/uv")
    head = _HEAD.format(folder=quote(folder), built_file=BUILT_FILE, settings=settings)
    _write(f"{folder}/bin/uvx", uv_script.UVX, 0o755)
    _write(f"{folder}/bin/uv", head + uv_script.UV, 0o755)


def _write(path: str, text: str, mode: int = 0o644) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    draft = f"{path}.{os.urandom(4).hex()}"  # Nodes may be using the environment.
    with open(draft, "wb") as file:
        file.write(os.fsencode(text))
    os.chmod(draft, mode)
    os.replace(draft, path)
