"""Reports the local files that a group's nodes will lack."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from threading import Event

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.searching import search_on_thread
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import Hazard
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import (
    is_absolute_or_from_home,
    shape_file_base_folder,
)
from cluster_reconciler.executors.node.globs import may_match_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.redaction.secret_files import has_name_of_env_file
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions, secret_files_of
from cluster_reconciler.executors.sources.omission_texts import Settings, describe_omission
from cluster_reconciler.executors.sources.omissions import (
    Cause,
    Omission,
    OmissionFinder,
    has_files,
)
from cluster_reconciler.executors.sources.workdir_code import argument_paths, script_paths
from cluster_reconciler.executors.support.shell_code import without_comments
from cluster_reconciler.messages import BootSpec, ClusterShape, Lifecycle, RunNodeGroupSpec
from cluster_reconciler.messages.matrix import substitute_variables
from cluster_reconciler.messages.row_files import row_with_node_paths
from cluster_reconciler.messages.spec_changes import COPY

_ROWS_MAX = 200
_NOTICES_MAX = 3
_DESTINATION = (
    r"(?:\bmkdir(?: -p)?|\btee(?: -a)?|\brm(?: -\w+)?|>|\s-o|\b(?:cp|mv|rsync)(?: -\w+)* [^\s-]\S*"
    r"|[\s._-](?:out|output|save|log|logging|cache)(?:[-_]?(?:dir|file|path))?)"
    r"[ =]+[\"']?([^\s\"';&|]+)"
)
"""Matches a path that the command writes, as in `--out runs`.  Its old content is not needed."""
_DESTINATION_VARIABLE = (
    r"(?i)(?:^|_)(?:out|outputs?|results?|save|logs?|tmp|wandb)(?:dir|_|$)|cache|home|credential"
)
_MAY_BE_DESTINATION = (
    r"(?i)(?<![a-z])(?:out(?:put)?|result|log|run|save|dest|dump|exp(?:eriment)?|work|checkpoint"
    r"|ckpt|cache|te?mp)s?(?:dir)?(?![a-z])"
)
"""Matches the name of a folder or an option that suggests, but does not prove, a destination."""
_DOWNLOADS = (
    r"(?i)(?<!no[-_])(?<!skip[-_])download(?!s|[ =]false)|\b(?:wget|curl|(?:fetch|get)[_-]?data)"
)
_READS_NEXT = (
    r"(?:\s-[\w.-]*(?:data|input|config)[\w.-]*[ =]|(?:data|input|config)[\w.]*="
    r"|\b(?:train|eval|predict)\w*\.py (?=\W*(?:data|input)))[\"']?(?:\./)?"
)
"""Matches what precedes the name of a file that the command evidently reads."""
_MAKES_NO_DATA = r"\s*(?:$|(?:cd|export|set|mkdir|echo|apt|apt-get) |(?:\S+ -m |uv )?pip3? install)"
_BETWEEN_COMMANDS = r"[;&|]|(?<!\\)\n"
_NOT_A_PATH = r"(?:\bmake(?: -j\d*)?|--report[-_]to|\blogger)[ =]+(\w+)(?![\w./-])"
"""Matches a target or tracker that creates a folder of its own name, as in `make build`."""
_READS_REPOSITORY = r"(?s)(?!.*\bgit (?:clone|init)\b).*\bgit (?:rev-parse|describe|log)\b"
_LEAVES_FOLDER = r"\bcd\s+[\"']?[/~$]"
_OF_SYSTEM = "/usr/", "/bin/", "/lib", "/etc/", "/dev/"
_FETCHES = {
    Cause.LFS_UNFETCHED: r"\bgit[ -]lfs (?:pull|checkout)\b",
    Cause.ANNEX_UNFETCHED: r"\b(?:git[ -]annex|datalad) get\b",
}


def check_omitted_paths(
    document: Document,
    checked: CheckedFile,
    group_key: Path,
    group: RunNodeGroupSpec,
    shape: ClusterShape,
    *,
    copy: tuple[Path, str],
    limit: float | None,
) -> None:
    """Report the files that the group may read, but that its nodes do not get.

    They are a hazard if the command probably needs them, and otherwise get a notice.  The search of
    the folder is abandoned after `limit` seconds, unless that is None.  `copy` has the key and the
    written value of that setting.
    """
    folder = group.shape.options[COPY]
    copy_key, written = copy
    command_key = *group_key, "command"
    inputs = group.boot.lifecycle.inputs if group.boot.lifecycle else {}
    fetched_to = {other.boot.lifecycle.outputs_to for other in shape.groups if other.boot.lifecycle}
    found, stop = list[tuple[Path, Omission]](), Event()

    def search() -> None:
        """Collect each omission in `found`, with the key at which it is reported."""
        # Ignore unreadable files here.  They are reported later, when the folder is copied.
        with suppress(OSError, ProviderError):
            left_out = group_copy_exclusions(group, shape)
            secrets = secret_files_of(shape)
            finder = OmissionFinder(
                folder, left_out, inputs, fetched_to, stop, secret_files=secrets
            )
            named = _paths_read_by(group)
            in_env = {path: (*group_key, "env", name) for name, path in _paths_in_env(group)}
            found.extend(
                (in_env.get(each.paths[0], command_key), each)
                for each in _named_omissions(group, named, finder)
            )
            fetched = {
                cause for cause, how in _FETCHES.items() if re.search(how, _script_of(group))
            }
            # A word such as `../..` holds every file, and so says nothing about any of them.
            specific = {path for path in named if path.strip("./")}
            for each in finder.find_placeholders(specific, _paths_in_setup(group)):
                if each.cause not in fetched:
                    key = (*group_key, "inputs", each.in_input) if each.in_input else copy_key
                    found.append((key, each))

    search_on_thread("search of omissions", search, limit)
    stop.set()
    base = os.getcwd() if document.is_from_options else shape_file_base_folder(document.file)
    settings = Settings(folder, base, bool(inputs), document.is_from_options)
    # A controller has only the uploaded files, and this computer lacks the controller's own.
    can_judge = not (checked.file.controller and is_absolute_or_from_home(written))
    can_judge = can_judge and not is_controller()
    rents = checked.kind_of(checked.groups[group_key]).rents
    judged = [
        (can_judge and _is_hazard(omission, group, rents=rents), key, omission)
        for key, omission in found.copy()
    ]
    shown = Counter[Path]()
    for is_hazard, key, omission in sorted(judged, key=lambda each: not each[0]):
        shown[key] += 1
        if key == command_key and shown[key] > _NOTICES_MAX:
            continue
        text = describe_omission(omission, settings)
        settings = replace(settings, has_inputs=settings.has_inputs or bool(omission.inputs))
        # Several groups may copy one folder.  Say only once what needs no setting of each group.
        is_shared = (key == copy_key or omission.in_input) and not omission.inputs
        said = (each for each in document.cautions if isinstance(each, Hazard) or not is_hazard)
        if is_shared and any(caution.text == text for caution in said):
            continue
        document.add_hazard_if(is_hazard, key, HazardName.MISSING_FILES, text)


def _is_hazard(omission: Omission, group: RunNodeGroupSpec, *, rents: bool) -> bool:
    """Return whether the command probably reads the omitted files, which the node cannot have."""
    path, script = omission.paths[0], _script_of(group)
    if not omission.is_needed or re.search(_LEAVES_FOLDER, script):
        return False
    if omission.cause in _FETCHES:
        return True
    local = f"{group.shape.options[COPY]}/{path}"
    if _may_be_written(path, script, is_file=os.path.isfile(local)) or may_get_on_node(group, path):
        return False
    if omission.cause is Cause.LINK_LEADS_OUT:
        return (path, path) in omission.inputs and dangles_on_node(local, group, rents=rents)
    if omission.ignored == omission.total:
        return _is_read_before_made(path, script)
    # In `--dataset cifar --root data`, the word `cifar` is not meant as the source of `data`.
    return not (omission.cause is Cause.RENAMED and omission.on_node in _paths_read_by(group))


def _is_read_before_made(path: str, script: str) -> bool:
    """Return whether the script evidently reads a file or glob that no earlier step may create."""
    before, is_named, _ = script.partition(path)
    *earlier, start = re.split(_BETWEEN_COMMANDS, before)
    is_glob = re.search(r"[*?[]", path) and not re.search(r"\brm\b|exclude|ignore", start)
    is_read = is_glob or re.search(f"(?i){_READS_NEXT}{re.escape(path)}$", start + path)
    return bool(is_named and is_read) and all(re.match(_MAKES_NO_DATA, step) for step in earlier)


def _may_be_written(path: str, script: str, *, is_file: bool) -> bool:
    """Return whether the name of the path, or of the option before it, suggests a destination."""
    before = rf"(-[\w.-]+[ =]|\w+=)[\"']?(?:\./)?{re.escape(path)}"
    options = " ".join(re.findall(before, script))
    name = os.path.basename(path)
    words = options if "." in name else f"{options} {name}"
    # Checkpoints are written to a folder, whereas a single one is named to be loaded.
    words = re.sub("(?i)checkpoint|ckpt", "", words) if is_file else words
    return bool(re.search(_MAY_BE_DESTINATION, words)) and not re.search("data|input", options)


def may_get_on_node(group: RunNodeGroupSpec, path: str) -> bool:
    """Return whether a mount, `setup` or a download names the `path` that a node lacks."""
    path, script = os.path.normpath(path), _script_of(group)
    parts = {*path.split("/")}.difference(["", ".", ".."])
    made = {
        *_paths_in_setup(group),
        *(os.path.normpath(at.container_path) for at in group.boot.mounts),
    }
    if any(os.path.basename(word) in parts or word.startswith(f"{path}/") for word in made):
        return True
    # DVC has its own list of the paths that it restores.
    if re.search(r"\bdvc (?:pull|repro|checkout)\b", script) and not path.startswith(("..", "/")):
        return True
    return any(
        re.search(_DOWNLOADS, step.replace(path, ""))
        and (path in step or parts & {*re.split(r"[\W_]", step)})
        for step in re.split(_BETWEEN_COMMANDS, script)
    )


def dangles_on_node(link: str, group: RunNodeGroupSpec, *, rents: bool) -> bool:
    """Return whether a local link, whose target is not sent, works only on this computer.

    An absolute link also works on a local node or a shared disk, but not on a rented machine.
    """
    with suppress(OSError):
        target = os.readlink(link)
        is_out_of_reach = not os.path.isabs(target) or (rents and not target.startswith(_OF_SYSTEM))
        return is_out_of_reach and has_files(link) and not may_get_on_node(group, target)
    return False


def _script_of(group: RunNodeGroupSpec) -> str:
    """Return the group's `setup` and command as one text."""
    setup = group.boot.lifecycle.setup if group.boot.lifecycle else ""
    return " ".join([f"{setup}\n", group.boot.start_swactor_command, *group.boot.args])


