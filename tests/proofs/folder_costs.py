"""Measures what processing a folder costs, in turns with Snakemake and GNU parallel, and fails if a
figure misses its aim.  Run it on a quiet machine.

    python -m tests.proofs.folder_costs [edit] [shards]

edit    Each side first processes all files, with a task for each and a step that merges the
        results.  That has no aim.  Then, in each turn, one file is edited, and `up --stale` or
        `snakemake` must run its task and the merge.
shards  Counts the words of files of 1 kB: we in 16 shards, and GNU parallel with one `wc` for each
        file, and also with `-X`, which gives each `wc` many files.  All run 8 at a time.  The memory
        is the highest PSS of all processes of a side, sampled twice a second.

All files go below TMPDIR, which must be on a disk for the syncs to count.  With --alone, only our
side runs.

GNU parallel comes with your distribution.  Install Snakemake in an environment of its own, and put
its command on the PATH.
"""

import ctypes
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from tests.proofs.bench.local import process_memory_bytes
from tests.proofs.command_line import parser_of
from tests.proofs.local_costs import PARALLEL, PR_SET_CHILD_SUBREAPER, UP, below, collect_all

EDIT_AIM, SHARDS_AIM, MEMORY_AIM_MB = 1, 0.2, 300
TEXT, WORDS = "word " * 199 + "last\n", 200
SAMPLE_S, LIMIT_S = 0.5, 3600
EACH = f"""name = "each"
[groups.count]
matrix = {{ text = {{ files = "texts/*.txt" }} }}
parallel = {PARALLEL}
restart = "never"
copy = "."
command = 'sh count.sh "$text" words'
outputs = ["words"]
[groups.merge]
after = ["count"]
restart = "never"
command = "cat outputs/count-*/words > all"
outputs = ["all"]
"""
COUNT = 'echo "$1" >> $HOME/witness && wc -w "$1" > "$2"\n'
SNAKEFILE = """NAMES, = glob_wildcards("texts/{name}.txt")
rule merge:
    input: expand("outputs/count-{name}/words", name=NAMES)
    output: "outputs/merge-0/all"
    shell: "cat outputs/count-*/words > {output}"
rule count:
    input: "texts/{name}.txt"
    output: "outputs/count-{name}/words"
    shell: "sh count.sh {input} {output}"
"""
SHARDED = f"""name = "shards"
[groups.count]
matrix = {{ shard = {{ files = "texts/*.txt", shards = 16 }} }}
parallel = {PARALLEL}
restart = "never"
copy = "."
command = "wc -w texts/*.txt > words"
outputs = ["words"]
"""
BY_PARALLEL = "find texts -name '*.txt' | parallel -j{} {} wc -w > $HOME/words"


def new_project(home, files, count):
    (texts := home / "project/texts").mkdir(parents=True)
    for name, text in files.items():
        (home / "project" / name).write_text(text)
    for number in range(count):
        (texts / f"{number}.txt").write_text(TEXT)
    return home / "project"


