"""The subcommand `init`: writes a first shape file."""

import os
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.interfaces.cli.init.discovery import (
    DiscoveredDependencies,
    discover_dependencies,
)
from cluster_reconciler.actors.interfaces.cli.init.subfolder import (
    parent_outputs_advice,
    parent_packages_advice,
)
from cluster_reconciler.actors.interfaces.cli.init.template import KEEP_CACHE_DAYS, shape_file_text
from cluster_reconciler.actors.interfaces.cli.input_options import (
    notices_on_stray_path,
    parse_inputs,
    relative_if_in_project,
)
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM
from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.shape_files.checks.left_out import (
    folders_with_placeholder,
    mkdir_for_output_folders,
)
from cluster_reconciler.actors.runs.shape_files.checks.unread_locks import (
    notices_on_ignored_lock_file,
)
from cluster_reconciler.actors.runs.shape_files.faults import Advice
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading, load
from cluster_reconciler.actors.runs.shape_files.syntax.command_words import (
    is_inline_script,
    quote_except_variables,
)
from cluster_reconciler.executors.kinds.paths import HOME
from cluster_reconciler.executors.origins import OUTPUTS_TO, RESULTS
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.ssh.host_list import (
    HostsError,
    expand_host_entry,
    host_comparison_key,
)
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.executors.sources.omissions import free_outputs_folder
from cluster_reconciler.executors.support.text import join_first_few, quoted
from cluster_reconciler.messages.lifecycle import why_invalid_input, why_invalid_output

_COMMAND = 'while true; do echo "$GREETING from $CLUSTER_RECONCILER_NODE"; sleep 5; done'
_JOB_COMMAND = 'echo "hello from $CLUSTER_RECONCILER_NODE"'
_IS_A_JOB = "it describes a job, which is done when its command exits with 0"
_IS_A_SERVICE = (
    "it describes a service, whose command starts again whenever it ends; "
    "for work that ends, such as a training, remove the file and use `init --job`"
)
_NAMED_MAX = 12