def _paths_read_by(group: RunNodeGroupSpec) -> set[str]:
    """Return the words of the group's command and `env` that may name files that it reads."""
    variables = group.boot.row_files.variables if group.boot.row_files else ()
    rows = [row_with_node_paths(row, variables) for row in group.matrix[:_ROWS_MAX]] or [{}]
    command = without_comments(group.boot.start_swactor_command)
    line = " ".join([command, *group.boot.args])
    written = {*map(os.path.normpath, re.findall(_DESTINATION, line))}
    words = _paths_in_commands(replace(group.boot, start_swactor_command=command, lifecycle=None))
    words.update(path for _, path in _paths_in_env(group))
    named = words - written - {*re.findall(_NOT_A_PATH, line)}
    # Each word was also read as if no `cd` came before it.  After `cd src`, the path `../data` is
    # not outside the copy, and after `cd $DIR` nobody knows.
    for to in re.findall(r"\bcd\s+[\"']?([^\s\"';&|)]+)", line):
        named -= {
            word
            for word in named
            if word.startswith("../") and not to.startswith("..")
            if to[0] in "/~$" or os.path.normpath(f"{to}/{word}") in words
        }
    return {os.path.normpath(substitute_variables(word, row)) for word in named for row in rows}


def _paths_in_env(group: RunNodeGroupSpec) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each variable in `env` that may be a path to read."""
    for name, value in group.boot.env.items():
        # Inside the project, a variable more often names code or a folder for results.
        may_be_read = value.startswith("../") or re.search("(?i)data|input", name)
        if may_be_read and not re.search(_DESTINATION_VARIABLE, name):
            yield name, os.path.normpath(value)


def _named_omissions(
    group: RunNodeGroupSpec, named: set[str], finder: OmissionFinder
) -> Iterator[Omission]:
    """Yield what nodes lack of the `named` paths, unless the group makes those files itself."""
    lifecycle = group.boot.lifecycle or Lifecycle()
    of_setup = _paths_in_setup(group)
    rows = group.matrix[:_ROWS_MAX] or ({},)
    outputs = [glob for glob in lifecycle.outputs_of_all(rows) if glob[:1] not in "*."]
    advised = set()
    for path in sorted(named):
        if _sources_env_file(group, path) and path not in of_setup and finder.find_expected(path):
            yield Omission(Cause.ENV_FILE, (path,), is_needed=True)
            continue
        omission = finder.find(path)
        if omission is None or any(may_match_in(glob, path) for glob in outputs):
            continue
        is_elsewhere = omission.cause in {Cause.OUTSIDE, Cause.RENAMED}
        is_made_by_setup = (is_elsewhere or omission.ignored == omission.total) and path in of_setup
        # The jobs in `after` put their results at `outputs/`.
        is_made_earlier = group.after and path == "outputs"
        if not (is_made_by_setup or is_made_earlier or omission.inputs in advised):
            advised |= {omission.inputs} - {()}
            yield omission
    script = _script_of(group)
    if re.match(_READS_REPOSITORY, script) and not re.search(_LEAVES_FOLDER, script):
        yield from filter(None, [finder.find_repository()])


def _sources_env_file(group: RunNodeGroupSpec, path: str) -> bool:
    """Return whether the command sources this file of variables, and is not ready for its lack."""
    full = os.path.normpath(f"{group.shape.options[COPY]}/{path}")
    if not (full in group.boot.env_file or has_name_of_env_file(path)):
        return False
    script, word = _script_of(group), rf" +[\"']?(?:\./)?{re.escape(path)}[\"']?"
    is_sourced = re.search(rf"(?m)(?:^|[;&(])\s*(?:\.|source){word} *(?:;|&&|$)", script)
    return bool(is_sourced) and not re.search(f"-[efrs]{word}", script)


def _paths_in_setup(group: RunNodeGroupSpec) -> set[str]:
    return _paths_in_commands(BootSpec(lifecycle=group.boot.lifecycle))


def _paths_in_commands(boot: BootSpec) -> set[str]:
    """Return the words in a group's shell commands and arguments that may be file paths."""
    return {*script_paths(boot), *argument_paths(boot)}