def measured(words, project, home, *, samples=False):
    """Run the command line to its end, and return its seconds and its highest memory in MB."""
    home.mkdir(exist_ok=True)
    own = dict.fromkeys(("HOME", "XDG_STATE_HOME", "TMPDIR"), str(home))
    env = os.environ | own | {"PARALLEL_SHELL": "/bin/sh"}
    ended = []
    memory = 0
    with (home / "log").open("w") as log:
        began = time.monotonic()
        process = subprocess.Popen(
            words, cwd=project, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
        try:
            while not ended:
                assert time.monotonic() < began + LIMIT_S, f"{words} has not ended"
                with suppress(subprocess.TimeoutExpired):
                    process.wait(SAMPLE_S)
                    ended.append(time.monotonic())
                if samples:
                    memory = max(memory, sum(map(process_memory_bytes, below())))
        finally:
            process.terminate()
            process.wait()
    assert process.returncode == 0, (home / "log").read_text()[-2000:]
    assert collect_all(10), f"{words} has left processes"
    return ended[0] - began, memory / 1e6


def words_in(files):
    """Return the counts that `wc` has written to these files, without its totals."""
    lines = (line.split() for file in files for line in file.read_text().splitlines())
    return [int(count) for count, name in lines if name != "total"]


def in_turns(sides, turns):
    """Yield each turn's number with each side's name.  The sides take turns in going first."""
    for turn in range(turns):
        for name in reversed(sides) if turn % 2 else sides:
            yield turn, name


def edit(folder, options):
    """Return the seconds of each side for one edit, by the side's name."""
    sides = {"ours": ((*UP, "--stale"), {"cluster.toml": EACH})}
    if not options.alone:
        sides["Snakemake"] = ("snakemake", f"--cores={PARALLEL}"), {"Snakefile": SNAKEFILE}
    for name, (words, files) in sides.items():
        project = new_project(folder / name, files | {"count.sh": COUNT}, options.files)
        seconds, _ = measured(words, project, folder / name)
        print(f"  {name} has processed all {options.files} files in {seconds:.1f} s", flush=True)
    times = defaultdict(list)
    for turn, name in in_turns(sides, options.turns):
        home = folder / name
        (home / "witness").unlink()
        (home / "project/texts/0.txt").write_text(TEXT + "more " * (turn + 1))
        times[name].append(measured(sides[name][0], home / "project", home)[0])
        assert (home / "witness").read_text() == "texts/0.txt\n", "other tasks have run"
        merged = words_in([home / "project/outputs/merge-0/all"])
        assert sum(merged) == WORDS * options.files + turn + 1, "the merge is out of date"
    return times, {}


def shards(folder, options):
    """Return the seconds and the memory of each side for all files, by the side's name."""
    project = new_project(folder, {"cluster.toml": SHARDED}, options.small_files)
    sides = {"ours": UP}
    if not options.alone:
        sides["GNU parallel"] = "sh", "-c", BY_PARALLEL.format(PARALLEL, "")
        sides["parallel -X"] = "sh", "-c", BY_PARALLEL.format(PARALLEL, "-X")
    times, memory = defaultdict(list), defaultdict(list)
    for _, name in in_turns(sides, options.turns):
        seconds, megabytes = measured(sides[name], project, folder / "home", samples=True)
        times[name].append(seconds)
        memory[name].append(megabytes)
        counted = words_in([*project.glob("outputs/count-*/words"), *folder.glob("home/words")])
        assert counted == [WORDS] * options.small_files, "not every file was counted once"
        shutil.rmtree(folder / "home")  # The next turn must find no hashes and no results.
        shutil.rmtree(project / "outputs", ignore_errors=True)
    return times, memory


PARTS = {
    "edit": (edit, "one edit among {files} files", "Snakemake", "snakemake", EDIT_AIM),
    "shards": (shards, "{small_files} files in 16 shards", "GNU parallel", "parallel", SHARDS_AIM),
}
"""The measurement, its title, the peer's name and command, and the aim as a multiple of its time."""


def report(times, memory, peer, aim):
    """Print a part's figures, and return whether they meet the aims."""
    medians = {name: statistics.median(values) for name, values in times.items()}
    for name, values in times.items():
        size = f", at most {max(memory[name]):.0f} MB" if memory else ""
        print(f"  {name:14}{medians[name]:8.2f} s ({min(values):.2f} to {max(values):.2f}){size}")
    verdicts = {}
    if peer in medians:
        ratio = medians["ours"] / medians[peer]
        verdicts[f"{ratio:.2f} times the time of {peer}, aim below {aim:g}"] = ratio < aim
    if memory:
        verdicts[f"memory, aim {MEMORY_AIM_MB} MB"] = max(memory["ours"]) <= MEMORY_AIM_MB
    for text, is_met in verdicts.items():
        print(f"  {text}: {'met' if is_met else 'MISSED'}", flush=True)
    return all(verdicts.values())


def main():
    parser = parser_of(".folder_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--files", type=int, default=2000, help="for the part `edit`")
    parser.add_argument("--small-files", type=int, default=100_000, help="for the part `shards`")
    parser.add_argument("--turns", type=int, default=3, help="runs of each side")
    parser.add_argument("--alone", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    if min(options.files, options.small_files, options.turns) <= 0:
        parser.error("--files, --small-files and --turns must be above 0")
    chosen = [PARTS[part] for part in options.parts or PARTS]
    for _, _, peer, command, _ in chosen:
        if not (options.alone or shutil.which(command)):
            parser.error(f"`{command}` is not on the PATH; install {peer}")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed program is compiled already.
    are_met = []
    for measure, title, peer, _, aim in chosen:
        print(f"{title.format(**vars(options))}, median of {options.turns} (range)", flush=True)
        with tempfile.TemporaryDirectory(prefix="folder-costs-") as folder:
            are_met.append(report(*measure(Path(folder), options), peer, aim))
    return int(not all(are_met))


if __name__ == "__main__":
    sys.exit(main())
