"""Starts the script of a habit, with this build or a released one."""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.kits.waiting import DEADLINE_S

SHARED = "both the script and its calls change"
MAIN = """
if __name__ == "__main__":
    import json, os
    from cluster_reconciler import ClusterExecutor

    with ClusterExecutor("habit", resume="stale", {keys}) as pool:
        futures = [pool.submit(f, x) for x in {inputs}]
    theirs = [repr(future.exception() or future.result()) for future in futures]
    written = [os.stat(future.outputs + "/call.outcome").st_mtime_ns for future in futures]
    ours = [repr(f(x)) for x in {inputs}]
    has_raised = any(future.exception() for future in futures)
    print(json.dumps(dict(theirs=theirs, ours=ours, written=written, has_raised=has_raised)))
"""


@dataclass(frozen=True)
class Started:
    theirs: list[str]
    """The values of the futures."""
    ours: list[str]
    """The values that the function gives in the script."""
    written: list[int]
    """When each outcome was written.  A call that runs again changes it."""
    has_raised: bool
    said: str

    @property
    def is_right(self):
        return self.theirs == self.ours

    @property
    def on_shared(self):
        """Return the warnings on variables that both the script and its calls change."""
        return [line for line in self.said.splitlines() if SHARED in line]

    @property
    def warns_of_repeats(self):
        return any("run again" in line for line in self.on_shared)


def start(habit, *, is_edited=False, preface="", folder=".", env=None):
    """Write the habit's project, and run its function through the executor and in the script."""

    def chosen(text):
        return re.sub(r"<(\w+)\|(\w+)>", r"\2" if is_edited else r"\1", text)

    inputs = (4, 5) if "random" in habit.script else (4,)
    script = f"{preface}{habit.script}\n{MAIN.format(keys=habit.keys, inputs=inputs)}"
    for name, text in {**habit.files, "script.py": script}.items():
        path = Path(folder, chosen(name))
        path.parent.mkdir(parents=True, exist_ok=True)
        if not (path.exists() and path.read_text() == chosen(text)):
            path.write_text(chosen(text))
    ended = subprocess.run(
        [sys.executable, "script.py", *chosen(habit.words).split()],
        cwd=folder,
        env=os.environ | (env or {}) | {name: chosen(value) for name, value in habit.env.items()},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return Started(**json.loads(ended.stdout), said=ended.stderr)
