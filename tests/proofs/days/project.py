"""The user's project, and the witness of what its jobs have really read.  No product code."""

import json
import os

from msgspec import Struct

NAME = "days"
GROUPS = ("prepare", "trial", "best")
"""The steps, in the order of their dependencies.  A task of `trial` is named by its row."""
ROWS = "abcd"
AFTER = {"trial": [["prepare"], []], "best": [["trial"], ["prepare", "trial"], ["prepare"], []]}
"""The values that the user gives to `after`."""
KEYS = ("row_files", "retries", "require_outputs", "max_failures")
"""The keys that only some grids have."""
SAMPLES = {"a": "samples/a", "b": "samples/b", "c": "samples/cd", "d": "samples/cd"}
"""The file of each row, with `row_files`."""

SUCCESS = "0"
FAILURE = "1"
EMPTY = "empty"
"""Makes a job exit with 0, but without its `result`."""
SPOILS = ("overwrite", "rename")
"""Make a job do this to its own file, and then exit with a code that is tried again."""

SCRIPT = """set -e
task=$1 number=1 got= used= continued= own= left=
while [ -e "$WITNESS/$task$number" ]; do number=$((number + 1)); done
mkfifo "$WITNESS/$task$number"
exec 3<>"$WITNESS/$task$number"
read data < data
made=code{code}-command$2-data$data-env$SETTING
if [ "$sample" ]; then
    for file in samples/*; do
        [ ! -e "$file" ] || {{ read line < "$file"; own="$own$file=$line"; }}
    done
    made=$made-$own
fi
mark=$task$number:$made
[ $task != {repeatable} ] || mark=$task:$made
for folder in outputs/*; do
    [ ! -e "$folder/result" ] || {{ read line < "$folder/result"; got="$got+$line"; }}
    [ ! -e "$folder/value" ] || {{ read line < "$folder/value"; used="$used $line"; }}
done
value="$task:$made $used"
if [ "$3" ]; then
    [ ! -e saved ] || IFS=, read continued learned < saved
    value="$learned $value"
    echo "$continued $made$got,$value" > saved
fi
[ -e result ] || [ ! -e value ] || read left < value
echo "$task,$task$number,$mark,$made$got,$continued,$own,$left" >> "$WITNESS/starts"
read status <&3
case $status in
    0) echo $mark > result ;;
    empty) value=$made$got ;;
    overwrite) [ -z "$sample" ] || echo 0 > $sample; exit 75 ;;
    rename) [ -z "$sample" ] || mv $sample unpacked; exit 75 ;;
    *) exit $status ;;
esac
echo $value > value
echo '{{"mark": "'$mark'"}}' > summary.json
"""
"""The code of every job.  It leaves two files.

`result` tells this execution from others.  `value` is deterministic: as a set of words, it is all
that went into the result, also through earlier steps and through checkpoints.
"""


class Reading(Struct, frozen=True):
    """What one try of a job has read."""

    version: str
    """The versions of its own sources."""
    got: frozenset[str]
    """The marks of the earlier steps' results."""

    @classmethod
    def parse(cls, text):
        version, *got = text.split("+")
        return cls(version, frozenset(got))

    def __repr__(self):
        return " + ".join([self.version, *sorted(self.got)])


class Start(Struct, frozen=True):
    """One start of a job, in the job's own words."""

    task: str
    gate: str
    mark: str
    """The content of its result.  Only `prepare` may give the same result when it is repeated."""
    read: Reading
    continued: frozenset[Reading]
    """What the tries have read whose checkpoint it found."""
    own: str
    """The names and contents of the files of `row_files` that it found."""
    partial: Reading | None
    """What the failed try has read whose partial outputs it found."""


def task_of(node, values):
    """Return the task of a node, given its settings or its row in the table of results."""
    return values.get("row") or values.get("function") or node.partition("-")[0]


def group_of(task):
    return task if task in GROUPS else "trial"


class Witness:
    """Lists the starts of jobs.  Each job waits at a named pipe until it is given an exit code."""

    def __init__(self, folder):
        self.folder = folder
        folder.mkdir()
        (folder / "starts").touch()

    def starts(self):
        starts = []
        for line in (self.folder / "starts").read_text().split("\n")[:-1]:
            task, gate, mark, read, continued, own, left = line.split(",")
            tries = frozenset(map(Reading.parse, continued.split()))
            partial = Reading.parse(left) if left else None
            starts.append(Start(task, gate, mark, Reading.parse(read), tries, own, partial))
        return starts

    def waiting(self):
        waiting = (start for start in self.starts() if self._send(start, ""))
        return sorted(waiting, key=lambda start: start.gate)

    def release(self, start, code):
        assert self._send(start, f"{code}\n"), f"{start.gate} was stopped for no reason"

    def _send(self, start, text):
        try:
            gate = os.open(self.folder / start.gate, os.O_WRONLY | os.O_NONBLOCK)
        except OSError:
            return False
        os.write(gate, text.encode())
        os.close(gate)
        return True


