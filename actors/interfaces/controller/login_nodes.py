"""Reaches the right machine when one name leads to several login nodes with a shared home.

A reconciler answers only on its own node.  The node that takes the login names that node in its
greeting (see `host._login_node_of_run`), and the laptop then logs in once more, through the
controller.
"""

import re
import shlex

from cluster_reconciler.actors.interfaces.controller.login import COMMAND


def is_safe_host_and_port(node: str) -> bool:
    """Return whether `node` is a plain HOST:PORT, which is safe in the arguments of `ssh`."""
    return bool(re.fullmatch(r"\w[\w.-]*:\d+", node, re.ASCII))


def tunnel_command(login: list[str], node: str) -> list[str]:
    """Return an `ssh` command that reaches the login node `node` through the controller.

    `login` is the command that logs in to the controller.  The tunnel lets the user's own key
    authenticate.  The host name stays the controller's, so `node` needs a host key for that name.
    """
    program, *options = login
    tunnel = shlex.join([program, "-W", node, *options]).replace("%", "%%")
    first = f"ProxyCommand={tunnel}", "ProxyUseFdpass=no", "ControlPath=none"
    return [program, *(f"-o{option}" for option in first), *options]


def ssh_hop_script(node: str) -> bytes:
    """Return a shell script that hops from one login node to the login node `node` with `ssh`.

    Whatever follows this script on stdin is passed on to `node`.

    This suits sites that forbid tunnels or ask for a second factor, but trust their own hosts.
    """
    host, _, port = node.partition(":")
    words = ["ssh", "-Tax", "-oBatchMode=yes", "-oConnectTimeout=10", "-p", port, host, COMMAND]
    return f"exec {shlex.join(words)}\n".encode()
