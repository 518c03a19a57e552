"""Reaches the right machine when one name leads to several login nodes with a shared home.

A reconciler answers only on its own node.  The node that takes the login names that node in its
greeting (see `host._node_of`), and the laptop then logs in once more, through the controller.
"""

import re
import shlex

from cluster_reconciler.actors.ssh_controller.login import COMMAND


def is_address(node: str) -> bool:
    """Return whether `node` is a plain HOST:PORT, which is safe in the arguments of `ssh`."""
    return bool(re.fullmatch(r"\w[\w.-]*:\d+", node, re.ASCII))


def through_tunnel(login: list[str], node: str) -> list[str]:
    """Change the `ssh` command `login` so that it arrives at `node`, with the laptop's own key.

    The destination keeps the controller's name, so the node must have a host key of that name.
    """
    program, *options = login
    tunnel = shlex.join([program, "-W", node, *options]).replace("%", "%%")
    first = f"ProxyCommand={tunnel}", "ProxyUseFdpass=no", "ControlPath=none"
    return [program, *(f"-o{option}" for option in first), *options]


def onward_script(node: str) -> bytes:
    """Return a script with which one login node logs in to `node`, which reads the next script.

    This suits sites that forbid tunnels or ask for a second factor, but trust their own hosts.
    """
    host, _, port = node.partition(":")
    words = ["ssh", "-Tax", "-oBatchMode=yes", "-oConnectTimeout=10", "-p", port, host, COMMAND]
    return f"exec {shlex.join(words)}\n".encode()
