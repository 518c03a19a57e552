"""The start of a second run on an SSH host, with `requirements` and without the key, in turns.

The time is from `up` to the job's first line.  The first run has built the environment.
Conda's has an activation script and no Python, so all jobs run the same interpreter.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.kits.conda_channel import micromamba, write_environment
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.wheels import write_requirements
from tests.proofs.command_line import parser_of

AIMS = {"pip": 1.2, "conda": 1.3}
PROGRAM = Path(sys.executable).with_name("cluster-reconciler")
KEYS = {
    "pip": 'requirements = "requirements.txt"',
    "conda": 'requirements = "environment.yml"',
    "without": "",
}
FILE = """
name = "{name}"

[providers.lab]
kind = "ssh"
hosts = ["h0"]
ssh_config = "lab/config"
state_dir = "{folder}/far"
env = {{ PATH = "/usr/bin:/bin", HOME = "{folder}" }}
{key}

[groups.job]
provider = "lab"
command = "python3 -c 'print(6 * 7)'"
restart = "never"
"""


def seconds_to_first_line(folder, name):
    env = {**os.environ, "XDG_STATE_HOME": f"{folder}/state", "SSH_AUTH_SOCK": ""}
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    words = [PROGRAM, "up", f"{name}.toml", "--logs"]
    began = time.monotonic()
    with subprocess.Popen(words, cwd=folder, env=env, text=True, **pipes) as up:
        assert any(said.endswith("| 42\n") for said in up.stdout)
        seconds = time.monotonic() - began
        up.communicate()
    assert up.returncode == 0
    return seconds


def main():
    parser = parser_of(".requirements_start", __doc__)
    parser.add_argument("--turns", type=int, default=15)
    turns = parser.parse_args().turns
    with tempfile.TemporaryDirectory() as temporary, Lab(Path(temporary, "lab"), QUICK) as lab:
        folder = Path(temporary)
        lab.host()
        write_requirements(folder)
        write_environment(folder)
        (folder / ".local/bin").mkdir(parents=True)
        (folder / ".local/bin/micromamba").symlink_to(micromamba())
        for name, key in KEYS.items():
            (folder / f"{name}.toml").write_text(FILE.format(name=name, folder=folder, key=key))
        rounds = [[seconds_to_first_line(folder, name) for name in KEYS] for _ in range(turns + 1)]
    medians = {}
    for name, (first, *times) in zip(KEYS, zip(*rounds, strict=True), strict=True):
        medians[name] = statistics.median(times)
        spread = f"{min(times):.2f} to {max(times):.2f} s; first run {first:.2f} s"
        print(f"{name + ':':<8} median {medians[name]:.2f} s ({spread})")
    for name, aim in AIMS.items():
        print(f"{name}: the ratio is {medians[name] / medians['without']:.2f}; the aim is {aim}")


if __name__ == "__main__":
    main()
