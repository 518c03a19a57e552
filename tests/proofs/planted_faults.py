"""Which proofs find which planted fault: `python -m tests.proofs.planted_faults [FAULT ...]`.

Each proof runs with each fault in a process of its own, and without any. The exit code is 1 when
nothing finds a fault, or a proof complains of no fault.
"""

import os
import subprocess
import sys
import time

from tests.proofs.command_line import parser_of
from tests.proofs.files import tests_matching

FAULTS = {
    "decider": "a lost create is no reason to look",
    "ledger": "an operation runs twice",
    "memory": "a lost create has made nothing",
    "driver": "old attempts are believed",
    "kept": "untold join",
    "alarm": "overdue",
}
"""By a short name: those of `planted`, and two of `stale_faults`."""
PLANT = """
import runpy, sys
from tests.kits.driver.stale_faults import STALE_FAULTS
from tests.proofs.planted import plant
fault, module, *sys.argv[1:] = sys.argv[1:]
if fault in STALE_FAULTS:
    STALE_FAULTS[fault].plant(setattr)
elif fault:
    plant(fault)
runpy.run_module(module, run_name="__main__", alter_sys=True)
"""


def _pytest(*patterns):
    files = map(str, tests_matching(*patterns))
    options = "-x", "-q", "-p", "no:cacheprovider", "--no-header", "-n0"
    return ["pytest", *files, "-m", "default or slow", *options]


UNIT = ("decider/test_*.py", "decider/*/test_*.py", "operations/test_*.py", "test_driver*.py")
LAYERS = {
    "unit tests": [_pytest(*UNIT)],
    "cases": [_pytest("test_lifecycle_*.py", "test_world_*.py")],
    "dispatch points": [
        ["tests.proofs.dispatch_points", "--scenario", name]
        for name in ("one-node", "node-lost", "ambiguous-create-cleaned-up")
    ],
    "search": [["tests.proofs.search", "one", "--faults", "2"]],
    "simulation": [["tests.proofs.simulation", "--seeds", "60"]],
    "state machine": [_pytest("test_state_machine.py")],
    "safety tick": [["tests.proofs.unwatched_lives"]],
}
"""The commands of each, as modules with their arguments."""


def objection(commands, fault):
    """What the first command says that fails with this fault; None: none does."""
    for command in commands:
        ended = subprocess.run(
            [sys.executable, "-c", PLANT, fault, *command],
            capture_output=True,
            text=True,
            check=False,
            env={**os.environ, "COLUMNS": "160"},
        )
        if ended.returncode:
            lines = [line.strip() for line in ended.stdout.splitlines() if line.strip()]
            wrong = (
                line
                for line in lines
                if any(word in line for word in ("Error", "Broken", "BROKEN", "a defect: "))
                and not line.startswith(">")  # The source, as pytest shows it.
            )
            return next(wrong, (ended.stderr.splitlines() or lines)[-1])[:160]
    return None


def main():
    parser = parser_of(".planted_faults", __doc__)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=", ".join(FAULTS))
    parser.add_argument("--layer", choices=LAYERS)
    asked = parser.parse_args()
    if unknown := set(asked.faults) - set(FAULTS):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}; known: {', '.join(FAULTS)}")
    wrong = 0
    for name in ("", *(asked.faults or FAULTS)):
        fault, found = FAULTS.get(name, ""), 0
        print(f"{name}: {fault}" if name else "no fault", flush=True)
        for layer in [asked.layer] if asked.layer else LAYERS:
            begun = time.monotonic()
            said = objection(LAYERS[layer], fault)
            found += said is not None
            word = "-" if said is None else "caught"
            seconds = time.monotonic() - begun
            print(f"  {layer:16} {word:8} {seconds:5.0f} s  {said or ''}", flush=True)
        wrong += found == 0 if name else found
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
