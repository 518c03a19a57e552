"""Compare what each habit's function gives in the script, with two releases and with this build.

    python -m tests.proofs.call_releases [HABIT]... [--workers N]

It needs the Git history, and fails if this build:

- is wrong without a warning where a release was right, in a new project or after an upgrade;
- repeats a right result that 0.6.0 would have kept, unless the call now gets a flag as imported;
- repeats a result at a second start without an edit, unless the first start has warned of it.
"""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.end_to_end.call_habits import HABITS
from tests.end_to_end.habit_starts import start
from tests.kits.releases import unpack
from tests.proofs.command_line import parser_of

RELEASES = {"0.5.0": "9567853", "0.6.0": "7d3884cf"}


def start_in(top, name, project, version=None):
    """Start a habit in one of its projects, with a release or else with this build."""
    folder = top / f"{list(HABITS).index(name)}-{project}"
    env = {"XDG_STATE_HOME": str(folder / "state")}
    if version:
        env["PYTHONPATH"] = str(top / version)
    return start(HABITS[name], folder=folder / "project", env=env)


def is_silently_wrong(habit, ran):
    """Return whether the value is wrong and no warning names the habit's cause."""
    if ran.is_right:
        return False
    return not (habit.told and habit.told in ran.said)


def is_kept_by(top, name, version):
    """Return whether a release keeps its own result at a second start."""
    first = start_in(top, name, "twice", version)
    return start_in(top, name, "twice", version).written == first.written


def row(label, ran, earlier=None):
    notes = ["right" if ran.is_right else "wrong"]
    if earlier:
        notes.append("kept" if ran.written == earlier.written else "repeated")
    elif "run habit: " in ran.said or "Warning: " in ran.said:
        notes.append("warned")
    return f"  {label:14}{', '.join(notes):17}{', '.join(ran.theirs)}"


def compare(top, name):
    """Return the lines of a habit's table, and its faults."""
    habit = HABITS[name]
    released = {version: start_in(top, name, version, version) for version in RELEASES}
    first = start_in(top, name, "new")
    second = start_in(top, name, "new")
    lines = [f"  {'the script':31}{', '.join(first.ours)}"]
    lines += [row(version, old) for version, old in released.items()]
    lines += [row("this build", first), row("second start", second, first)]

    faults = []
    may_repeat = first.warns_of_repeats or first.has_raised
    if second.written != first.written and not may_repeat:
        faults.append("the second start repeats the call, and the first has not warned of it")
    for version, old in released.items():
        upgraded = start_in(top, name, version)
        lines.append(row(f"after {version}", upgraded, old))
        if not old.is_right:
            continue
        if any(is_silently_wrong(habit, ran) for ran in (first, second, upgraded)):
            faults.append(f"{version} was right, and this build is wrong without naming the cause")
        must_keep = version == "0.6.0" and not habit.is_reset
        if must_keep and upgraded.written != old.written and is_kept_by(top, name, version):
            faults.append(f"the upgrade repeats a right result that {version} would have kept")
    return lines, faults


def report(top, names, workers):
    """Print the table of each habit, and return the exit code."""
    failed = 0
    with ThreadPoolExecutor(workers) as pool:
        tables = pool.map(lambda name: compare(top, name), names)
        for name, (lines, faults) in zip(names, tables, strict=True):
            print(name, *lines, *(f"  FAILED: {fault}" for fault in faults), sep="\n", flush=True)
            failed += bool(faults)
    print(f"{failed} of {len(names)} habits failed")
    return 1 if failed else 0


def main():
    parser = parser_of(".call_releases", __doc__)
    parser.add_argument("parts", nargs="*", metavar="HABIT", help="a name, or a part of names")
    parser.add_argument("--workers", type=int, default=1, help="habits at once")
    asked = parser.parse_args()
    parts = asked.parts or list(HABITS)
    for part in parts:
        if not any(part in name for name in HABITS):
            parser.error(f"no habit has {part!r} in its name; see tests/end_to_end/call_habits.py")
    names = [name for name in HABITS if any(part in name for part in parts)]
    with tempfile.TemporaryDirectory() as top:
        for version, commit in RELEASES.items():
            if not unpack(commit, Path(top, version)):
                parser.error(f"the commit {commit} is missing; fetch the full history")
        return report(Path(top), names, asked.workers)


if __name__ == "__main__":
    sys.exit(main())
