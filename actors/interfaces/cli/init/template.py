"""Makes the text of a first shape file."""

import json
import re

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.init.discovery import DiscoveredDependencies
from cluster_reconciler.executors.origins import OUTPUTS_TO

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
{place}{software}{inputs}
env = {{ GREETING = "hello" }}
# Beside PATH, HOME and the like, a node gets only the variables that are named here.  To pass on
# one of yours, write MODE = "plain-env:MODE".  For a secret, write "env:API_KEY" or "file:key.txt".
# ready = {{ output = "hello" }}   # when a node is running; or port = 8000, or command = "..."
# stop_time = "10s"              # how long it may take to end after TERM, before it is killed

# These nodes run until you stop them.  For work that ends, such as a training, remove this file
# and use `init --job`.
"""
_JOB = """\
{provider}
# A job is done when its command exits with 0.  It is tried up to four times.
[groups.worker]
command = {command}
{kind}{place}{software}{inputs}{outputs}
# max_failures = 3           # once so many tasks of a sweep have failed, the rest are skipped
# time_limit = "12h"         # of one try
# Beside PATH, HOME and the like, a node gets only the variables that are named here.
# "plain-env:" passes on a setting from your shell, and "env:" a secret:
# env = {{ BATCH = "32", LR = "plain-env:LR", API_KEY = "env:MY_API_KEY" }}
"""
_MAKES_A_JOB = """\
restart = "on-failure"       # makes the group a job; not needed once it has outputs
"""
_WORKDIR = """\
workdir = "."                # runs in this folder, so its files stay here
{reload}
# For a sweep, another machine or `install`, use copy in place of workdir.
"""
_RELOAD = """\
# The nodes read these files in place, so `apply` sees no change there.  `restart worker` loads one.
"""

KEEP_CACHE_DAYS = 7
_Line = tuple[str, str]
"""A line of TOML, and its comment."""


def shape_file_text(
    name: str,
    command: str,
    inputs: dict[str, str],
    outputs_to: str,
    options: Options,
    found: DiscoveredDependencies,
) -> str:
    """Return the shape file's text.  Without `--host`, the SSH settings are commented out."""
    is_remote = bool(options.hosts)
    hosts = _toml_value(options.hosts or ["gpu1"])
    provider = [
        ("[providers.ssh]", "`ssh HOST true` must work without a prompt"),
        (f"hosts = {hosts}", "each runs one node at a time, or as many as `slots` says"),
        (
            f'keep_cache = "{KEEP_CACHE_DAYS}d"',
            "uploads stay on the hosts, so `up` sends only changed files",
        ),
    ]
    place = [
        ('provider = "ssh"', "runs on the hosts above"),
        ('copy = "."', "each node gets a copy of this folder, without what Git ignores"),
    ]
    workdir = _WORKDIR.format(reload="" if options.job else _RELOAD)
    return (_HEAD + (_JOB if options.job else _SERVICE)).format(
        name=name,
        command=_toml_value(command),
        count=len(options.hosts) or 2,
        kind="" if options.outputs else _MAKES_A_JOB,
        provider=_format_toml_lines(provider, is_active=is_remote),
        place=("" if is_remote else workdir) + _format_toml_lines(place, is_active=is_remote),
        # For a local run, write `requirements` and `install` as comments, because the command may
        # rely on the Python environment that the user has activated.
        software=_format_toml_lines(_requirements_and_install_lines(found), is_active=is_remote),
        inputs=_format_toml_lines(_inputs_toml_lines(inputs, options), is_active=bool(inputs)),
        outputs=_format_toml_lines(
            _outputs_toml_lines(options, outputs_to), is_active=bool(options.outputs)
        ),
    )


def _requirements_and_install_lines(found: DiscoveredDependencies) -> list[_Line]:
    """Return the new shape file's lines about packages to install, as (TOML, comment) pairs."""
    lines = []
    if found.requirements:
        about = "a Python environment, built once on each host"
        lines.append((f"requirements = {_toml_value(found.requirements)}", about))
    about = "the node's copy and its dependencies, as by pip install -e"
    if found.forks:
        folders = [".", *found.forks] if found.needs_install else [*found.forks]
        lines.append((f"install = {_toml_value(folders)}", about))
    elif found.needs_install:
        lines.append(('install = "."', about))
    return lines


def _inputs_toml_lines(inputs: dict[str, str], options: Options) -> list[_Line]:
    """Return the `inputs` line for the new shape file, as (TOML, comment), if it needs one."""
    pairs = (
        f"{_toml_key(name)} = {_toml_value(path)}"
        for name, path in (inputs or {"data": "data"}).items()
    )
    line = f"inputs = {{ {', '.join(pairs)} }}"
    if options.job:
        return [(line, "what it reads: after an edit there, `up --stale` runs it again")]
    return [(line, "the data that each node gets")] if inputs else []


def _outputs_toml_lines(options: Options, folder: str) -> list[_Line]:
    """Return the new shape file's lines about outputs, as (TOML, comment) pairs."""
    paths = _toml_value(options.outputs or ["model.pt"])
    lines = [(f"outputs = {paths}", f"fetched to {folder}/worker-0/ at the end")]
    if folder != OUTPUTS_TO:
        about = f"keeps results apart from the files that Git tracks in {OUTPUTS_TO}/"
        lines.append((f"outputs_to = {_toml_value(folder)}", about))
    return lines


def _format_toml_lines(lines: list[_Line], *, is_active: bool) -> str:
    """Format (TOML, comment) pairs as lines, which are commented out unless `is_active` is set."""
    prefix = "" if is_active else "# "
    return "".join(f"{prefix + line:27}  # {comment}\n" for line, comment in lines)


def _toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _toml_value(name)


def _toml_value(value: str | list[str]) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
