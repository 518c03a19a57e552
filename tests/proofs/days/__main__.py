"""Live through random days of a user, with real local jobs, and check the laws of results.

A failing seed prints its steps.  The exit code is 1 if any seed fails.
"""

import os
import shutil
import signal
import sys
import tempfile
import traceback
from functools import partial
from pathlib import Path
from random import Random

from msgspec.structs import replace

from tests.proofs.command_line import parser_of
from tests.proofs.days import computer
from tests.proofs.days.planted import FAULTS, planted
from tests.proofs.days.project import GROUPS, KEYS
from tests.proofs.days.user import STEPS, User
from tests.proofs.days.ways import HABITS, habit_of


def keys_of(seed, habit):
    """Choose the optional keys of the grid.  Every third seed has none."""
    if seed % 3 == 0 or habit.groups != GROUPS:
        return []
    random = Random(f"keys {seed}")
    return [key for key in KEYS if random.random() < 0.75]


def passes(seed, options):
    """Live through the days of one seed, and print them if they break a law."""
    root = Path(tempfile.mkdtemp(prefix=f"days-{seed}-")).resolve()
    habit = options.habit or habit_of(seed)
    diary = []
    report = partial(print, flush=True) if options.verbose else diary.append
    computer.adopt_orphans()
    try:
        lacks = HABITS[habit].lacks.union(options.without)
        keys = keys_of(seed, HABITS[habit]) if options.keys is None else options.keys
        user = User(seed, replace(HABITS[habit], lacks=lacks), keys, root, report)
        if options.do:
            user.follow(options.do)
        else:
            user.live(options.steps)
    except Exception as error:  # The steps are needed in any case.
        cause = error if isinstance(error, AssertionError) else traceback.format_exc()
        print("\n".join([*diary, f"seed {seed} ({habit}) FAILED: {cause}\n"]), flush=True)
        return False
    finally:
        computer.switch_off()
        os.chdir(root.parent)
        if options.keep:
            print(f"kept {root}", flush=True)
        else:
            shutil.rmtree(root)
    return True


def failures(seeds, options):
    """Run each seed in a fork, at most `--jobs` at a time, and return those that fail."""
    waiting = [*reversed(seeds)]
    running = {}
    failed = []
    try:
        while waiting or running:
            if waiting and len(running) < options.jobs:
                seed = waiting.pop()
                running[_fork(seed, options)] = seed
                continue
            pid, status = os.wait()
            seed = running.pop(pid)
            if status:
                failed.append(seed)
    finally:
        for pid in running:
            os.kill(pid, signal.SIGTERM)
        for pid in running:
            os.waitpid(pid, 0)
    return sorted(failed)


def _fork(seed, options):
    if pid := os.fork():
        return pid
    try:
        # Ctrl-C reaches it once, through the parent, so nothing interrupts its cleanup.
        os.setpgid(0, 0)
        os._exit(0 if passes(seed, options) else 1)
    finally:
        os._exit(1)


def main():
    parser = parser_of(".days", __doc__)
    parser.add_argument("chosen", nargs="*", type=int, metavar="SEED", help="run only these")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=16, help="random steps for each seed")
    parser.add_argument("--jobs", type=int, default=1, help="how many seeds to run at a time")
    parser.add_argument("--habit", choices=HABITS, help="start in these ways, whatever the seed")
    parser.add_argument("--keys", nargs="*", choices=KEYS, help="give the grid just these keys")
    steps = sorted({step for weights in STEPS.values() for step in weights})
    parser.add_argument(
        "--without", action="append", default=[], choices=steps, help="never take this step"
    )
    parser.add_argument("--do", metavar="STEPS", help="take these steps in place of random ones")
    parser.add_argument("--verbose", action="store_true", help="print every step")
    parser.add_argument("--keep", action="store_true", help="keep the projects and logs")
    parser.add_argument("--plant", choices=FAULTS, help="put this fault into the product")
    options = parser.parse_args()
    if not __debug__:
        parser.error("the laws are assertions, so run this without -O")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    computer.prepare()
    if options.plant:
        planted(options.plant).start()
    seeds = options.chosen or range(options.first, options.first + options.seeds)
    failed = failures(seeds, options)
    print(
        f"{len(seeds)} seeds in {sum(os.times()[:4]):.0f} CPU-seconds; failed: {failed or 'none'}"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
