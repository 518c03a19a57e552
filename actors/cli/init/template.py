"""Makes the text of a first shape file."""

import json

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.init.discovery import Discovery

_HEAD = """\
#:schema ./cluster.schema.json
# Editors complete and check this file after: cluster-reconciler schema > cluster.schema.json

name = "{name}"  # each project needs a name of its own
"""
_SERVICE = """
{provider}
# A group is a number of identical nodes: worker-0, worker-1 and so on.
[groups.worker]
count = {count}
command = {command}
restart_on = "same-machine"  # a command that ends starts again where its files are
{place}{software}{outputs}
env = {{ GREETING = "hello" }}
# Beside PATH, HOME and the like, a node gets only the variables that are named here.  To pass on
# one of yours, or the content of a file, write API_KEY = "env:MY_API_KEY" or "file:key.txt".
# ready = {{ output = "hello" }}   # when a node is running; or port = 8000, or command = "..."
# stop_time = "10s"              # how long it may take to end after TERM, before it is killed
# max_unavailable = 1            # a change replaces so many nodes at a time, not all at once
# min_healthy_time = "5s"        # a change goes on only when a new node has stayed ready so long

# These nodes run until you stop them.  For work that ends, such as a training, remove this file
# and use `init --job`.
"""
_JOB = """\
unattended = "finish"  # a job that has started runs to its end, also without a reconciler

{provider}
[groups.worker]
command = {command}
restart = "on-failure"       # done when the command exits with 0; tried up to four times
{place}{software}{outputs}
# max_failures = 3           # once so many tasks of a sweep have failed, the rest are skipped
# inputs = {{ data = "data" }}   # what it reads: after an edit there, `up --stale` runs it again
# time_limit = "12h"         # of one try
# Beside PATH, HOME and the like, a node gets only the variables that are named here:
# env = {{ BATCH = "32", API_KEY = "env:MY_API_KEY" }}
"""
_WORKDIR = """\
workdir = "."                # runs in this folder, so its files stay here

# For a sweep, another machine or `install`, use copy in place of workdir.
"""

_Line = tuple[str, str]
"""A line of TOML, and its comment."""


def text_for(name: str, command: str, options: Options, found: Discovery) -> str:
    """Return the shape file.  Without a host, the lines for one are comments."""
    is_remote = bool(options.hosts)
    hosts = _toml(options.hosts or ["gpu1"])
    provider = [
        ("[providers.ssh]", "`ssh HOST true` must work without a prompt"),
        (f"hosts = {hosts}", "each runs one node at a time, or as many as `slots` says"),
    ]
    place = [
        ('provider = "ssh"', "runs on the hosts above"),
        ('copy = "."', "each node gets a copy of this folder, without what Git ignores"),
    ]
    return (_HEAD + (_JOB if options.job else _SERVICE)).format(
        name=name,
        command=_toml(command),
        count=len(options.hosts) or 2,
        provider=_block(provider, is_active=is_remote),
        place=("" if is_remote else _WORKDIR) + _block(place, is_active=is_remote),
        # A local command may rely on the environment that is active now.
        software=_block(_software(found), is_active=is_remote),
        outputs=_block(_outputs(options), is_active=bool(options.outputs)),
    )


def _software(found: Discovery) -> list[_Line]:
    lines = []
    if found.requirements:
        about = "a Python environment, built once on each host"
        lines.append((f"requirements = {_toml(found.requirements)}", about))
    if found.needs_install:
        lines.append(
            ('install = "."', "the node's copy and its dependencies, as by pip install -e")
        )
    return lines


def _outputs(options: Options) -> list[_Line]:
    paths = _toml(options.outputs or ["model.pt"])
    lines = [(f"outputs = {paths}", "fetched to outputs/worker-0/ at the end")]
    if options.job:
        about = "a job that exits with 0 without writing its outputs has failed"
        lines.append(('require_outputs = "written"', about))
    return lines


def _block(lines: list[_Line], *, is_active: bool) -> str:
    prefix = "" if is_active else "# "
    return "".join(f"{prefix + line:27}  # {comment}\n" for line, comment in lines)


def _toml(value: str | list[str]) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