def init(options: Options, output: Output) -> int:
    """Write a starter `cluster.toml` in the current directory.  Return exit code 2 if it exists."""
    here = Path.cwd()
    # A group with outputs is a job.
    options.job = options.job or bool(options.outputs)
    if refusals := [
        *_host_option_errors(options.hosts),
        *_input_option_errors(options.inputs, here),
        *_output_option_errors(options, here),
    ]:
        output.inform_escaped(*refusals)
        return INVALID
    found = discover_dependencies(here)
    inputs = {
        name: relative_if_in_project(path, here)
        for name, path in parse_inputs(options.inputs, here).items()
    }
    command = _node_command(options)
    outputs_to = _choose_outputs_folder(here)
    if options.hosts and options.outputs:
        command = _prepend_output_mkdir(command, options.outputs, here, outputs_to)
    text = shape_file_text(_unused_run_name(), command, inputs, outputs_to, options, found)
    try:
        with open(PROJECT_FILE, "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        output.inform(f"{PROJECT_FILE} is there already: edit it, or move it away and try again")
        return INVALID
    loading = load(PROJECT_FILE).with_hazards_as_faults()
    strays = [*notices_on_stray_path(options, f"remove {PROJECT_FILE}, run `init` again and ")]
    if obstacles := _reasons_up_would_refuse(options, found, loading):
        output.data(f"{PROJECT_FILE} is written, but cannot run yet")
    elif strays:
        output.data(f"{PROJECT_FILE} is written, but its command is probably wrong")
    else:
        output.report(
            f"{PROJECT_FILE} is written; `{PROGRAM} up --logs` runs it and shows its output"
        )
    choices = (
        _remote_setting_notes(options, found) if options.hosts else _notes_on_commented_keys(found)
    )
    output.inform_escaped(
        *strays,
        _IS_A_JOB if options.job else _IS_A_SERVICE,
        *choices,
        *_notes_on_omitted_dependencies(options, found),
        *_notes_on_fetching_outputs(options, outputs_to),
        *obstacles,
    )
    for caution in loading.cautions:
        # An output that a manual run has left behind is no mistake.
        if not (isinstance(caution, Advice) and caution.path.endswith(".outputs")):
            output.inform_escaped(str(caution))
    return DONE


def _choose_outputs_folder(project: Path) -> str:
    """Return the default `outputs_to`, unless the project keeps files of its own in that folder.

    `copy` would leave those out.
    """
    usual = project / OUTPUTS_TO
    with suppress(OSError):
        if usual.is_dir() and not (usual / RESULTS).exists():
            tracked = map(Path, copied_files.tracked_paths(str(usual)))
            if any(path.name[0] != "." and not path.is_dir() for path in tracked):
                return free_outputs_folder(str(project))
    return OUTPUTS_TO


def _host_option_errors(entries: list[str]) -> Iterator[str]:
    """Yield an error message if a `--host` option is invalid or names a host twice."""
    try:
        logins = [
            host_comparison_key(host) for entry in entries for host in expand_host_entry(entry)
        ]
    except HostsError as error:
        yield f"--host: {error.expected}, found {error.found}"
        return
    if len({*logins}) < len(logins):
        yield "--host: a host is named twice; name it once, and set `slots` in the file"


def _input_option_errors(given: list[str], here: Path) -> Iterator[str]:
    """Yield an error message for each invalid `--inputs` option."""
    try:
        inputs = parse_inputs(given, here)
    except RequestRefused as refused:
        yield str(refused)
        return
    for name, source in inputs.items():
        path = relative_if_in_project(source, here)
        why = why_invalid_input(name, inputs.keys() - {name})
        if not (name + path).isprintable():
            why = "it has a character that cannot be printed"
        elif not os.path.exists(source):
            why = "it does not exist on this machine"
        if why:
            yield f"--inputs {quoted(path)}: {why}; name a file or folder with the data"


def _output_option_errors(options: Options, here: Path) -> Iterator[str]:
    """Yield an error message for each invalid path given with `--outputs`."""
    for path in options.outputs:
        remedy = "give a relative path such as model.pt"
        why = why_invalid_output(HOME.sub("~/", path))
        if not path.isprintable():
            why = "it has a character that cannot be printed"
        elif path.startswith("../"):
            remedy = parent_outputs_advice(here, options, _node_command(options)) or remedy
        if why:
            yield f"--outputs {quoted(path)}: {why}; {remedy}"


def _reasons_up_would_refuse(
    options: Options, found: DiscoveredDependencies, loading: Loading
) -> list[str]:
    """Return the reasons why `up` would reject the shape file that `init` has written."""
    if options.hosts and found.requirements in found.problems:
        return [_requirements_problem_text(found.requirements, found)]
    if not options.hosts and sys.platform != "linux":
        return ["nodes on this machine need Linux; remove the file, and use `init --host HOST`"]
    return [str(fault) for fault in loading.faults]


def _remote_setting_notes(options: Options, found: DiscoveredDependencies) -> Iterator[str]:
    """Explain the settings that `init --host` has written."""
    yield (
        f"it runs on {join_first_few(options.hosts)}, "
        "in a copy of this folder without what Git ignores"
    )
    yield (
        f"keep_cache: uploaded files stay on the host for {KEEP_CACHE_DAYS} days after a run; "
        "`gc --disk --yes` removes them"
    )
    if folders := [*map(quoted, found.installed_by_file)]:
        yield f"requirements: {found.requirements}, which also installs {join_first_few(folders)}"
    elif found.requirements:
        yield f"requirements: {found.requirements}"
    if found.needs_install:
        yield "install: this project, with the dependencies that it declares"
    if found.forks:
        yield f"install: {join_first_few(found.forks)}, which the project depends on"


def _notes_on_commented_keys(found: DiscoveredDependencies) -> Iterator[str]:
    """Yield hints on when to enable the keys that `init` has commented out in the shape file."""
    if found.requirements in found.problems:
        yield _requirements_problem_text(found.requirements, found)
    elif found.requirements:
        yield f"to install {found.requirements} on each host, uncomment the line `requirements`"
    if found.installed_by_file:
        yield (
            "the requirements file installs folders, "
            "so the group needs `copy` in place of `workdir`"
        )
    if found.needs_install or found.forks:
        packages = "this project" if found.needs_install else join_first_few(found.forks)
        yield f"to install {packages}, uncomment `install` and `copy`, and remove `workdir`"


def _notes_on_omitted_dependencies(
    options: Options, found: DiscoveredDependencies
) -> Iterator[str]:
    """Yield hints about requirements files and packages that `init` left out of the shape file."""
    here = Path.cwd()
    has_software = found.requirements or found.needs_install
    if not has_software:
        advice = (
            parent_packages_advice(here, options, _node_command(options)) if options.hosts else ""
        )
        yield advice or (
            "found no file for `requirements` and no package for `install`, so the command gets "
            "only the programs that its machine has"
        )
    # With `--host`, `init` writes the software that it found into the shape file.  Validating that
    # file then prints these notices, so do not print them twice.
    if not (has_software and options.hosts):
        yield from notices_on_ignored_lock_file(
            here, found.requirements and str(here / found.requirements)
        )
    yield from (
        _requirements_problem_text(name, found)
        for name in found.problems
        if name != found.requirements
    )
    if found.other_files:
        instead = " instead" if found.requirements else ""
        yield f"`requirements` may name {join_first_few(found.other_files, _NAMED_MAX)}{instead}"
    if found.extras:
        yield (
            'to add an extra, write install = ".[NAME]"; '
            f"the project has {join_first_few(found.extras, _NAMED_MAX)}"
        )
    if found.inner_packages:
        yield (
            "`install` may also list the packages in "
            f"{join_first_few(found.inner_packages, _NAMED_MAX)}"
        )


def _requirements_problem_text(name: str, found: DiscoveredDependencies) -> str:
    """Explain why the requirements file `name` cannot be used, and how to fix that."""
    problem = found.problems[name]
    return f"`requirements` cannot use {name} yet: {problem.cause}; {problem.remedy}"


def _notes_on_fetching_outputs(options: Options, folder: str) -> Iterator[str]:
    """Yield the messages in which `init` explains what happens to the files that a node writes."""
    if options.outputs and folder != OUTPUTS_TO:
        yield f"outputs_to: results go to {folder}/, apart from your tracked files in {OUTPUTS_TO}/"
    if options.outputs:
        yield (
            f"outputs: the job must write {join_first_few(options.outputs)}, for {folder}/worker-0/"
        )
    elif options.hosts and not options.job:
        yield (
            "without --outputs, new files stay on the host only until their node is removed; "
            f"`{PROGRAM} cp worker-0:FILE .` fetches one"
        )


def _node_command(options: Options) -> str:
    """Return the `command` that `init` writes into the shape file: the user's, or a default."""
    words = options.command[1:] if options.command[:1] == ["--"] else options.command
    # If the user gave the whole command as one argument, such as "make && ./a", use it unchanged.
    typed = words[0] if len(words) == 1 else _join_keeping_variables(words)
    return typed or (_JOB_COMMAND if options.job else _COMMAND)


def _prepend_output_mkdir(command: str, outputs: list[str], project: Path, outputs_to: str) -> str:
    """Prefix the command with a `mkdir` for output folders that are not copied to the node."""
    # Leave the command unchanged if the project's files cannot be read.  `up` reports that error
    # later, when it copies the project.
    with suppress(ProviderError):
        not_ignored = copied_files.paths_to_copy(project)
        paths = copied_files.paths_matching_outputs(not_ignored, outputs)
        folders = [path for path in paths if os.path.isdir(project / path)]
        named = {str(path) for each in map(Path, outputs) for path in (each, *each.parents)}
        unsent = copied_files.paths_matching_outputs(not_ignored, [outputs_to])
        named.update(folders_with_placeholder(unsent))
        copied = {".", *not_ignored}.difference(paths, unsent)
        needed = {path for path in named - copied if os.path.isdir(project / path)}
        if line := mkdir_for_output_folders(paths, folders, command, needed):
            return f"{line} && {command}"
    return command


def _join_keeping_variables(words: list[str]) -> str:
    """Quote and join a command's words, but let the shell expand variables such as `$lr`."""
    return " ".join(
        shlex.quote(word) if is_inline_script(word, words[:index]) else quote_except_variables(word)
        for index, word in enumerate(words)
    )


def _unused_run_name() -> str:
    """Return a run name based on the directory's name, with a number added if it is taken."""
    here = Path.cwd()
    name = re.sub(r"[^\w.-]+", "-", here.name).strip(".-")[:60] or "cluster"
    origins = (folder.origin() for folder in (*active_run_folders(), *ended_runs()))
    taken = {origin.name for origin in origins if here not in origin.directories}
    names = chain([name], (f"{name}-{number}" for number in count(2)))
    return next(candidate for candidate in names if candidate not in taken)
