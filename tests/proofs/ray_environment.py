"""The virtual environment in which the proofs run Ray, which has no build for our Python."""

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

RAY = "ray==2.61.0"
PYTHON = "python3.14"
WITHOUT_NETWORK = ["unshare", "--net", *["--map-root-user"] * (os.getuid() != 0)]
"""Ray probes outside addresses, so it runs in a network namespace without a route out."""


def add_option(parser):
    about = f"a virtual environment with Ray; default: install Ray with the {PYTHON} on the PATH"
    parser.add_argument("--venv", type=Path, metavar="FOLDER", help=about)


@contextmanager
def existing_or_temporary(venv):
    """Yield the folder that `--venv` names, or else a new environment with Ray."""
    if venv is not None:
        if not (venv / "bin" / "ray").exists():
            sys.exit(f"{venv} is not a virtual environment with Ray; install {RAY} into it")
        yield venv.resolve()
        return
    if not shutil.which(PYTHON):
        sys.exit(f"Ray needs {PYTHON}; put it on the PATH, or name an environment with --venv")
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([PYTHON, "-m", "venv", folder], check=True)
        pip = Path(folder, "bin", "pip")
        subprocess.run([pip, "install", "--quiet", "--no-compile", RAY], check=True)
        yield Path(folder)
