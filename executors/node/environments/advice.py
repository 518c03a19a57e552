"""Finds the cause of a failed build in the installer's output, where its error does not say it."""

from __future__ import annotations

import os
import re
import sys

OTHER_PYTHON = "; name a fitting Python of the host in env.CLUSTER_RECONCILER_PYTHON"
NOT_REACHED = "; the package index was not reached"
_NO_CONNECTION = (
    # Without a network, pip's final error only says that no package was found.  So match the
    # warning of pip's last retry (`total=0`).  Earlier retries prove nothing, because pip can still
    # recover.
    r"(?im)Retry\(total=0,.*connection broken by '(?!SSLError)|^(?!.*SSL).*retrying 1 last time"
    r"|tcp connect error|dns error|operation timed out|tunnel error|could(n't| not) resolve host"
    r"|HTTP 000 CONNECTION FAILED|^critical libmamba .*\s*Download error \((5|6|7|28|56)\)"
)
_LACKS_A_PYTHON = r"requires-python|No interpreter found|python-build-standalone"
"""What uv's errors say if a project's Python does not fit, is not found or cannot be downloaded."""
_UNFIT_PYTHON = r"requires a different Python|does not satisfy Python|matching Python \w+ tag"


def network_advice(output: str) -> str:
    """Return advice if an installer's output shows an unreachable package index, or else ""."""
    if not re.search(_NO_CONNECTION, output):
        return ""
    if "SLURM_JOB_ID" in os.environ:
        remedy = "if the login node reaches it, set build_on_login = true in the provider's table"
    else:
        remedy = "check its address and the host's network"
    return f"{NOT_REACHED}; {remedy}"


def python_or_network_advice(output: str) -> str:
    """Return advice to append if pip or uv failed over the Python version or the network, or ""."""
    text = " ".join(output.split())  # uv wraps its lines.
    error = re.split(r"(?i)\berror:|\u00d7", text, maxsplit=1)[-1]
    if re.search(_LACKS_A_PYTHON, error):
        return OTHER_PYTHON
    if re.search(_UNFIT_PYTHON, error) or _may_need_other_python(output):
        return f"; some versions need another Python than {sys.version.split()[0]}{OTHER_PYTHON}"
    return network_advice(output)


def _may_need_other_python(output: str) -> bool:
    """Return whether pip may have failed because a package requires another version of Python.

    This is a guess, since pip lists the versions that it skipped without naming their packages.
    """
    skipped = re.findall(r"(\S+) Requires-Python", output)
    if pin := re.search(r"No matching distribution found for [^\s;]+==([\w.]*\w)", output):
        return any(f"{version}.".startswith(f"{pin[1]}.") for version in skipped)
    return bool(skipped)
