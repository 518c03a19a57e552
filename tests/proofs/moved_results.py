"""Renames, copies, restores and deletes the outputs folders of real local jobs in random steps,
and checks that all subcommands find the same results.  The exit code is 1 if any seed fails.

A failing seed prints the broken law, and its steps as a command.  The steps are the methods of
`User` in tests/kits/moved_results.py.
"""

import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.kits.moved_results import Broken, follow, wander
from tests.proofs.command_line import parser_of


def failure_of(take_steps):
    """Call `take_steps` with a new folder, and return its exception, if any."""
    with tempfile.TemporaryDirectory(prefix="moved-") as folder:
        try:
            take_steps(Path(folder).resolve())
        except Exception as error:  # The steps are needed in any case.
            return error
    return None


def shortened(failure):
    """Leave out each step without which the same law is still broken."""
    steps = failure.script.split("; ")
    for index in reversed(range(1, len(steps) - 1)):
        script = "; ".join(steps[:index] + steps[index + 1 :])
        other = failure_of(partial(follow, script))
        if isinstance(other, Broken) and other.args[0] == failure.args[0]:
            return shortened(other)
    return failure


def report_of(take_steps, *, shortens):
    """Return what has failed, or an empty text."""
    if not (failure := failure_of(take_steps)):
        return ""
    if not isinstance(failure, Broken):
        return "".join(traceback.format_exception(failure))
    lines = [f"FAILED: {failure}", *failure.__notes__]
    if shortens:
        short = shortened(failure)
        lines = [f"FAILED: {short}", *failure.__notes__, f"shortest: {short.script}"]
    return "\n".join(lines)


def main():
    parser = parser_of(".moved_results", __doc__)
    parser.add_argument("chosen", nargs="*", type=int, metavar="SEED", help="run only these")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=16, help="random steps for each seed")
    parser.add_argument("--workers", type=int, default=1, help="processes at once")
    parser.add_argument("--do", metavar="STEPS", help="take these steps in place of random ones")
    parser.add_argument("--shorten", action="store_true", help="reduce a failure to a few steps")
    options = parser.parse_args()
    seeds = options.chosen or range(options.first, options.first + options.seeds)
    cases = {seed: partial(wander, seed, options.steps) for seed in seeds}
    if options.do:
        cases = {options.do: partial(follow, options.do)}
    failed = []
    with ProcessPoolExecutor(options.workers, get_context("fork")) as pool:
        reports = pool.map(partial(report_of, shortens=options.shorten), cases.values())
        for case, report in zip(cases, reports, strict=True):
            if report:
                failed.append(case)
                print(report, end="\n\n", flush=True)
    print(f"{len(cases) - len(failed)} of {len(cases)} passed; failed: {failed or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
