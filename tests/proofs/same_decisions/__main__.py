"""Record simulated lives with the commit BEFORE, and replay them in full with AFTER.

Every state, plan and effect must equal the recorded one.  A trace holds no events and no status, so
BEFORE replays the lives too, and those are compared as well.  Needs the Git history.
"""

import gzip
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile, zip_longest
from operator import eq
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import full_id_of, unpack
from tests.proofs.command_line import parser_of

SCRIPTS = Path(__file__).parent
FEATURES = ("services", "jobs", "gangs", "pools", "checkpoints", "budgets", "lists", "takeovers")
FEATURES += ("moves",)
DIFFERENCES_SHOWN = 5
CONTEXT = 200
"""The characters that are shown on each side of a difference between two events or statuses."""


def run_script(name, path, folders, numbers, workers):
    """Run a script on these lives, with the folders in `path` ahead of the installed code."""
    env = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}

    def run(share):
        words = [sys.executable, SCRIPTS / name, *folders, *map(str, share)]
        subprocess.run(words, env=env, check=True)

    shares = [numbers[first::workers] for first in range(min(workers, len(numbers)))]
    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(run, shares))


def unpack_with_tests(commit, folder):
    unpack(commit, folder)
    tests = subprocess.check_output(["git", "-C", HERE, "archive", commit, "tests"])
    subprocess.run(["tar", "-x", "-C", folder], input=tests, check=True)
    return folder


def record_missing(build, lives, results, numbers, workers):
    """Record and replay with `build` those lives that an earlier run has not left."""
    unrecorded = [number for number in numbers if not (lives / str(number)).exists()]
    run_script("record.py", [build], [lives], unrecorded, workers)
    unreplayed = [number for number in numbers if not (results / f"{number}.json").exists()]
    run_script("replay.py", [build], [lives, results], unreplayed, workers)


def first_difference(ours, theirs):
    """Return the first event or status in which two replays of a life differ, or None."""
    reports = [gzip.decompress(path.read_bytes()).decode().split("\n") for path in (ours, theirs)]
    for our, their in zip_longest(*reports, fillvalue="nothing more"):
        if our != their:
            at = sum(takewhile(bool, map(eq, our, their, strict=False)))
            shown = slice(max(0, at - CONTEXT), at + CONTEXT)
            place = our.partition(": ")[0]
            return f"life {ours.stem}, {place}:\n  now:    {our[shown]}\n  before: {their[shown]}"
    return None


def is_equal(what, differences):
    """Print the verdict and the first differences, and return whether there are none."""
    print(f"{what}: {f'{len(differences)} DIFFER' if differences else 'equal'}")
    for difference in differences[:DIFFERENCES_SHOWN]:
        print(difference)
    return not differences


def prove(asked, scratch):
    numbers = range(asked.first, asked.first + asked.lives)
    lives = (asked.folder or scratch) / full_id_of(asked.before)
    ours, theirs = scratch / "replayed", lives / "replayed"
    before = unpack_with_tests(asked.before, scratch / "before")
    record_missing(before, lives, theirs, numbers, asked.workers)
    after = unpack(asked.after, scratch / "after") if asked.after else asked.build
    run_script(
        "replay.py", [after.resolve()] if after else [], [lives, ours], numbers, asked.workers
    )

    features, counts, differences = Counter(), Counter(), []
    for number in numbers:
        result = json.loads((ours / f"{number}.json").read_bytes())
        features.update(result["features"])
        counts.update(result["counts"])
        differences += result["differences"]
    print(f"{len(numbers)} lives in {counts['traces']} traces, recorded with {asked.before}")
    print("lives with", ", ".join(f"{name}: {features[name]}" for name in FEATURES))
    kinds = "messages", "states", "plans", "effects"
    compared = ", ".join(f"{counts[name]} {name}" for name in kinds)
    verdicts = [is_equal(compared, differences)]

    found = [first_difference(ours / f"{n}.gz", theirs / f"{n}.gz") for n in numbers]
    compared = f"{counts['events']} events, {counts['statuses']} statuses"
    verdicts.append(is_equal(compared, [*filter(None, found)]))
    return 0 if all(verdicts) else 1


def main(arguments=None):
    parser = parser_of(".same_decisions", __doc__)
    add = parser.add_argument
    add("before", metavar="BEFORE", help="the commit that records")
    add("after", metavar="AFTER", nargs="?", help="the commit that replays (the installed code)")
    add("--lives", type=int, default=500, help="how many; any 12 in a row have all kinds (500)")
    add("--first", type=int, default=0, help="the number of the first life (0)")
    add("--folder", type=Path, help="keep what BEFORE has recorded here, for reuse")
    add("--build", type=Path, help="without AFTER, use the `cluster_reconciler` in this folder")
    add("--workers", type=int, default=1, help="processes (1)")
    asked = parser.parse_args(arguments)
    if asked.lives < 1 or asked.workers < 1:
        parser.error("--lives and --workers must be 1 or more")
    if asked.build and not (asked.build / "cluster_reconciler").is_dir():
        parser.error(f"{asked.build} has no folder cluster_reconciler")
    for commit in filter(None, (asked.before, asked.after)):
        if full_id_of(commit) is None:
            parser.error(f"the commit {commit} is missing; fetch the full history")
    with tempfile.TemporaryDirectory() as scratch:
        return prove(asked, Path(scratch))


if __name__ == "__main__":
    sys.exit(main())
