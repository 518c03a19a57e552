"""Every fault at every point where an effect is dispatched.

    python -m tests.proofs.dispatch_points                           # all single faults
    python -m tests.proofs.dispatch_points --scenario late-join      # one scenario
    python -m tests.proofs.dispatch_points --pairs --part 3/20       # pairs of faults: a twentieth
    python -m tests.proofs.dispatch_points --case one-node/2/reply-lost    # one case, with its story

It prints how many cases there were, and each failure with the command that replays it. The exit code
is 1 when a case failed, 2 when there is no such case.
"""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from loguru import logger
from msgspec import Struct, field

from tests.kits.driver.planning_counts import Compared
from tests.proofs.command_line import parser_of
from tests.proofs.dispatch_points.cases import FAULTS, case_named, seconds, singles
from tests.proofs.dispatch_points.scenarios import SCENARIOS

PAIRED = ("one-node", "shutdown-while-booting", "ambiguous-create-cleaned-up")
"""The shortest scenarios; together they have every operation that makes or ends something."""
FAILURES_SHOWN = 40


class Tally(Struct):
    cases: Counter = field(default_factory=Counter)
    """By scenario; `idle`: those in which the fault found nothing to happen to."""
    idle: int = 0
    failures: list = field(default_factory=list)
    compared: Compared = Compared()

    def add(self, other):
        self.cases.update(other.cases)
        self.idle += other.idle
        self.failures += other.failures
        self.compared += other.compared


def tally(cases):
    told = Tally()
    for case in cases:
        told.cases[case.scenario] += 1
        try:
            needs = case.live()
        except Exception as error:
            told.failures.append((case.name, f"{type(error).__name__}: {error}"))
            continue
        told.compared += needs.compared
        told.idle += needs.struck < len(case.plants)
    return told


def _singles(scenario):
    logger.disable("cluster_reconciler")  # Thousands of scripted failures, each with a traceback.
    return tally(singles(scenario))


def _pairs(first):
    """All pairs that begin with this case; none where its fault finds nothing to happen to, since
    then they are the second fault's single cases."""
    logger.disable("cluster_reconciler")
    case = case_named(first)
    try:
        needs = case.live()
    except Exception:
        return tally((case,))
    return tally(seconds(case, needs) if needs.struck else ())


def _part(text):
    which, _, parts = text.partition("/")
    if not (which.isdigit() and parts.isdigit() and 1 <= int(which) <= int(parts)):
        raise argparse.ArgumentTypeError(f"expected a part such as 3/20, found {text!r}")
    return int(which), int(parts)


def replay(name):
    """One case, with its story if it fails; the exit code."""
    try:
        case = case_named(name)
    except ValueError as unknown:
        print(f"{name}: {unknown}", file=sys.stderr)
        return 2
    for plant in case.plants:
        print(f"{plant.fault.name} at dispatch {plant.point.number}: {plant.point.effect}")
    try:
        needs = case.live()
    except Exception as error:
        print("\n".join((*error.__notes__[-60:], f"{type(error).__name__}: {error}")))
        return 1
    print(f"passed; {needs.struck} of {len(case.plants)} faults struck")
    return 0


def main(words=None):
    parser = parser_of(".dispatch_points", __doc__)
    parser.add_argument("--pairs", action="store_true", help="two faults in each life")
    parser.add_argument("--scenario", choices=SCENARIOS)
    parser.add_argument("--case", help="replay one, as a failure names it")
    parser.add_argument("--part", type=_part, default=(1, 1), help="the n-th of m parts, as 3/20")
    parser.add_argument("--workers", type=int, default=1)
    asked = parser.parse_args(words)
    logger.disable("cluster_reconciler")
    if asked.case:
        return replay(asked.case)
    scenarios = [asked.scenario] if asked.scenario else PAIRED if asked.pairs else list(SCENARIOS)
    pieces = [one.name for name in scenarios for one in singles(name)] if asked.pairs else scenarios
    work, begun, told = _pairs if asked.pairs else _singles, time.monotonic(), Tally()
    spread = (
        map if asked.workers == 1 else ProcessPoolExecutor(asked.workers, get_context("fork")).map
    )
    for part in spread(work, pieces[asked.part[0] - 1 :: asked.part[1]]):
        told.add(part)
    print_tally(told)
    print(f"{len(FAULTS)} faults, {len(scenarios)} scenarios, {time.monotonic() - begun:.0f} s")
    return 1 if told.failures else 0


def print_tally(told):
    for name, count in told.cases.items():
        print(f"{count:7} cases of {name}")
    for name, reason in told.failures[:FAILURES_SHOWN]:
        print(f"\n{name}\n  {reason[:800]}")
        print(f"  replay: python -m tests.proofs.dispatch_points --case {name}")
    print(f"\n{told.compared}")
    print(f"{told.cases.total()} cases, {told.idle} without effect, {len(told.failures)} failed")


if __name__ == "__main__":
    sys.exit(main())
