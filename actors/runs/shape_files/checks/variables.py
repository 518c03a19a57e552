"""Finds the environment variables that the user has set, but that nodes would not receive."""

import os
import re
from contextlib import suppress

from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import is_file_of_run, resolve_from_shape_file
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.redaction.secret_references import (
    PLAIN_ENV,
    ReferenceUnresolved,
    looks_like_secret,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import HARMLESS_NAME
from cluster_reconciler.executors.support.text import join_first_few
lazy from cluster_reconciler.executors.providers.process import sessions

_FOLDER_VARIABLES = (
    "CUDA_HOME",
    "HF_DATASETS_CACHE",
    "HF_HOME",
    "HF_HUB_CACHE",
    "LD_LIBRARY_PATH",
    "PYTHONPATH",
    "TORCH_HOME",
    "TRANSFORMERS_CACHE",
    "WANDB_DIR",
)
"""Well-known environment variables that name local folders, which only local nodes need."""
_SETTINGS = (
    "HF_DATASETS_OFFLINE",
    "HF_ENDPOINT",
    "HF_HUB_OFFLINE",
    "HF_TOKEN",
    "MLFLOW_TRACKING_URI",
    "PYTORCH_CUDA_ALLOC_CONF",
    "TRANSFORMERS_OFFLINE",
    "WANDB_API_KEY",
    "WANDB_ENTITY",
    "WANDB_MODE",
    "WANDB_PROJECT",
    "XLA_FLAGS",
)
_OF_EVERY_NODE = (
    r"BASH\w*|COLUMNS|LINES|HOST(?:NAME|TYPE)|(?:OS|MACH)TYPE|E?UID|PPID|IFS|PS\d|TERM|RANDOM"
    r"|SECONDS|PYTHONUNBUFFERED"
)
"""Matches the variables that a node's shell or keeper sets."""
_OF_A_GANG = r"(?:NODE_)?RANK|WORLD_SIZE|MASTER_(?:ADDR|PORT)|PET_\w+|GLOO_SOCKET_IFNAME"
_OF_AN_ENVIRONMENT = r"VIRTUAL_ENV|CONDA_\w+|PYTHONPATH|LD_LIBRARY_PATH"


def inherits_env(document: Document, checked: CheckedFile) -> bool:
    """Return whether the file is that of a local `run` or of local calls, whose nodes inherit all
    variables unless `inherit_env` is false.
    """
    if checked.file.controller or len(checked.groups) != 1:
        return False
    [group] = checked.groups.values()
    if not (group.lifecycle_setting("task_inputs") or is_file_of_run(document.file)):
        return False
    given = group.option("inherit_env", checked.providers[group.provider].settings)
    return checked.kind_of(group).is_local and given not in (False, "false")


def warn_of_unpassed_variables(document: Document, checked: CheckedFile) -> None:
    """Add a notice about well-known environment variables, such as HF_TOKEN, that are set in the
    user's shell but will not be passed to the nodes.

    This runs only when a run starts.  Groups that lack the same variables share one notice, which
    shows no values.
    """
    if inherits_env(document, checked):
        return
    lacking: dict[tuple[str, ...], list[Path]] = {}
    for path, group in checked.groups.items():
        provider = checked.providers[group.provider]
        is_local = checked.kind_of(group).is_local
        # Warn only where users expect nodes to inherit their environment: for local nodes, and for
        # `run` on other machines.
        is_judged = (is_local and not checked.file.controller) or document.is_from_options
        if is_judged and group.is_used and group.option("inherit_env", provider.settings) is None:
            relevant = _SETTINGS + _FOLDER_VARIABLES if is_local else _SETTINGS
            known = sorted(filter(os.environ.get, relevant))
            names = _variables_not_set_by_group(known, document.file, group) if known else ()
            if names:
                lacking.setdefault(names, []).append(path)
    for names, paths in lacking.items():
        nodes = f"the nodes of {join_first_few([checked.groups[path].group_id for path in paths])}"
        remedy = "name them in env, or set inherit_env to true for all, or to false for none"
        if document.is_from_options:
            nodes, remedy = "the nodes", "pass each on with -e NAME or --secret NAME"
        text = f"{nodes} do not get your variables {', '.join(names)}; {remedy}"
        document.add_caution(paths[0], text, LoggedNotice)


def variables_left_in_shell(
    document: Document, checked: CheckedFile, group: GroupTable, names: set[str]
) -> set[str]:
    """Return the `names` that the user's shell has, and that the group's local nodes would lack."""
    shell = os.environ if document.shell_variables is None else document.shell_variables
    names = names.intersection(shell)
    # Other machines have variables of their own, and a controller does not see the user's shell.
    if not (names and group.is_used and checked.kind_of(group).is_local) or is_controller():
        return set()
    given = group.option("inherit_env", checked.providers[group.provider].settings)
    declared = declared_variables(document.file, group).union(*group.matrix)
    may_get_any = given in (True, "true") or group.open_matrix or "BASH_ENV" in declared
    if may_get_any or inherits_env(document, checked):
        return set()
    patterns = [_OF_EVERY_NODE, sessions.NEVER_INHERITED.pattern, *sessions.INHERITED]
    patterns += [_OF_A_GANG] if group.lifecycle_setting("together") else []
    patterns += [_OF_AN_ENVIRONMENT] if group.lifecycle_setting("requirements") else []
    return {name for name in names - declared if not re.fullmatch("|".join(patterns), name)}


def reference_to(name: str) -> str:
    """Return the `env` value that passes a user's variable on, as a secret if it seems one."""
    is_secret = looks_like_secret(os.environ.get(name) or "unknown", HARMLESS_NAME.sub("", name))
    return f"{'env:' if is_secret else PLAIN_ENV}{name}"


def advice_to_pass_on(document: Document, name: str) -> str:
    """Return the advice to pass one of the user's variables on to the nodes."""
    value = reference_to(name)
    if document.is_from_options:
        return f"pass it on with {'-e' if value.startswith(PLAIN_ENV) else '--secret'} {name}"
    return f'to pass it on, add {name} = "{value}" to the group\'s env table'


def declared_variables(file: str, group: GroupTable) -> set[str]:
    """Return the names of the variables in the group's `env` and `env_file`."""
    given = {*(group.short.get("env") or group.boot.env)}
    files = group.short.get("env_file") or group.boot.env_file
    # Ignore an unreadable `env_file` here, because `check_inputs` reports it.
    with suppress(ReferenceUnresolved):
        given.update(
            resolve_env({}, [resolve_from_shape_file(file, env_file) for env_file in files])
        )
    return given


def _variables_not_set_by_group(names: list[str], file: str, group: GroupTable) -> tuple[str, ...]:
    """Return the environment variables in `names` that the group does not set for its nodes."""
    given = declared_variables(file, group)
    command = group.command_line
    args = group.short.get("args") or group.boot.args
    given.update(re.findall(r"\b(\w+)=", " ".join([command, *args])))
    return tuple(name for name in names if name not in given)
