"""Live through random days of a user, with real local jobs, and check the laws of results.

A failing seed prints its steps.  The exit code is 1 if any seed fails.
"""

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.proofs.command_line import parser_of
from tests.proofs.days import computer
from tests.proofs.days.planted import FAULTS
from tests.proofs.days.user import User


def passes(seed, options):
    root, diary = Path(tempfile.mkdtemp(prefix=f"days-{seed}-")).resolve(), []
    try:
        User(seed, root, print if options.verbose else diary.append).live(options.steps)
    except AssertionError as error:
        print(*diary, f"seed {seed} FAILED: {error}\n", sep="\n", flush=True)
        return False
    finally:
        computer.switch_off()
        os.chdir(root.parent)
        if options.keep:
            print(f"kept {root}")
        else:
            shutil.rmtree(root)
    return True


def main():
    parser = parser_of(".days", __doc__)
    parser.add_argument("chosen", nargs="*", type=int, metavar="SEED", help="run only these")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=16, help="random steps for each seed")
    parser.add_argument("--verbose", action="store_true", help="print every step")
    parser.add_argument("--keep", action="store_true", help="keep the projects and logs")
    parser.add_argument("--plant", choices=FAULTS, help="put this fault into the product")
    options = parser.parse_args()
    if not __debug__:
        parser.error("the laws are assertions, so run this without -O")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    computer.prepare()
    if options.plant:
        FAULTS[options.plant].start()
    seeds = options.chosen or range(options.first, options.first + options.seeds)
    failed = [seed for seed in seeds if not passes(seed, options)]
    print(
        f"{len(seeds)} seeds in {sum(os.times()[:4]):.0f} CPU-seconds; failed: {failed or 'none'}"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
