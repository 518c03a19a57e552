"""`status` through a controller, in turns with a local one and `ssh HOST true`, on loopback.

python -m tests.proofs.controller_speed [--rounds N]
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.kits.ssh.controller import controller_in, laptop_in
from tests.proofs.command_line import parser_of

LIMIT = 1.5
GROUP = '[groups.w]\nprovider = "process"\ncount = 2\ncommand = "exec sleep 600"\n'


def main():
    parser = parser_of(".controller_speed", __doc__)
    parser.add_argument("--rounds", type=int, default=20, metavar="N", help="default: 20")
    rounds = parser.parse_args().rounds
    program = Path(sys.executable).with_name("cluster-reconciler")
    with (
        tempfile.TemporaryDirectory() as folder,
        controller_in(Path(folder), settings="") as lab,
        laptop_in(Path(folder), lab) as laptop,
    ):
        laptop.write("cluster.toml", f'name = "far"\ncontroller = "h0"\n{GROUP}')
        laptop.write("../local/cluster.toml", f'name = "near"\n{GROUP}')
        local, own = laptop.project / "../local", {"XDG_STATE_HOME": f"{folder}/local-state"}

        def seconds_of(words, cwd, env):
            began, env = time.perf_counter(), {**os.environ, **laptop.env, **env}
            subprocess.run(words, cwd=cwd, env=env, input=b"", capture_output=True, check=True)
            return time.perf_counter() - began

        commands = {
            "ssh HOST true": (["ssh", "-F", lab.config, "h0", "true"], local, {}),
            "local status": ([program, "status"], local, own),
            "through a controller": ([program, "status"], laptop.project, {}),
        }
        laptop("up", "-d")
        laptop("up", "-d", cwd=local, **own)
        try:
            turns = [[seconds_of(*one) for one in commands.values()] for _ in range(rounds)]
        finally:
            laptop("down", cwd=local, **own)
    medians = []
    for name, times in zip(commands, zip(*turns, strict=True), strict=True):
        medians.append(statistics.median(times))
        spread = f"{min(times) * 1e3:.0f} to {max(times) * 1e3:.0f} ms"
        print(f"{name:<21} median {medians[-1] * 1e3:.0f} ms ({spread})")
    ratio = (medians[2] - medians[1]) / medians[0]
    print(f"a controller adds {ratio:.2f} times the time of ssh; the limit is {LIMIT}")
    return int(ratio > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
