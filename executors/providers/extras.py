"""Says how to install a library that only some providers need."""

import shlex
import shutil
import sys
from importlib.util import find_spec

from cluster_reconciler.executors.provider import ProviderError

_PACKAGES = {"ssh": "asyncssh", "docker": "docker", "vast": "httpx", "ec2": "boto3"}


def require(extra: str, package: str = "") -> str:
    """Check that the library for an optional feature (a pip extra) is installed, and return the
    library's name.

    The library is not imported.  For the extra "ssh", the `ssh` program is enough.  Raises
    ProviderError with installation instructions.
    """
    if extra == "ssh" and shutil.which("ssh"):  # The library only stands in for the program.
        return "ssh"
    package = package or _PACKAGES[extra]
    spec = find_spec(package)
    # A folder named `docker` in the user's project is found too, but has no origin.
    if spec is None or spec.origin is None:
        cause = f"{package} is not installed (the extra [{extra}])"
        advice = f"run: {install_command(package)}"
        if extra == "ssh":
            cause = "`ssh` is not installed"
            advice = f"install OpenSSH's client, or {advice}"
        raise ProviderError(f"{cause}; {advice}")
    return package


def install_command(package: str) -> str:
    """Return the command that installs a package into this program's Python environment."""
    python = shlex.quote(sys.executable)
    if find_spec("pip") is None:  # As in the environments that uv makes.
        return f"uv pip install --python {python} {package}"
    return f"{python} -m pip install {package}"
