"""The subcommand `init`: writes a first shape file."""

import json
import re
import shlex
from itertools import chain, count
from pathlib import Path

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.usage import PROGRAM
from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.shapes.checks.requirements import files_in
from cluster_reconciler.actors.shapes.syntax.command_words import expandable, is_code
from cluster_reconciler.executors.requirements import UnusableRequirements
from cluster_reconciler.executors.text import printable

_COMMAND = 'while true; do echo "$GREETING from $CLUSTER_RECONCILER_NODE"; sleep 5; done'
_JOB_COMMAND = 'echo "hello from $CLUSTER_RECONCILER_NODE"'
_HEAD = """\
#:schema ./cluster.schema.json
# Editors complete and check this file after: cluster-reconciler schema > cluster.schema.json

name = "{name}"  # each project needs a name of its own
"""
_REQUIREMENTS = '# requirements = "{}"   # a Python environment, built once on each host\n'
_SERVICE = """
# A group is a number of identical nodes: worker-0, worker-1 and so on.
[groups.worker]
count = 2
command = {command}
workdir = "."                # nodes start in this folder; with copy = "." each has its own
restart_on = "same-machine"  # a command that ends starts again where its files are
env = {{ GREETING = "hello" }}
# Beside PATH, HOME and the like, a node gets only the variables that are named here.  To pass on
# one of yours, or the content of a file, write API_KEY = "env:MY_API_KEY" or "file:key.txt".
{requirements}\
# ready = {{ output = "hello" }}   # when a node is running; or port = 8000, or command = "..."
# stop_time = "10s"              # how long it may take to end after TERM, before it is killed
# max_unavailable = 1            # a change replaces so many nodes at a time, not all at once
# min_healthy_time = "5s"        # a change goes on only when a new node has stayed ready so long

# These nodes run until you stop them.  For work that ends, such as a training, remove this file
# and use `init --job`.
"""
_JOB = """\
unattended = "finish"  # a job that has started runs to its end, also without a reconciler

[groups.worker]
command = {command}
restart = "on-failure"       # done when the command exits with 0; tried up to four times
workdir = "."                # runs in this folder, so its results stay here

# For a sweep or another machine, use the next two lines in place of workdir.  Each node then runs
# in a copy of this folder, which is removed at the end: only the files in `outputs` are kept.
# copy = "."
# outputs = ["model.pt"]     # fetched to outputs/worker-0/

# require_outputs = "written"  # a job that exits with 0 without writing its outputs has failed
# max_failures = 3           # once so many tasks of a sweep have failed, the rest are skipped

{requirements}\
# inputs = {{ data = "data" }}   # what it reads: after an edit there, `up --stale` runs it again
# time_limit = "12h"         # of one try
# Beside PATH, HOME and the like, a node gets only the variables that are named here:
# env = {{ BATCH = "32", API_KEY = "env:MY_API_KEY" }}
"""


def init(options: Options, output: Output) -> int:
    """Write a starter `cluster.toml` in the current directory.  Return exit code 2 if it exists."""
    words = options.command[1:] if options.command[:1] == ["--"] else options.command
    # A single word may be a whole shell command, so it must not be quoted.
    typed = words[0] if len(words) == 1 else _line_of(words)
    command = typed or (_JOB_COMMAND if options.job else _COMMAND)
    written = json.dumps(command, ensure_ascii=False).replace("\x7f", "\\u007f")
    found = files_in(Path.cwd())
    # The line stays a comment, since the command may rely on the environment that is active now.
    line = _REQUIREMENTS.format(next(iter(found), "requirements.txt"))
    try:
        with open(PROJECT_FILE, "x", encoding="utf-8") as file:
            text = _HEAD + (_JOB if options.job else _SERVICE)
            file.write(text.format(name=_project_name(), command=written, requirements=line))
    except FileExistsError:
        output.inform(f"{PROJECT_FILE} is there already: edit it, or move it away and try again")
        return INVALID
    output.data(f"{PROJECT_FILE} is written; `{PROGRAM} up --logs` runs it and shows its output")
    for text in _advice_on(found):
        output.inform(printable(text))
    return DONE


def _advice_on(found: dict[str, UnusableRequirements | None]) -> list[str]:
    """Return the lines that tell how to use the project's lists of packages."""
    lines = []
    for index, (name, problem) in enumerate(found.items()):
        if problem:
            lines.append(f"`requirements` cannot use {name} yet: {problem.cause}; {problem.remedy}")
        elif index == 0:
            lines.append(f"to install {name} on each host, uncomment the line `requirements`")
        else:
            lines.append(f"that line may name {name} instead")
    return lines


def _line_of(words: list[str]) -> str:
    """Join a command's words so that the shell expands `$name`, as a `matrix` needs it."""
    return " ".join(
        shlex.quote(word) if is_code(word, words[:index]) else expandable(word)
        for index, word in enumerate(words)
    )


def _project_name() -> str:
    """Return a run name based on the directory's name, with a number added if it is taken."""
    here = Path.cwd()
    name = re.sub(r"[^\w.-]+", "-", here.name).strip(".-")[:60] or "cluster"
    origins = (folder.origin() for folder in (*run_folders(), *ended_runs()))
    taken = {origin.name for origin in origins if here not in origin.directories}
    names = chain([name], (f"{name}-{number}" for number in count(2)))
    return next(candidate for candidate in names if candidate not in taken)
