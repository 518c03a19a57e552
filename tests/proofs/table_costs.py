"""Measures a foreground `up` of a large sweep on a terminal, with and without the jobs' numbers.

    python -m tests.proofs.table_costs [--tasks N] [--seconds N]

The first tasks end at once, eight print a line a second, and the others stay queued.
"""

import os
import pty
import signal
import subprocess
import sys
import tempfile
import termios
import time
from contextlib import suppress
from pathlib import Path

from tests.proofs.command_line import parser_of
from tests.proofs.scalars_costs import PROGRAM, cpu_seconds

EXTRA_PERCENT_MAX = 3
SHAPE = """[groups.trial]
matrix = {{ n = {rows} }}
parallel = 8
restart = "never"
command = '''
echo "loss 1.$n"; printf 'step,acc\\n1,0.75\\n' > m.csv
[ $n -lt 20 ] || while sleep 1; do echo "loss 2.$n"; done'''
outputs = ["m.csv"]
"""
NUMBERS = 'scalars = { loss = "loss {}" }\nsummary = "m.csv"'


def measure(tasks, seconds, keys):
    """Return the percentage of a core that `up` takes, and what it has drawn meanwhile."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (40, 120))
    with tempfile.TemporaryDirectory() as folder, open(ours, "rb", 0) as screen:
        Path(folder, "cluster.toml").write_text(SHAPE.format(rows=[*range(tasks)]) + keys)
        env = os.environ | {"XDG_STATE_HOME": f"{folder}/state", "TERM": "xterm"}
        up = subprocess.Popen([PROGRAM, "up"], cwd=folder, env=env, stdout=theirs, stderr=theirs)
        os.close(theirs)
        try:
            drawn = b""
            while f"20 of {tasks} jobs succeeded, 8 running".encode() not in drawn:
                drawn = screen.read(65536)
            before, began = cpu_seconds(up.pid), time.monotonic()
            while (passed := time.monotonic() - began) < seconds:
                drawn += screen.read(65536)
            return 100 * (cpu_seconds(up.pid) - before) / passed, drawn.decode()
        finally:
            up.send_signal(signal.SIGINT)
            with suppress(OSError):  # The terminal closes when `up` has ended.
                screen.readall()
            up.wait()


def main():
    parser = parser_of(".table_costs", __doc__)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=30)
    options = parser.parse_args()
    without, _ = measure(options.tasks, options.seconds, "")
    percent, drawn = measure(options.tasks, options.seconds, NUMBERS)
    assert "2.27" in drawn and "1.19" in drawn and "0.75" in drawn, drawn[-4000:]
    is_met = percent - without < EXTRA_PERCENT_MAX
    print(
        f"{options.tasks} tasks: {percent:.1f} % of a core ({without:.1f} % without numbers): "
        f"{'met' if is_met else 'MISSED'}"
    )
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
