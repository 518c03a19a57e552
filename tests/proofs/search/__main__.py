"""Every state that one node, two nodes or a small pool can reach.

    python -m tests.proofs.search one
    python -m tests.proofs.search job --faults 1 --kills 1
    python -m tests.proofs.search two --faults 2 --in-flight 1 --states 3000000

The exit code is 1 when something does not hold: the shortest path to it is told, with the command
that plays it again.
"""

import sys
import time

from loguru import logger
from msgspec.structs import replace

from tests.proofs.command_line import parser_of
from tests.proofs.search.place import (
    LIFECYCLES,
    POOLS,
    one_node,
    one_with_lives,
    two_nodes,
    with_a_pool,
)
from tests.proofs.search.search import Broken, Search
from tests.proofs.search.ways import check_fairness, check_ways_home, from_ready, story

FAIRNESS_ASKED = 250
"""At how many places, at most, it is asked whether the second node gets its turn."""


def main(words=None):
    asked = _parser().parse_args(words)
    logger.disable("cluster_reconciler")  # Executors die by the thousand here.
    faults = {"one": -1}.get(asked.what, 2) if asked.faults is None else asked.faults
    two, command = asked.what == "two", f"python -m tests.proofs.search {asked.what}"
    setting = two_nodes(faults, asked.in_flight) if two else one_node(faults)
    if asked.what in LIFECYCLES | POOLS:
        if faults < 0:
            _parser().error(f"{asked.what} needs a bound: give --faults 0 or more")
        setting = (with_a_pool if asked.what in POOLS else one_with_lives)(asked.what, faults)
    if asked.kills:
        setting, command = replace(setting, kills=asked.kills), f"{command} --kills {asked.kills}"
    if asked.from_ready:
        setting, command = from_ready(setting), f"{command} --from-ready"
    if faults >= 0:
        command += f" --faults {faults}"
    if two:
        command += f" --in-flight {asked.in_flight}"
    if asked.replay is not None:
        path = tuple(int(number) for number in asked.replay.split(",") if number)
        print("\n".join(story(setting, path)))
        return 0
    search = Search(setting, states_max=asked.states)
    try:
        search.run(_progress)
        check_ways_home(search)
        if two:
            check_fairness(search, FAIRNESS_ASKED)
    except Broken as broken:
        print(f"BROKEN: {broken.reason}\nThe shortest way there from the empty cluster:")
        print("\n".join(story(setting, broken.path, way=broken.way)))
        print(f"Again: {command} --replay {','.join(map(str, broken.path)) or ','}")
        return 1
    print(f"{command}\n{report(search.found)}")
    return 0


def report(found):
    bound = "every move of every place was taken"
    if found.left:
        bound = f"NOT closed: --states was reached, {found.left} places are not followed further"
    lines = [
        f"{found.states} states, {found.transitions} transitions, depth {found.depth}; {bound}",
        f"all converge without faults, after at most {found.longest_way_home} moves",
        f"{found.compared}; what was kept was right after {found.kept_right} steps",
        f"places with something left of an attempt that is over: {found.leftovers}",
        f"{time.process_time():.0f} s of processor time",
    ]
    if found.fair:
        lines.append(f"the second node gets its turn while the first hangs: {found.fair} places")
    return "\n".join(lines)


def _parser():
    parser = parser_of(".search", __doc__)
    add = parser.add_argument
    add("what", choices=("one", "two", *LIFECYCLES, *POOLS), help="nodes, one with lives, or reuse")
    add("--faults", type=int, help="the most faults, delays and changes of shape (2; one: any)")
    add("--in-flight", type=int, default=1, help="two: the provider's limit")
    add("--from-ready", action="store_true", help="begin with all nodes ready, and not with none")
    add("--kills", type=int, choices=(0, 1), default=0, help="1: the reconciler is killed once")
    add("--states", type=int, default=3_000_000, help="stop after about so many places")
    add("--replay", help="the numbers of the moves of a path, to be told")
    return parser


def _progress(found, seconds):
    states = f"{found.states} states, {found.transitions} transitions"
    print(f"  {states}, {found.left} ahead, {seconds:.0f} s", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
