"""Small changes to the product, one at a time: which ones does no test notice?

    python -m tests.proofs.mutation                              # decider/
    python -m tests.proofs.mutation --set checks --workers 2     # decider/invariants
    python -m tests.proofs.mutation decider/node.py              # one file

It runs in a copy of the project, and prints a table and each survivor. `survivors.md` has the reasons
of the known ones. The exit code is 1 when fewer than 95 of 100 mutants are noticed, or one survives
that has no reason there.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

from tests.kits.seeds import DEFAULT_SEED, seed_variables
from tests.proofs.command_line import parser_of
from tests.proofs.mutation.sets import DESELECT, ROOT, SETS, SOURCES
from tests.proofs.mutation.stage import NO_TESTS, SURVIVED, verdicts_of

SURVIVORS = Path(__file__).parent / "survivors.md"
LEAST_NOTICED = 0.95
_SETTINGS = """\
[tool.pytest.ini_options]
addopts = "--import-mode=importlib"
filterwarnings = ["error"]
markers = ["default", "smoke", "slow", "process", "server", "proof", "scan", "covering"]
"""


def main(words=None):
    parser = parser_of(".mutation", __doc__)
    parser.add_argument("files", nargs="*", help="files to mutate, as decider/node.py")
    parser.add_argument("--set", choices=sorted(SETS), help="which files, and which tests")
    parser.add_argument("--workers", type=int, default=1, help="mutants at once")
    parser.add_argument("--every", type=int, default=1, help="only each n-th mutant")
    parser.add_argument("--only", default="", help="only mutants whose name has this text")
    asked = parser.parse_args(words)
    if not SOURCES.exists():
        with tempfile.TemporaryDirectory(prefix="mutation-") as folder:
            return run_in_a_copy(
                folder, "-m", "tests.proofs.mutation", *(sys.argv[1:] if words is None else words)
            )

    def wanted(mutants):
        return [mutant for mutant in mutants if asked.only in mutant.key][:: asked.every]

    begun, known = time.monotonic(), known_survivors(SURVIVORS.read_text())
    sets = (name for name, one in SETS.items() if asked.files and asked.files[0] in one.files)
    chosen = SETS[asked.set or next(sets, "decider")]
    files = asked.files or chosen.files
    verdicts = verdicts_of(files, chosen.tests, DESELECT, wanted, asked.workers)
    left = {mutant for mutant in survivors(verdicts) if mutant.key not in known}
    if left and chosen.second:
        print(f"{len(left)} of {len(verdicts)} survive without a reason; now the slower tests")
        again = verdicts_of(
            files, chosen.second, DESELECT, lambda ms: [m for m in ms if m in left], asked.workers
        )
        verdicts |= {mutant: found for mutant, found in again.items() if found != NO_TESTS}
    print("\n".join(report(verdicts, known)))
    print(f"{time.monotonic() - begun:.0f} s")
    noticed = 1 - len(survivors(verdicts)) / max(1, len(verdicts))
    unexplained = [mutant for mutant in survivors(verdicts) if mutant.key not in known]
    return 1 if unexplained or noticed < LEAST_NOTICED else 0


def run_in_a_copy(folder, *arguments, add=None):
    """Run Python in a copy of the project in which the tests import what is mutated. `add`: files
    more, by their place in the copy. The exit code."""
    folder, ignored = Path(folder), shutil.ignore_patterns("__pycache__", "*.pyc")
    source = folder / SOURCES.relative_to(ROOT)
    shutil.copytree(ROOT / "actors" / "front", source, ignore=ignored)
    for package in ("actors", "decider", "executors", "messages"):
        shutil.copytree(ROOT / package, source / package, ignore=ignored)
    for name in ("tests", "docs", "examples"):
        shutil.copytree(ROOT / name, folder / name, ignore=ignored)
    for name, text in {"pyproject.toml": _SETTINGS, **(add or {})}.items():
        (folder / name).write_text(text)
    # Always the same hashes and examples.
    variables = {"PYTHONPATH": f"{source.parent}:{folder}", **seed_variables(DEFAULT_SEED)}
    process = subprocess.Popen(
        [sys.executable, *arguments],
        cwd=folder,
        env={**os.environ, **variables},
        start_new_session=True,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return process.wait()
    finally:  # Its forks, too.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()


def survivors(verdicts):
    return [mutant for mutant, result in verdicts.items() if result in (SURVIVED, NO_TESTS)]


def known_survivors(text):
    """The reason of each, by the mutant's key."""
    rows = re.findall(r"^\| ([^|]+ \| [^|]+ \| .+) \| ([^|]+) \|$", text, re.MULTILINE)
    return dict(rows[1:])


def report(verdicts, known):
    """The lines of a table by file, and each survivor."""
    by_file = defaultdict(Counter)
    for mutant, result in verdicts.items():
        for file in (mutant.module, "all"):
            by_file[file][result] += 1
    for file, results in by_file.items():
        counts = ", ".join(f"{count} {result}" for result, count in sorted(results.items()))
        yield f"{file:36} {counts}"
    for mutant in survivors(verdicts):
        yield f"line {mutant.line}: {mutant.key}: {known.get(mutant.key, 'SURVIVED')}"
    noticed = {mutant.key for mutant in verdicts} - {m.key for m in survivors(verdicts)}
    yield from (f"in the list of survivors, and noticed: {key}" for key in known.keys() & noticed)


if __name__ == "__main__":
    sys.exit(main())
