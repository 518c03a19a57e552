"""Says how to install a library that is missing."""

import shlex
import shutil
import sys
from importlib.util import find_spec

from cluster_reconciler.executors.provider import ProviderError

_PACKAGES = {"ssh": "asyncssh", "docker": "docker", "vast": "httpx", "ec2": "boto3"}
_DEPENDENCIES = {"pykka", "msgspec", "loguru", "rich", "yaml", "packaging"}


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


def missing_dependency(error: Exception) -> str:
    """Say which library of every install is missing, or return "" if `error` has another cause.

    After `git pull`, an editable install has the new code but not its new dependencies.
    """
    if isinstance(error, ModuleNotFoundError):
        module = (error.name or "").partition(".")[0]
        if module in _DEPENDENCIES:
            return f"this install of cluster-reconciler lacks the module {module}"
    return ""


def reinstall_advice() -> str:
    """Return the remedy for a `missing_dependency`."""
    return f"install it again, as with `{install_command('-e .')}` in its clone"


def install_command(package: str) -> str:
    """Return the command that installs a package into this program's Python environment."""
    python = shlex.quote(sys.executable)
    if find_spec("pip") is None:  # As in the environments that uv makes.
        return f"uv pip install --python {python} {package}"
    return f"{python} -m pip install {package}"
