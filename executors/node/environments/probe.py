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

MARK = "installers: "
"""Begins the line with the answer, since a login's scripts may print too."""
CHECK_S = 25


def survey(program: str, state_dir: str, groups: list[dict[str, Any]]) -> None:
    """Print a level, a text and advice for each group.  `program` is a script that runs `check`."""
    base = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    state_dir = os.path.abspath(os.path.expanduser(state_dir or f"{base}/cluster-reconciler"))
    os.environ[TOOLS_VARIABLE] = f"{state_dir}/environments/tools"
    with ThreadPoolExecutor() as threads:
        _answer([*threads.map(partial(_as_node, program), groups)])


def check(needed: str) -> None:
    """Print whether this Python can have the installer `needed`: "pip", "uv" or "micromamba"."""
    _answer(_verdict(needed))


def _answer(value: object) -> None:
    os.write(1, f"\n{MARK}{json.dumps(value)}\n".encode())


def _as_node(program: str, group: dict[str, Any]) -> object:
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
            timeout=CHECK_S,
            check=False,
        )
    except (OSError, ValueError) as error:
        cause = str(error)
    except subprocess.TimeoutExpired:
        cause = f"no answer within {CHECK_S} s"
    else:
        if answer := re.search(rf"(?m)^{MARK}(.*)", done.stdout):
            return json.loads(answer[1])
        cause = done.stderr.strip().rpartition("\n")[2]
    return "warning", f"it cannot be checked: {cause}", "check the group's shell, Python and index"


def _verdict(needed: str) -> tuple[str, str, str]:
    of_host = tools.find_conda() if needed == "micromamba" else tools.find_uv()
    if found := of_host or shutil.which(tools.path_of(needed)):
        return "ok", f"there is {found}", ""
    has_pip = find_spec("pip") or find_spec("ensurepip")
    if not has_pip and not tools.find_uv():
        return "error", tools.LACKS_INSTALLERS.format(sys.executable), tools.GET_AN_INSTALLER
    if needed == "pip":
        return "ok", f"{sys.executable} has pip", ""
    package = "py-rattler" if needed == "micromamba" else needed
    if has_pip and not _is_offered(package):
        cause = f"{needed} is missing, and pip reaches no index that has {package}"
        return "error", cause, f"check pip's index and the network, or install {needed} there"
    return "ok", f"the first node will install {needed} in the state directory", ""


def _is_offered(package: str) -> bool:
    """Return whether pip finds the package.  Asked for an impossible version, it lists the rest."""
    options = "--no-cache-dir", "--retries=0", "--timeout=8", "--ignore-installed"
    with TemporaryDirectory() as draft:
        env = tools.variables_for_pip(Path(draft))
        pip = tools.python_with_pip(Path(draft), env), "-m", "pip", *tools.INSTALL
        words = *pip, *options, "--target", draft, f"{package}<0"
        done = subprocess.run(words, env=env, capture_output=True, check=False)
    return b"from versions: none" not in done.stderr
