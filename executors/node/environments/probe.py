"""Finds out for `doctor` whether a node would get its installer.  It leaves nothing on the host.

`survey` runs in the provider's Python.  It starts `check` as a keeper starts a build, with the
group's shell, variables and Python.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from cluster_reconciler.executors.node.environments import tools
from cluster_reconciler.executors.node.environments.sites import TOOLS_VARIABLE

ANSWER_PREFIX = "installers: "
"""Begins the line with the answer, since a login's scripts may print too."""
CHECK_TIMEOUT_S = 25


def survey(program: str, state_dir: str, groups: list[dict[str, Any]]) -> None:
    """Check for each group whether pip, uv or micromamba is available to its nodes, and print the
    findings for `doctor`.  `program` is a script that runs `check`.
    """
    base = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    state_dir = os.path.abspath(os.path.expanduser(state_dir or f"{base}/cluster-reconciler"))
    os.environ[TOOLS_VARIABLE] = f"{state_dir}/environments/tools"
    with ThreadPoolExecutor() as threads:
        _print_result_as_json([*threads.map(partial(_run_check_in_group_shell, program), groups)])


def check(needed: str) -> None:
    """Print whether the installer `needed` ("pip", "uv" or "micromamba") is present on this host,
    or could be installed.
    """
    _print_result_as_json(_check_installer_availability(needed))


def _print_result_as_json(value: object) -> None:
    os.write(1, f"\n{ANSWER_PREFIX}{json.dumps(value)}\n".encode())


def _run_check_in_group_shell(program: str, group: dict[str, Any]) -> object:
    """Run the script `program`, which looks for a package installer, with the group's shell,
    variables and Python.  Return its status, explanation and advice.
    """
    default = "python3" if shutil.which("python3") == sys.executable else sys.executable
    python = os.path.expanduser(group["python"] or default)
    shell, *options = group["shell"]
    line = shlex.join([python, "-", group["needed"]])
    try:
        done = subprocess.run(
            [os.path.expanduser(shell), *options, "-c", line],
            input=program,
            cwd="/",
            env={**os.environ, **group["env"]},
            capture_output=True,
            errors="replace",
            timeout=CHECK_TIMEOUT_S,
            check=False,
        )
    except (OSError, ValueError) as error:
        cause = str(error)
    except subprocess.TimeoutExpired:
        cause = f"no answer within {CHECK_TIMEOUT_S} s"
    else:
        if answer := re.search(rf"(?m)^{ANSWER_PREFIX}(.*)", done.stdout):
            return json.loads(answer[1])
        cause = done.stderr.strip().rpartition("\n")[2]
    return "warning", f"it cannot be checked: {cause}", "check the group's shell, Python and index"


def _check_installer_availability(needed: str) -> tuple[str, str, str]:
    """Check whether this host has, or can download, the installer `needed` (pip, uv or micromamba).
    Return "ok" or "error", an explanation, and advice for the user.
    """
    of_host = tools.find_conda() if needed == "micromamba" else tools.find_uv()
    if found := of_host or shutil.which(tools.tool_install_path(needed)):
        return "ok", f"there is {found}", ""
    has_pip = find_spec("pip") or find_spec("ensurepip")
    if not has_pip and not tools.find_uv():
        return "error", tools.LACKS_INSTALLERS.format(sys.executable), tools.GET_AN_INSTALLER
    if needed == "pip":
        return "ok", f"{sys.executable} has pip", ""
    package = "py-rattler" if needed == "micromamba" else needed
    if has_pip and not _is_in_index(package):
        cause = f"{needed} is missing, and pip reaches no index that has {package}"
        return "error", cause, f"check pip's index and the network, or install {needed} there"
    return "ok", f"the first node will install {needed} in the state directory", ""


def _is_in_index(package: str) -> bool:
    """Return whether pip's package index has the package.

    This requests an impossible version, so that pip lists the available ones and installs nothing.
    """
    options = "--no-cache-dir", "--retries=0", "--timeout=8", "--ignore-installed"
    with TemporaryDirectory() as draft:
        env = tools.variables_for_pip(Path(draft))
        pip = tools.python_with_pip(Path(draft), env), "-m", "pip", *tools.INSTALL
        words = *pip, *options, "--target", draft, f"{package}<0"
        done = subprocess.run(words, env=env, capture_output=True, check=False)
    return b"from versions: none" not in done.stderr
