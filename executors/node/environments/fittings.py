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
from cluster_reconciler.executors.node.environments.marker import (
    BUILT_FILE,
    BuildFailed,
    site_folders,
)
from cluster_reconciler.executors.node.environments.sites import (
    TOOLS_VARIABLE,
    tool_path,
    uv_search_folders,
)

# Import the build code only when needed, so that reusing an existing environment stays fast.
# ruff: noqa: PLC0415

UV_SETTINGS = "uv-settings"
"""The flags with which the builder only calls `write_uv_exports`."""
_RETRY_S = 600
"""The pause after uv could not be installed, so that not every task waits for an unreachable index.
"""
_ORDER_FILE = "~with-the-login.pth"
"""Python reads such files in the order of their names, and this one must be the last."""
# This script runs when the environment's Python starts.  It moves the folders of the host's
# PYTHONPATH to the end of `sys.path`, so that they cannot hide the environment's packages or the
# node's own code.  PYTHONPATH itself stays unchanged, because the host's other Pythons need it.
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


def add_activation_files(folder: str) -> None:
    """Add the helper files that jobs need to the Python environment in `folder`, if missing.

    These are wrapper scripts for uv, and a `.pth` file that puts the environment's packages before
    the host's PYTHONPATH.
    """
    try:
        for site in site_folders(folder):
            if not os.path.exists(f"{site}/{_ORDER_FILE}"):
                _write_atomically(f"{site}/{_ORDER_FILE}", f"import sys; exec({_ORDER!r}, {{}})\n")
        _update_uv_scripts(folder)
    except OSError as error:
        # Only warn about a failed write, as on a full disk, because the environment is still
        # usable.
        effect = "uv may be missing, and the login's PYTHONPATH may hide the environment's packages"
        sys.stderr.write(f"{effect}: {error}\n")


def try_install_uv(folder: str) -> None:
    """Make the `uv` command available in the Python environment `folder`, if possible.

    A failure is only logged, because the job may not need uv.
    """
    from cluster_reconciler.executors.node.environments import installer, tools

    failed = f"{folder}/.uv/failed"
    if os.path.exists(failed) and time.time() - os.path.getmtime(failed) < _RETRY_S:
        installer.log_line(
            f"continuing without uv, because installing it failed within the last {_RETRY_S // 60} "
            f"minutes; to retry at the next start, remove {failed}"
        )
    else:
        os.environ.setdefault("PIP_RETRIES", "1")
        try:
            tools.find_or_install_uv()
        except (BuildFailed, OSError) as error:
            installer.log_line(str(error))
            with suppress(OSError):
                _write_atomically(failed, "")
    add_activation_files(folder)


def write_uv_exports(arguments: tuple[str, ...]) -> None:
    """Write `export` lines that make uv use pip's settings, such as its package index.

    The environment's wrapper script `bin/uv` reads them from file descriptor 3.
    """
    from shlex import quote

    env = variables_for_uv_call(arguments)
    exports = (f"export {name}={quote(text)}" for name, text in env.items() - os.environ.items())
    os.write(3, os.fsencode("\n".join(exports)))


def variables_for_uv_call(arguments: tuple[str, ...]) -> dict[str, str]:
    """Return the environment variables for a job's `uv` command with these `arguments`.

    They make the automatically installed uv use pip's settings.
    """
    from cluster_reconciler.executors.node.environments import installer, mirrors, tools

    options = " ".join(arguments)
    for path in filter(os.path.isfile, (word.rpartition("=")[2] for word in arguments)):
        # A requirements file may contain options such as `--index-url`.  Add its text to `options`
        # only for `uv pip`, because other uv commands ignore those options.
        if "pip" in arguments and path.endswith((".txt", ".in")):
            options += f"\n{installer.read_text_or_empty(path)}"
        elif path.endswith(".py") and "tool.uv.index" in installer.read_text_or_empty(path):
            options += " --index "
    env = mirrors.uv_env_from_pip_settings(
        str(tools.tool_install_path("uv")), tools.tools_folder(), "", options
    )
    must_keep_lock = "--locked" in arguments or env.get("UV_LOCKED") in {"1", "true"}
    lock = installer.read_text_or_empty("uv.lock")
    index = env.get("UV_INDEX_URL", "").rpartition("@")[2].rstrip("/")
    if must_keep_lock and lock and index not in lock:
        # Do not pass pip's index to uv.  The lock file was made with another index, so `--locked`
        # would reject it as outdated.
        del env["UV_INDEX_URL"]
    return env


def _update_uv_scripts(folder: str) -> None:
    """Point the environment's `uv` and `uvx` wrappers at an installed uv, or else remove them.

    Working wrappers, and a uv that was installed as a package, are left alone.
    """
    script = f"{folder}/bin/uv"
    link = f"{folder}/.uv/uv"
    if os.path.exists(script):
        with open(script, "rb") as file:
            is_a_package = file.read(9) != b"#!/bin/sh"
        if is_a_package or os.path.exists(link):
            return
    places = (
        place for place in uv_search_folders() if not os.path.exists(f"{place}/../{BUILT_FILE}")
    )
    for uv in (*(f"{place}/uv" for place in places), tool_path("uv")):
        if os.path.isfile(uv) and os.access(uv, os.X_OK):
            _write_uv_scripts(folder, uv)
            return
    if os.path.islink(link):
        # The uv that the link pointed to is gone, so remove its wrapper scripts.
        for path in script, f"{script}x", link:
            os.unlink(path)


def _write_uv_scripts(folder: str, uv: str) -> None:
    """Write the environment's `bin/uv` and `bin/uvx` scripts, which wrap the program `uv`."""
    from shlex import join, quote

    os.makedirs(f"{folder}/.uv", exist_ok=True)
    settings = ":"
    if uv == tool_path("uv"):
        builder = f"{folder}/.uv/builder.py"
        with open(sys.argv[0], encoding="utf-8") as own:
            _write_atomically(builder, own.read())
        settings = _SETTINGS.format(
            python=quote(sys.executable),
            tools=f"{TOOLS_VARIABLE}={quote(os.environ[TOOLS_VARIABLE])}",
            arguments=join([builder, "", "", "", "", "", UV_SETTINGS]),
        )
    draft = f"{folder}/.uv/{os.urandom(4).hex()}"
    os.symlink(os.path.abspath(uv), draft)
    os.replace(draft, f"{folder}/.uv/uv")
    head = _HEAD.format(folder=quote(folder), built_file=BUILT_FILE, settings=settings)
    _write_atomically(f"{folder}/bin/uvx", uv_script.UVX, 0o755)
    _write_atomically(f"{folder}/bin/uv", head + uv_script.UV, 0o755)


def _write_atomically(path: str, text: str, mode: int = 0o644) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    # Replace the file atomically, because nodes may be using the environment.
    draft = f"{path}.{os.urandom(4).hex()}"
    with open(draft, "wb") as file:
        file.write(os.fsencode(text))
    os.chmod(draft, mode)
    os.replace(draft, path)
