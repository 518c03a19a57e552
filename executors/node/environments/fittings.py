"""Adds the files that activation counts on to an environment, also to one of an earlier release.

    site-packages/~with-the-login.pth   moves the login's PYTHONPATH behind the packages
    bin/uv                              finds uv, and keeps it from syncing the environment
    .uv/builder.py                      this script, with which `bin/uv` brings a missing uv

uv is brought at its first call, so a job that never calls it needs no index.  It gets pip's
settings at each call and through a pipe, since they may hold a password.
"""

from __future__ import annotations

import os
import sys

from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, BuildFailed, sites_of
from cluster_reconciler.executors.node.environments.sites import TOOLS_VARIABLE

# ruff: noqa: PLC0415  # Finding a finished environment must be quick.

ONLY_UV = "only-uv"
"""The flags with which the builder only calls `offer_uv`."""
_ORDER_FILE = "~with-the-login.pth"
"""Python reads such files in the order of their names, and this one must be the last."""
# PYTHONPATH itself stays, since the host's other Pythons need it.  A relative entry names the
# node's own code, and one inside the environment is from conda's activation scripts.
_ORDER = """\
import os, sys
def folders(variable):
    entries = os.environ.get(variable, "").split(":")
    return {os.path.abspath(entry) for entry in entries if os.path.isabs(entry)}
last = folders("_RECONCILER_HOST_PYTHONPATH") - folders("_RECONCILER_OWN_PYTHONPATH")
sys.path.sort(key=lambda entry: entry in last and not entry.startswith(sys.prefix + "/"))
"""
_UV = """\
#!/bin/sh
find_uv() (
    IFS=:
    set -f
    others=
    for folder in $PATH ~/.local/bin ~/.cargo/bin; do
        [ -e "$folder/../{built_file}" ] && continue
        [ -f "$folder/uv" ] && [ -x "$folder/uv" ] && printf %s "$folder/uv" && return
        others=$others:$folder
    done
    python=$(command -v {python} || command -v python3)
    unset PYTHONNOUSERSITE VIRTUAL_ENV
    PATH=${{others#:}} {bring} "$@" </dev/null 3>&1 >&2
)
_uv=$(find_uv "$@") || exit 127
case $_uv in _uv=*) eval "$_uv" ;; esac
for _word; do
    case $_word in
    run | pip) break ;;
    sync | add | remove | version | lock | export | tree | venv | build | tool)
        case $UV_PYTHON in any | python) unset UV_PYTHON ;; esac
        if {is_shared}; then
            [ "$VIRTUAL_ENV" -ef {folder} ] && unset VIRTUAL_ENV
            [ "$UV_PROJECT_ENVIRONMENT" -ef {folder} ] && unset UV_PROJECT_ENVIRONMENT
        fi
        break ;;
    esac
done
# uv before 0.11.8 does not know this variable.
case "$UV_NO_PROJECT $* " in
*" --no-project "*) ;;
"1 run "*) shift; set -- run --no-project "$@" ;;
esac
exec "$_uv" "$@"
"""


def fit(folder: str, *, is_shared: bool) -> None:
    """Write those of the files that the environment in `folder` lacks."""
    try:
        for site in sites_of(folder):
            if not os.path.exists(f"{site}/{_ORDER_FILE}"):
                _write(f"{site}/{_ORDER_FILE}", f"import sys; exec({_ORDER!r}, {{}})\n")
        if _lacks_uv(folder):
            _write_uv(folder, is_shared=is_shared)
    except OSError as error:  # It is still of use on a disk that is full.
        effect = "uv may be missing, and the login's PYTHONPATH may hide the environment's packages"
        sys.stderr.write(f"{effect}: {error}\n")


def offer_uv(arguments: tuple[str, ...]) -> None:
    """Bring uv, and tell `bin/uv` its path and variables, or else exit with the reason."""
    from shlex import quote

    from cluster_reconciler.executors.node.environments import installer, mirrors, tools

    options = " ".join(arguments)
    for path in filter(os.path.isfile, (word.rpartition("=")[2] for word in arguments)):
        if "pip" in arguments and path.endswith((".txt", ".in")):  # Other verbs ignore its index.
            options += f"\n{installer.text_of(path)}"
        elif path.endswith(".py") and "tool.uv.index" in installer.text_of(path):
            options += " --index "
    try:
        uv = tools.provide_uv()
        env = mirrors.for_uv(uv, tools.home(), "", options)
    except (BuildFailed, OSError) as error:
        sys.exit(f"{error}\nuv could not be installed; install it there, or call `python` directly")
    exports = (f"export {name}={quote(text)}" for name, text in env.items() - os.environ.items())
    os.write(3, os.fsencode("\n".join([f"_uv={quote(uv)}", *exports])))


def _lacks_uv(folder: str) -> bool:
    if not os.path.exists(f"{folder}/bin/uv"):
        return True
    if os.path.exists(f"{folder}/.uv/builder.py"):
        return False
    with open(f"{folder}/bin/uv", "rb") as program:
        return program.read(2) == b"#!"  # Otherwise uv is one of the environment's packages.


def _write_uv(folder: str, *, is_shared: bool) -> None:
    from shlex import join, quote

    builder = f"{folder}/.uv/builder.py"
    arguments = join([builder, "", "", "", "", "", ONLY_UV])
    script = _UV.format(
        folder=quote(folder),
        built_file=BUILT_FILE,
        python=quote(sys.executable),
        bring=f'{TOOLS_VARIABLE}={quote(os.environ[TOOLS_VARIABLE])} "$python" -E {arguments}',
        is_shared="true" if is_shared else "false",
    )
    _write(f"{folder}/bin/uv", script, 0o755)
    with open(sys.argv[0], encoding="utf-8") as own:
        _write(builder, own.read())


def _write(path: str, text: str, mode: int = 0o644) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    draft = f"{path}.{os.urandom(4).hex()}"  # Nodes may be using the environment.
    with open(draft, "wb") as file:
        file.write(os.fsencode(text))
    os.chmod(draft, mode)
    os.replace(draft, path)
