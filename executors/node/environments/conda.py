"""Builds a conda environment with the host's micromamba, mamba or conda, or our micromamba."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster_reconciler.executors.node.environments import tools
from cluster_reconciler.executors.node.environments.advice import NOT_REACHED
from cluster_reconciler.executors.node.environments.choice import pip_variables_from_uv
from cluster_reconciler.executors.node.environments.installer import (
    log_line,
    read_current_folder,
    run_installer,
)
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.once import hold_build_lock
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import has_cuda_driver
from cluster_reconciler.executors.node.environments.software import (
    CHANNELS_FILE,
    requested_packages,
)

_SETTINGS = {
    # Answer prompts through variables, because older versions of `conda env create` lack `--yes`.
    "CONDA_ALWAYS_YES": "true",
    "MAMBA_ALWAYS_YES": "true",
    # Turn crash reports off, since CONDA_ALWAYS_YES would also agree to uploading them.
    "CONDA_REPORT_ERRORS": "false",
    "CONDA_NOTIFY_OUTDATED_CONDA": "false",
    # Turn CI mode off.  In that mode, Anaconda's plug-in would proceed without the user's consent
    # to its terms of service.
    "CI": "false",
    "PYTHONNOUSERSITE": "1",  # A package in ~/.local must not count as installed.
    "PIP_REQUIRE_VIRTUALENV": "0",
}
_ERROR = r"error |critical |\w*(Error|Exception|NotFound|NotAllowed|Denied|Invalid\w+)\b"
"""Matches the first line of an error of mamba or conda."""
_UNSOLVED = r"Could not solve|Packages?NotFound|Unsatisfiable"
_LAUNCHER = """\
#!{shell}
_activate() {{
    for _script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do . "$_script"; done
}}
trap 'echo "the activation script $_script has ended the shell" >&2; exit 1' EXIT
_activate </dev/null >/dev/null
trap - EXIT
exec "$@"
"""
"""Runs a program after the packages' activation scripts.  Their effect cannot be saved at the
build, since it depends on the node's variables.
"""


def build_conda_environment(folder: str, name: str, flags: str) -> set[str]:
    """Build a conda environment in `folder`, from the JSON description in the file `name`.

    Return the names of the packages that the file asks for, such as "conda:numpy".  Raises
    BuildFailed.
    """
    wanted = json.loads(Path(name).read_bytes())
    packages = _packages_for_this_system(wanted["dependencies"])
    names = {f"conda:{_package_name(package)}" for package in packages}
    needs_pip = wanted["pip"] or "pip" in flags
    if needs_pip and "conda:pip" not in names:
        packages = [*packages, "pip"]
    create_conda_environment(folder, wanted["channels"], packages)
    _save_channel_names(folder, wanted["channels"], packages)
    # The pip that runs below needs these settings too.
    os.environ.update(_SETTINGS)
    variables = _save_activation_variables(folder, wanted["variables"])
    launcher = _write_activation_launcher(folder)
    if wanted["pip"]:
        # Activate the environment for pip, since source builds need its compilers and git.
        path = os.pathsep.join([f"{folder}/bin", *os.get_exec_path()])
        os.environ.update({**variables, **os.environ}, CONDA_PREFIX=folder, PATH=path)
        os.environ.update(pip_variables_from_uv(flags))
        pip = f"{folder}/bin/python", "-m", "pip", *tools.INSTALL
        # Pass `--src` to keep the checkouts of `-e git+URL` inside the environment.  Otherwise they
        # would be deleted together with the current folder.
        run_installer(*launcher, *pip, "--src", f"{folder}/src", "-r", wanted["pip"])
        for package in requested_packages(read_current_folder(), wanted["pip"]):
            # Return both the pip name and the conda name of the package, because conda may already
            # have installed it before pip ran.
            names |= {package, f"conda:{package}"}
    return names


def _packages_for_this_system(packages: list[str]) -> list[str]:
    """Resolve entries such as "sel(linux): gcc", which mamba knows and conda does not."""
    own = "osx" if sys.platform == "darwin" else "linux"
    entries = (re.sub(rf"^sel\((unix|{own})\): ", "", package) for package in packages)
    return [entry for entry in entries if not entry.startswith("sel(")]


def _package_name(package: str) -> str:
    """Return the name in a specification such as "conda-forge::numpy>=2"."""
    return re.split(r"[\s=<>!~\[]", package.rpartition("::")[2])[0].lower()


def _arguments_for_create(installer: str, channels: list[str], packages: list[str]) -> list[str]:
    """Return the arguments that make conda or mamba create the environment.  Raises BuildFailed."""
    named = [channel for channel in channels if channel != "nodefaults"]
    excludes_others = 0 < len(named) < len(channels)
    # A channel's token must not go on the command line, where `ps` would show it.
    may_hold_token = re.search(r"[$@?]|/t/", " ".join(channels + packages))
    if os.path.basename(installer) == "conda" and excludes_others and not may_hold_token:
        # Pass the channels on the command line, with `--override-channels`.  If `nodefaults` is in
        # an environment file, conda 26.7 mistakes it for a channel and keeps the host's channels.
        options = (f"--channel={channel}" for channel in named)
        return ["create", "--override-channels", *options, *packages]
    channels = [os.path.expandvars(channel) for channel in channels]
    for channel in channels:
        if unset := re.search(r"\$\{(\w+)\}", channel):
            raise BuildFailed(f"a conda channel needs the variable {unset[1]}; set it in `env`")
    file = Path("conda", "environment.yml").absolute()
    file.parent.mkdir(exist_ok=True)
    content = {"channels": channels, "dependencies": packages}
    file.write_text(json.dumps(content, ensure_ascii=False), "utf-8")
    return ["env", "create", "--file", str(file)]


def create_conda_environment(folder: str, channels: list[str], packages: list[str]) -> None:
    """Create a conda environment with these packages in `folder`.  Raises BuildFailed."""
    installer, env = tools.find_or_install_conda(channels)
    env.update(_SETTINGS)
    if {*channels} <= {"nodefaults"} and _lacks_channels(installer, env):
        channels = ["conda-forge", *channels]
    arguments = _arguments_for_create(installer, channels, packages)
    # Take a lock, because builds that fill conda's cache at the same time corrupt each other.
    turn = str(tools.tools_folder() / "conda")
    try:
        with hold_build_lock(turn, "builds another conda environment"), LATEST.publishing(
            turn, LATEST.mask
        ), _keep_out_of_conda_env_list(folder):
            run_installer(installer, *arguments, "--prefix", folder, error_start=_ERROR, env=env)
    except BuildFailed as error:
        is_open = {"nodefaults", "conda-forge"}.isdisjoint(channels)
        if not (is_open and re.search(_UNSOLVED, str(error)) and _lacks_channels(installer, env)):
            raise BuildFailed(f"{error}{_advice_for_error(str(error), packages)}") from None
        # Add conda-forge only after a failure, since an extra channel could change which packages
        # are chosen.
        log_line(
            "could not resolve the packages from the conda file's channels; retrying with "
            "conda-forge"
        )
        shutil.rmtree(folder, ignore_errors=True)
        create_conda_environment(folder, [*channels, "conda-forge"], packages)
    if not os.path.isdir(f"{folder}/conda-meta"):
        raise BuildFailed(
            f"{installer} finished without creating the conda environment; check the installer's "
            "configuration"
        )


def _lacks_channels(installer: str, env: dict[str, str]) -> bool:
    """Return whether the installer says that no channel is configured."""
    verb = "--show" if os.path.basename(installer) == "conda" else "list"
    words = installer, "config", verb, "--json"
    done = subprocess.run(
        words, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False
    )
    with suppress(ValueError):
        return done.returncode == 0 and not (json.loads(done.stdout) or {}).get("channels")
    return False


@contextmanager
def _keep_out_of_conda_env_list(folder: str) -> Iterator[None]:
    """Keep the environment out of the user's `conda env list`.  Mamba has no setting for that."""
    listing = os.path.expanduser("~/.conda/environments.txt")
    try:
        yield
    finally:
        with suppress(OSError):
            _remove_from_conda_env_list(folder, listing)
            if not os.path.getsize(listing) and not tools.find_conda():
                os.unlink(listing)
                os.rmdir(os.path.dirname(listing))