class Project:
    """Describes the files of a project with these groups, and knows their versions."""

    def __init__(self, random, root, groups, keys, *, has_file):
        self._root = root
        self.groups = groups
        self.has_file = has_file
        """Whether the shape is in `cluster.toml`, and not in a program or a command."""
        self._folders = 0
        self.rows = random.sample(ROWS, 2)
        self.parallel = random.choice([1, 2, 4, 4])
        self.has_checkpoints = random.random() < 0.4
        self.has_random_split = random.random() < 0.3
        """Whether `prepare` gives other files each time."""
        self.after = {group: [] for group in groups}
        if groups == GROUPS:
            self.after["trial"] = ["prepare"]
            self.after["best"] = random.choice(AFTER["best"][:2])
        self.provider = 1
        self.versions = {
            (part, group): 1 for part in ("code", "command", "data", "env") for group in groups
        }
        self.keys = keys
        """Those of `KEYS` that this user knows."""
        self.samples = {file: [1] for file in SAMPLES.values() if "row_files" in keys}
        """The versions that each file of a row has had."""
        self.requires_outputs = "require_outputs" in keys
        self.max_failures = None
        if "max_failures" in keys:  # It matters only while tasks are queued.
            self.max_failures = random.choice([1, 1, 2])
            self.parallel = random.choice([1, 1, 2])
            self.rows = random.sample(ROWS, 4)

    def __str__(self):
        traits = ["checkpoints"] * self.has_checkpoints + ["a random split"] * self.has_random_split
        traits += [f"{key} = {value}" for key, value in self._optional_keys().items()]
        return f"rows {self.rows}, parallel {self.parallel}, after {self.after}, with {traits}"

    def new_folder(self):
        """Return a path for the project that no folder has had."""
        self._folders += 1
        return self._root / f"project-{self._folders}"

    def tasks(self):
        return self._tasks_of(self.groups)

    def _tasks_of(self, groups):
        return [task for group in groups for task in (self.rows if group == "trial" else [group])]

    def before(self, task):
        """Return the tasks whose outputs this task gets."""
        return self._tasks_of(self.after[group_of(task)])

    def after_the_grid(self):
        """Return the tasks that get the outputs of the grid."""
        return {group for group in self.groups if "trial" in self.after[group]}

    def version_of(self, task):
        """Return what the task would read if it started now."""
        own = (key for key in self.versions if key[1] == group_of(task))
        parts = [f"{key[0]}{self.versions[key]}" for key in own]
        if file := self.own_file(task):
            parts.append(f"{file}={self.samples[file][-1]}")
        return "-".join(parts)

    def own_file(self, task):
        return SAMPLES.get(task) if self.samples else None

    def ends_of(self, task):
        """Return the ways in which a try can end.  Those that are listed twice are more likely."""
        ends = [SUCCESS, SUCCESS, FAILURE]
        if task in ROWS and self.requires_outputs:
            ends += [EMPTY, EMPTY]
        if task in ROWS and "retries" in self.keys:
            ends += SPOILS
        return ends

    def fresh_value(self, task, left_out):
        """Return the words that a run from scratch writes to the task's file `value`."""
        steps = (step for step in self.before(task) if step not in left_out)
        used = (self.fresh_value(step, left_out) for step in steps)
        return {f"{task}:{self.version_of(task)}"}.union(*used)

    def words_of(self, group, task):
        """Return the command of a task."""
        saves = self.has_checkpoints and group == "trial"
        return ["sh", "job.sh", task, str(self.versions["command", group]), *["save"] * saves]

    def keys_of(self, group):
        """Return the keys of a group, except for its provider."""
        keys = {
            "command": " ".join(self.words_of(group, "$row" if group == "trial" else group)),
            "copy": group,
            "inputs": {"data": f"{group}.data"},
            "env_file": f"{group}.env",
            "env": {"WITNESS": f"{self._root}/witness"},
            "after": self.after[group],
            "restart": "never",
            "outputs": ["result", "value"],
            "summary": "summary.json",
            "shape": {"options": {"join_after": "10ms"}},
        }
        if group == "trial":
            keys["matrix"] = {"row": self.rows}
            keys["parallel"] = self.parallel
            keys |= self._optional_keys()
        if group == "trial" and self.samples:
            rows = [{"row": row, "sample": SAMPLES[row]} for row in self.rows]
            keys["matrix"] = "rows.csv" if self.has_file else rows
        if group == "trial" and self.has_checkpoints:
            keys["checkpoints"] = ["saved"]
        return keys

    def _optional_keys(self):
        keys = {}
        if self.samples:
            keys["row_files"] = ["sample"]
        if "retries" in self.keys:
            keys |= {"restart": "on-failure", "retries": 100, "final_exit_codes": [int(FAILURE)]}
        if "require_outputs" in self.keys:
            keys["require_outputs"] = self.requires_outputs
        if self.max_failures:
            keys["max_failures"] = self.max_failures
        return keys

    def files(self):
        """Return the text of each file by its path."""
        files = {file: f"{versions[-1]}\n" for file, versions in self.samples.items()}
        if self.samples:
            lines = (f"{row},{SAMPLES[row]}\n" for row in self.rows)
            files["rows.csv"] = "row,sample\n" + "".join(lines)
        repeatable = "nothing" if self.has_random_split else "prepare"
        for group in self.groups:
            code = self.versions["code", group]
            files[f"{group}/job.sh"] = SCRIPT.format(code=code, repeatable=repeatable)
            files[f"{group}.data"] = f"{self.versions['data', group]}\n"
            files[f"{group}.env"] = f"SETTING={self.versions['env', group]}\n"
        if self.has_file:
            files["cluster.toml"] = "\n".join(self._shape_lines())
        return files

    def _shape_lines(self):
        provider = f"place{self.provider}"
        yield from (f"name = '{NAME}'", "unattended = '1h'", f"[providers.{provider}]")
        yield from ("kind = 'process'", f"state_dir = '{self._root}/state/{provider}'")
        for group in self.groups:
            yield from (f"[groups.{group}]", f"provider = '{provider}'")
            yield from _assignments(self.keys_of(group))


def _assignments(table):
    """Yield the lines of TOML for a table, with dotted keys for the tables in it."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from (f"{key}.{line}" for line in _assignments(value))
        else:
            yield f"{key} = {json.dumps(value)}"
