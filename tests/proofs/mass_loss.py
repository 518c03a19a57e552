"""Measure how long a simulated service takes to replace all its machines, compared with one.

The provider takes the machines back at the same moment, so its listing is empty at first.  The
nodes are either reported as lost at once, or are missed only by the listings.  All settings have
their defaults.  The exit code is 1 if all machines take over 2.5 times as long as one.
"""

import sys

from loguru import logger

from tests.kits.driver.taken_back import BOOT_S, Service
from tests.proofs.command_line import parser_of

RATIO_AIM = 2.5
CASES = (5, BOOT_S), (100, BOOT_S), (100, 60)
"""The number of machines, and the seconds of a boot."""


def seconds_to_replace(count, taken, boot_s, reports):
    world = Service(count, boot_s).converge()
    world.take_back(taken, reports=reports)
    return world.seconds_until_whole()


def main(arguments=None):
    parser_of("mass_loss", __doc__).parse_args(arguments)
    logger.remove()
    print("machines  boot  noticed by      one      all  ratio")
    ratios = []
    for count, boot_s in CASES:
        for reports in True, False:
            one, every = (seconds_to_replace(count, n, boot_s, reports) for n in (1, count))
            ratios.append(every / one)
            how = "a report" if reports else "listings"
            times = f"{one:5.0f} s  {every:5.0f} s  {ratios[-1]:5.2f}"
            print(f"{count:8} {boot_s:3} s  {how:10}  {times}", flush=True)
    print(f"the highest ratio is {max(ratios):.2f}, and the aim is at most {RATIO_AIM}")
    return int(max(ratios) > RATIO_AIM)


if __name__ == "__main__":
    sys.exit(main())
