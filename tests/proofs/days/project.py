"""The user's project, and the witness of what its jobs have really read.  No product code."""

import os
from itertools import count

from msgspec import Struct

GROUPS = ("prepare", "trial", "best")
"""The steps, each after the one before it.  A task of `trial` is named by its row."""
ROWS = "abcd"

SCRIPT = """set -e
task=$1 number=1 got= continued=
while [ -e "$WITNESS/$task$number" ]; do number=$((number + 1)); done
mkfifo "$WITNESS/$task$number"
exec 3<>"$WITNESS/$task$number"
read data < data
made=code{code}-command$2-data$data-env$SETTING
mark=$task$number:$made
[ $task != prepare ] || mark=$task:$made
for file in outputs/*/result; do
    [ ! -e "$file" ] || {{ read line < "$file"; got="$got $line"; }}
done
if [ "$3" ]; then
    [ ! -e saved ] || read continued < saved
    echo "$continued $made" > saved
fi
echo "$task,$task$number,$mark,$got,$continued" >> "$WITNESS/starts"
read status <&3
[ $status = 0 ] || exit $status
echo $mark > result
echo '{{"mark": "'$mark'"}}' > summary.json
"""


class Start(Struct, frozen=True):
    """What one start of a job has read, in the job's own words."""

    task: str
    gate: str
    mark: str
    """The content of its result.  Only `prepare` gives the same result when it is repeated."""
    got: frozenset[str]
    """The marks of the previous step's results."""
    versions: frozenset[str]
    """The versions of its sources, and of those of the tries whose checkpoint it found."""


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
            task, gate, mark, got, continued = line.split(",")
            versions = frozenset([mark.partition(":")[2], *continued.split()])
            starts.append(Start(task, gate, mark, frozenset(got.split()), versions))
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
    """Writes the files of three steps into the current folder, and knows their versions."""

    def __init__(self, random, root):
        self._root = root
        self.folders = (root / f"project-{number}" for number in count())
        self.rows = random.sample(ROWS, 2)
        self.parallel = random.choice([1, 2, 4, 4])
        self.has_checkpoints = random.random() < 0.4
        self.provider = 1
        self.versions = {
            (part, group): 1 for part in ("code", "command", "data", "env") for group in GROUPS
        }

    def tasks(self, groups=GROUPS):
        return [task for group in groups for task in (self.rows if group == "trial" else [group])]

    def before(self, task):
        """Return the tasks whose outputs this task gets."""
        return self.tasks(GROUPS[: GROUPS.index(group_of(task))][-1:])

    def version_of(self, task):
        """Return what the task would read if it started now."""
        own = (key for key in self.versions if key[1] == group_of(task))
        return "-".join(f"{key[0]}{self.versions[key]}" for key in own)

    def files(self):
        """Return the text of each file by its path."""
        files = {}
        lines = ["name = 'days'", "unattended = '1h'", f"[providers.place{self.provider}]"]
        lines += ["kind = 'process'", f"state_dir = '{self._root}/state/place{self.provider}'"]
        for number, group in enumerate(GROUPS):
            files[f"{group}/job.sh"] = SCRIPT.format(code=self.versions["code", group])
            files[f"{group}.data"] = f"{self.versions['data', group]}\n"
            files[f"{group}.env"] = f"SETTING={self.versions['env', group]}\n"
            saves = self.has_checkpoints and group == "trial"
            task = "$row" if group == "trial" else group
            lines += [
                f"[groups.{group}]",
                f"command = 'sh job.sh {task} {self.versions['command', group]}{' save' * saves}'",
                f"provider = 'place{self.provider}'",
                f"copy = '{group}'",
                f"inputs.data = '{group}.data'",
                f"env_file = '{group}.env'",
                f"env.WITNESS = '{self._root}/witness'",
                f"after = {[*GROUPS[:number][-1:]]}",
                "restart = 'never'",
                "outputs = ['result']",
                "summary = 'summary.json'",
                *["checkpoints = ['saved']"] * saves,
                *[f"matrix.row = {self.rows}", f"parallel = {self.parallel}"] * (group == "trial"),
            ]
        return files | {"cluster.toml": "\n".join(lines)}