def _remove_from_conda_env_list(folder: str, listing: str) -> None:
    """Remove the environment `folder` from `listing`, conda's file of known environments."""
    own = {os.fsencode(folder), os.fsencode(os.path.realpath(folder))}
    with open(listing, "r+b") as file:
        # Continue without the lock if the file system does not support locking.
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX)
        others = [line for line in file if line.rstrip() not in own]
        file.seek(0)
        file.writelines(others)
        file.truncate()


def _advice_for_error(error: str, packages: list[str]) -> str:
    """Return the advice to add to an installer's error, if there is any."""
    if "Terms of Service" in error:
        return "; accept them on the machine, or use the channels conda-forge and nodefaults"
    if re.search(_UNSOLVED, error):
        if any(re.fullmatch(r"[^=<>]+=[^=<>]+=\w+", package) for package in packages):
            return "; if the file is from another system, use `conda env export --from-history`"
    elif NOT_REACHED in error and "SLURM_JOB_ID" in os.environ and has_cuda_driver():
        return ", and env.CONDA_OVERRIDE_CUDA to the CUDA version of the compute nodes"
    return ""


def _save_channel_names(folder: str, channels: list[str], packages: list[str]) -> None:
    """Save the names of the conda channels, for the report of installed software.  Skip URLs."""
    given = {*channels, *(package.rpartition("::")[0] for package in packages)}
    names = (name for name in given if re.fullmatch(r"[\w.-]+(/label/[\w.-]+)?", name))
    Path(folder, CHANNELS_FILE).write_text("\n".join(sorted(names)), "utf-8")


def _save_activation_variables(folder: str, of_the_file: dict[str, str]) -> dict[str, str]:
    """Save the variables that conda sets when it activates the environment, and return them.

    They come from the installed packages and from the environment file (`of_the_file`).
    """
    variables = {}
    for file in sorted(Path(folder).glob("etc/conda/env_vars.d/*.json")):
        variables.update({name: str(text) for name, text in json.loads(file.read_bytes()).items()})
    variables.update(of_the_file)
    Path(folder, "conda-meta/state").write_text(json.dumps({"env_vars": variables}))
    return variables


def _write_activation_launcher(folder: str) -> list[str]:
    """Write a script that runs a program after conda's activation scripts, if there are any.
    Return the command prefix that uses the script.
    """
    if not any(Path(folder).glob("etc/conda/activate.d/*.sh")):
        return []
    shell = shutil.which("bash", path=os.defpath) or "/bin/sh"  # Many scripts assume Bash.
    launcher = Path(folder, "run-activated")
    launcher.write_text(_LAUNCHER.format(shell=shell))
    launcher.chmod(0o755)
    return [str(launcher)]
