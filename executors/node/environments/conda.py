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
from cluster_reconciler.executors.node.environments.choice import settings_for_pip
from cluster_reconciler.executors.node.environments.installer import files_here, run, say
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.once import in_turn
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import has_cuda_driver
from cluster_reconciler.executors.node.environments.software import CHANNELS_FILE, requested_by

_SETTINGS = {
    "CONDA_ALWAYS_YES": "true",  # The `env create` of older releases has no `--yes`.
    "MAMBA_ALWAYS_YES": "true",
    "CONDA_REPORT_ERRORS": "false",  # "Always yes" would also upload the report of a crash.
    "CONDA_NOTIFY_OUTDATED_CONDA": "false",
    "CI": "false",  # In CI, Anaconda's plug-in goes on without the user's consent to its terms.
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


def build(folder: str, name: str, flags: str) -> set[str]:
    """Build the environment of the file `name`, which is in the current folder, as JSON.

    Return the names that its own packages have in the report.  Raises BuildFailed.
    """
    wanted = json.loads(Path(name).read_bytes())
    packages = _for_this_system(wanted["dependencies"])
    names = {f"conda:{_name_of(package)}" for package in packages}
    needs_pip = wanted["pip"] or "pip" in flags
    if needs_pip and "conda:pip" not in names:
        packages = [*packages, "pip"]
    create(folder, wanted["channels"], packages)
    _save_channel_names(folder, wanted["channels"], packages)
    os.environ.update(_SETTINGS)  # For pip.
    variables = _save_variables(folder, wanted["variables"])
    launcher = _write_launcher(folder)
    if wanted["pip"]:
        # A package that is built from source needs the environment's compilers and git.
        path = os.pathsep.join([f"{folder}/bin", *os.get_exec_path()])
        os.environ.update({**variables, **os.environ}, CONDA_PREFIX=folder, PATH=path)
        os.environ.update(settings_for_pip(flags))
        pip = f"{folder}/bin/python", "-m", "pip", *tools.INSTALL
        # Without `--src`, the checkout of `-e git+URL` would be removed with the current folder.
        run(*launcher, *pip, "--src", f"{folder}/src", "-r", wanted["pip"])
        for package in requested_by(files_here(), wanted["pip"]):
            names |= {package, f"conda:{package}"}  # Conda may have installed it already.
    return names


def _for_this_system(packages: list[str]) -> list[str]:
    """Resolve entries such as "sel(linux): gcc", which mamba knows and conda does not."""
    own = "osx" if sys.platform == "darwin" else "linux"
    entries = (re.sub(rf"^sel\((unix|{own})\): ", "", package) for package in packages)
    return [entry for entry in entries if not entry.startswith("sel(")]


def _name_of(package: str) -> str:
    """Return the name in a specification such as "conda-forge::numpy>=2"."""
    return re.split(r"[\s=<>!~\[]", package.rpartition("::")[2])[0].lower()


def _arguments(installer: str, channels: list[str], packages: list[str]) -> list[str]:
    """Return the arguments with which the installer makes the environment.  Raises BuildFailed."""
    named = [channel for channel in channels if channel != "nodefaults"]
    excludes_others = 0 < len(named) < len(channels)
    may_hold_token = re.search(r"[$@?]|/t/", " ".join(channels + packages))  # `ps` would show it.
    if os.path.basename(installer) == "conda" and excludes_others and not may_hold_token:
        # In a file, conda 26.7 takes `nodefaults` for a channel, and also uses those of the host.
        options = (f"--channel={channel}" for channel in named)
        return ["create", "--override-channels", *options, *packages]
    channels = [os.path.expandvars(channel) for channel in channels]
    for channel in channels:
        if unset := re.search(r"\$\{(\w+)\}", channel):
            raise BuildFailed(f"a channel needs the variable {unset[1]}; set it in `env`")
    file = Path("conda", "environment.yml").absolute()
    file.parent.mkdir(exist_ok=True)
    content = {"channels": channels, "dependencies": packages}
    file.write_text(json.dumps(content, ensure_ascii=False), "utf-8")
    return ["env", "create", "--file", str(file)]


def create(folder: str, channels: list[str], packages: list[str]) -> None:
    """Install conda's packages.  Raises BuildFailed."""
    installer, env = tools.provide_conda(channels)
    env.update(_SETTINGS)
    if {*channels} <= {"nodefaults"} and _lacks_channels(installer, env):
        channels = ["conda-forge", *channels]
    arguments = _arguments(installer, channels, packages)
    turn = str(tools.home() / "conda")  # Builds that fill conda's cache at once spoil each other.
    try:
        with in_turn(turn, "builds another conda environment"), LATEST.shared(
            turn, LATEST.mask
        ), _unlisted(folder):
            run(installer, *arguments, "--prefix", folder, error_start=_ERROR, env=env)
    except BuildFailed as error:
        is_open = {"nodefaults", "conda-forge"}.isdisjoint(channels)
        if not (is_open and re.search(_UNSOLVED, str(error)) and _lacks_channels(installer, env)):
            raise BuildFailed(f"{error}{_remedy(str(error), packages)}") from None
        # Only now, since another channel could change what the file's own resolve to.
        say("the file's channels are not enough and the host names none, so conda-forge is added")
        shutil.rmtree(folder, ignore_errors=True)
        create(folder, [*channels, "conda-forge"], packages)
    if not os.path.isdir(f"{folder}/conda-meta"):
        raise BuildFailed(f"{installer} has made no environment; check its configuration")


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
def _unlisted(folder: str) -> Iterator[None]:
    """Keep the environment out of the user's `conda env list`.  Mamba has no setting for that."""
    listing = os.path.expanduser("~/.conda/environments.txt")
    try:
        yield
    finally:
        with suppress(OSError):
            _unregister(folder, listing)
            if not os.path.getsize(listing) and not tools.find_conda():
                os.unlink(listing)
                os.rmdir(os.path.dirname(listing))


def _unregister(folder: str, listing: str) -> None:
    own = {os.fsencode(folder), os.fsencode(os.path.realpath(folder))}
    with open(listing, "r+b") as file:
        with suppress(OSError):  # The disk may have no locks.
            fcntl.flock(file, fcntl.LOCK_EX)
        others = [line for line in file if line.rstrip() not in own]
        file.seek(0)
        file.writelines(others)
        file.truncate()


def _remedy(error: str, packages: list[str]) -> str:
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
    """Save the channels that the file gives by name, for the report."""
    given = {*channels, *(package.rpartition("::")[0] for package in packages)}
    names = (name for name in given if re.fullmatch(r"[\w.-]+(/label/[\w.-]+)?", name))
    Path(folder, CHANNELS_FILE).write_text("\n".join(sorted(names)), "utf-8")


def _save_variables(folder: str, of_the_file: dict[str, str]) -> dict[str, str]:
    """Save the variables of the packages and of the file where conda does, and return them."""
    variables = {}
    for file in sorted(Path(folder).glob("etc/conda/env_vars.d/*.json")):
        variables.update({name: str(text) for name, text in json.loads(file.read_bytes()).items()})
    variables.update(of_the_file)
    Path(folder, "conda-meta/state").write_text(json.dumps({"env_vars": variables}))
    return variables


def _write_launcher(folder: str) -> list[str]:
    """Write the program that `machine.launcher_of` finds, if needed, and return its words."""
    if not any(Path(folder).glob("etc/conda/activate.d/*.sh")):
        return []
    shell = shutil.which("bash", path=os.defpath) or "/bin/sh"  # Many scripts assume Bash.
    launcher = Path(folder, "run-activated")
    launcher.write_text(_LAUNCHER.format(shell=shell))
    launcher.chmod(0o755)
    return [str(launcher)]
