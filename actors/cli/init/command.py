"""The subcommand `init`: writes a first shape file."""

import re
import shlex
import sys
from collections.abc import Iterator
from itertools import chain, count
from pathlib import Path

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.cli.init.discovery import Discovery, discover
from cluster_reconciler.actors.cli.init.template import text_for
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.usage import PROGRAM
from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.shapes.shape_file import Loading, load
from cluster_reconciler.actors.shapes.syntax.command_words import expandable, is_code
from cluster_reconciler.executors.kinds.paths import HOME
from cluster_reconciler.executors.node.files import KEPT_BYTES_MAX, KEPT_MAX
from cluster_reconciler.executors.providers.ssh.host_list import HostsError, hosts_in, login_of
from cluster_reconciler.executors.text import quoted, some
from cluster_reconciler.messages.lifecycle import why_no_output

_COMMAND = 'while true; do echo "$GREETING from $CLUSTER_RECONCILER_NODE"; sleep 5; done'
_JOB_COMMAND = 'echo "hello from $CLUSTER_RECONCILER_NODE"'
_NAMED_MAX = 12


def init(options: Options, output: Output) -> int:
    """Write a starter `cluster.toml` in the current directory.  Return exit code 2 if it exists."""
    if refusals := [*_refused_hosts(options.hosts), *_refused_outputs(options.outputs)]:
        output.inform_escaped(*refusals)
        return INVALID
    found = discover(Path.cwd())
    text = text_for(_project_name(), _command_of(options), options, found)
    try:
        with open(PROJECT_FILE, "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        output.inform(f"{PROJECT_FILE} is there already: edit it, or move it away and try again")
        return INVALID
    loading = load(PROJECT_FILE)
    if obstacles := _obstacles(options, found, loading):
        output.data(f"{PROJECT_FILE} is written, but cannot run yet")
    else:
        output.data(
            f"{PROJECT_FILE} is written; `{PROGRAM} up --logs` runs it and shows its output"
        )
    choices = _choices(options, found) if options.hosts else _offers(found)
    output.inform_escaped(*choices, *_alternatives(found), *_fate_of_files(options), *obstacles)
    for caution in loading.cautions:
        if caution.path.endswith((".command", ".install")):
            output.inform_escaped(str(caution))
    return DONE


def _refused_hosts(entries: list[str]) -> Iterator[str]:
    try:
        logins = [login_of(host) for entry in entries for host in hosts_in(entry)]
    except HostsError as error:
        yield f"--host: expected {error.expected}, found {error.found}"
        return
    if len({*logins}) < len(logins):
        yield "--host: a host is named twice; name it once, and set `slots` in the file"


def _refused_outputs(paths: list[str]) -> Iterator[str]:
    for path in paths:
        why = why_no_output(HOME.sub("~/", path))
        if not path.isprintable():
            why = "it has a character that cannot be printed"
        if why:
            yield f"--outputs {quoted(path)}: {why}; give a relative path such as model.pt"


def _obstacles(options: Options, found: Discovery, loading: Loading) -> list[str]:
    """Return the reasons why `up` would refuse the new file."""
    if options.hosts and found.requirements in found.problems:
        return [_problem_of(found.requirements, found)]
    if options.hosts:
        return [str(fault) for fault in loading.faults]
    if sys.platform != "linux":
        return ["nodes on this machine need Linux; remove the file, and use `init --host HOST`"]
    return []


def _choices(options: Options, found: Discovery) -> Iterator[str]:
    """Say what the lines for a host do."""
    yield f"it runs on {some(options.hosts)}, in a copy of this folder without what Git ignores"
    if folders := [*map(quoted, found.installed_by_file)]:
        yield f"requirements: {found.requirements}, which also installs {some(folders)}"
    elif found.requirements:
        yield f"requirements: {found.requirements}"
    if found.needs_install:
        yield "install: this project, with the dependencies that it declares"


def _offers(found: Discovery) -> Iterator[str]:
    """Say what the lines that are comments would do."""
    if found.requirements in found.problems:
        yield _problem_of(found.requirements, found)
    elif found.requirements:
        yield f"to install {found.requirements} on each host, uncomment the line `requirements`"
    if found.installed_by_file:
        yield "that file installs folders, so it needs `copy` in place of `workdir`"
    if found.needs_install:
        yield "to install this project, uncomment `install` and `copy`, and remove `workdir`"


def _alternatives(found: Discovery) -> Iterator[str]:
    """Say what was not chosen, or that there was nothing to choose."""
    if not (found.requirements or found.needs_install):
        cause = "found no file for `requirements` and no package for `install`"
        yield f"{cause}, so the command gets only the programs that its machine has"
    yield from (_problem_of(name, found) for name in found.problems if name != found.requirements)
    if found.has_poetry_lock and found.needs_install:
        yield "poetry.lock is not read; for its pins, give `requirements` a file of `poetry export`"
    if found.other_files:
        instead = " instead" if found.requirements else ""
        yield f"`requirements` may name {some(found.other_files, _NAMED_MAX)}{instead}"
    if found.extras:
        yield f'to add an extra, write install = ".[NAME]"; it has {some(found.extras, _NAMED_MAX)}'
    if found.inner_packages:
        yield f"`install` may also list the packages in {some(found.inner_packages, _NAMED_MAX)}"


def _problem_of(name: str, found: Discovery) -> str:
    problem = found.problems[name]
    return f"`requirements` cannot use {name} yet: {problem.cause}; {problem.remedy}"


def _fate_of_files(options: Options) -> Iterator[str]:
    if options.outputs and options.job:
        yield f"outputs: the job must write {some(options.outputs)}, for outputs/worker-0/"
    elif options.outputs:
        yield f"outputs: {some(options.outputs)}, fetched to outputs/NODE/ when a node is stopped"
    elif options.hosts and options.job:
        limit = f"{KEPT_MAX} such folders or {KEPT_BYTES_MAX // 10**9} GB"
        yield (
            "without --outputs, the new files of a job that succeeds stay on the host, and `up` "
            f"prints how to fetch them; once the host keeps {limit}, further ones are deleted"
        )
    elif options.hosts:
        yield (
            "without --outputs, new files stay on the host only until their node is removed; "
            f"`{PROGRAM} cp worker-0:FILE .` fetches one"
        )


def _command_of(options: Options) -> str:
    words = options.command[1:] if options.command[:1] == ["--"] else options.command
    # A single word may be a whole shell command, so it must not be quoted.
    typed = words[0] if len(words) == 1 else _line_of(words)
    return typed or (_JOB_COMMAND if options.job else _COMMAND)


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
