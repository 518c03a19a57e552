"""How long a healthy update takes with default settings, for one replica and for a hundred.

python -m tests.proofs.update_costs

The replicas are local web servers with a `ready.http` check.  Each round edits a variable, and times
`apply` from its start until it returns, which includes the last trial.  The rounds take turns between
the command line and `Run.apply`.  After each round, every replica must answer with the new value.

A hundred replicas may take at most six times as long as one.  The exit code is 1 if they take longer.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from urllib.request import urlopen

from cluster_reconciler import connect
from tests.kits.ports import free_port
from tests.proofs.command_line import parser_of

COUNTS = 1, 100
RATIO_MAX = 6
SHAPE = """\
name = "updated"

[groups.api]
count = {count}
env = {{ VERSION = "{version}" }}
command = '''
echo $VERSION >version
exec python3 -m http.server $CLUSTER_RECONCILER_PORT -b 127.0.0.1
'''
ready = {{ http = "http://127.0.0.1:{port}/version", port_step = 1 }}
"""


def command(line):
    words = [sys.executable, "-m", "cluster_reconciler", *line.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"


def apply_in_python():
    run = connect()
    run.apply(run.plan("cluster.toml"))


INTERFACES = {"command line": lambda: command("apply --yes"), "Python": apply_in_python}


def served_version(port):
    with urlopen(f"http://127.0.0.1:{port}/version", timeout=10) as answer:
        return int(answer.read())


def time_updates(count, rounds):
    """Return the median seconds of an update of `count` replicas, for each interface."""
    port, shape = free_port(count), Path("cluster.toml")
    seconds = {name: [] for name in INTERFACES}
    shape.write_text(SHAPE.format(count=count, port=port, version=0))
    try:
        command("up -d")
        for version, name in enumerate([*INTERFACES] * rounds, 1):
            shape.write_text(SHAPE.format(count=count, port=port, version=version))
            began = time.monotonic()
            INTERFACES[name]()
            seconds[name].append(time.monotonic() - began)
            assert {served_version(port + index) for index in range(count)} == {version}
    finally:
        command("down")
    return {name: median(times) for name, times in seconds.items()}


def measure(folder, rounds):
    """Print the times, and return the worst ratio."""
    os.chdir(folder)
    os.environ["XDG_STATE_HOME"] = f"{folder}/state"
    one, many = (time_updates(count, rounds) for count in COUNTS)
    for name in INTERFACES:
        print(
            f"{name:<12}  {one[name]:.1f} s for {COUNTS[0]}, {many[name]:.1f} s for {COUNTS[1]}: "
            f"{many[name] / one[name]:.1f} times as long"
        )
    return max(many[name] / one[name] for name in INTERFACES)


if __name__ == "__main__":
    parser = parser_of(".update_costs", __doc__)
    parser.add_argument("--rounds", type=int, default=3, help="updates through each interface")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as made:
        ratio = measure(made, arguments.rounds)
    sys.exit(f"missed: {ratio:.1f} is above {RATIO_MAX}" if ratio > RATIO_MAX else 0)
