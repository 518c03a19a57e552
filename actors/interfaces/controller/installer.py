"""Installs a release on the controller.  This script is sent there on standard input, together with
the modules that it needs.

The release becomes a virtual environment, made without `venv` or pip.  `bin/ready` is made last.
"""

import json
import os
import select
import shutil
import subprocess
import sys
import sysconfig
import time
from contextlib import suppress
from functools import partial

from cluster_reconciler.actors.interfaces.controller.trees import receive_tree
from cluster_reconciler.executors.node.trees.listing import Tree
from cluster_reconciler.executors.node.trees.stream import SectionReader
from cluster_reconciler.executors.support.synced import sync_files

UNUSED_S, SILENCE_S = 7 * 24 * 3600, 60.0


def platform_facts() -> dict[str, str]:
    """Return the platform details that decide which compiled libraries this Python can load."""
    libc = ""
    with suppress(ValueError, OSError):
        _, libc = (os.confstr("CS_GNU_LIBC_VERSION") or "").split()
    return {
        "python": "{}.{}".format(*sys.version_info),
        "abi": sysconfig.get_config_var("EXT_SUFFIX"),
        "system": sys.platform,
        "machine": os.uname().machine,
        "glibc": libc,
    }


def main() -> None:
    """Receive this program's files on standard input, and install them in the folder named by the
    last command-line argument.
    """
    folder = sys.argv[-1]
    threads = "t" * bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
    site = f"{folder}/lib/python{platform_facts()['python']}{threads}/site-packages"

    def write(data: bytes) -> None:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    def read() -> bytes:
        """Read a chunk of standard input, or return no bytes after a timeout.

        The timeout keeps the installer from holding its lock forever if the sender disappears.
        """
        return os.read(0, 2**18) if select.select([0], [], [], SILENCE_S)[0] else b""

    os.umask(0o077)
    _remove_old_releases(folder)
    write(json.dumps(platform_facts()).encode() + b"\n")
    # Wait for the upload without a timeout, because the user's machine may first have to download
    # libraries.
    select.select([0], [], [])
    reader = SectionReader(iter(read, b""))
    receive_tree(folder, site, reader, write, after=partial(_finish_install, folder, site))


def _finish_install(folder: str, site: str, tree: Tree) -> None:
    """Turn the uploaded files in `folder` into a virtual environment, and mark it as ready.

    Raises OSError if this program cannot be imported in that environment.
    """
    # Do nothing if a concurrent command has already completed this installation.
    if os.path.exists(f"{folder}/bin/ready"):
        return
    python = os.path.realpath(sys.executable)
    shutil.rmtree(f"{folder}/bin", ignore_errors=True)
    os.mkdir(f"{folder}/bin")
    os.symlink(python, f"{folder}/bin/python")
    with open(f"{folder}/pyvenv.cfg", "w") as file:
        file.write(f"home = {os.path.dirname(python)}\ninclude-system-site-packages = false\n")
    trial = [f"{folder}/bin/python", "-I", "-c", "import cluster_reconciler, msgspec, yaml"]
    done = subprocess.run(trial, input=b"", capture_output=True, check=False)
    if done.returncode:
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise OSError(f"{python} cannot run the uploaded cluster-reconciler: {last_line}")
    sync_files([file.name, *(f"{site}/{entry.path}" for entry in tree.entries if entry.size)])
    os.symlink("python", f"{folder}/bin/ready")


def _remove_old_releases(folder: str) -> None:
    """Delete the installed versions of this program that are over a week old.

    Nothing is deleted while this host has any run, because its reconciler may still import modules
    from an old version.
    """
    releases = os.path.dirname(folder)
    with suppress(OSError):
        if not os.listdir(f"{releases}/../../runs"):
            for other in os.scandir(releases):
                if other.stat().st_mtime < time.time() - UNUSED_S:
                    shutil.rmtree(other.path, ignore_errors=True)
