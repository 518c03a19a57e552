"""Warns about training-related environment variables that the user has set but that nodes would not
receive.
"""

import os
import re
from contextlib import suppress

from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    resolve_env,
)
from cluster_reconciler.executors.text import some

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


def judge_variables(document: Document, checked: Checked) -> None:
    """Add a notice about well-known environment variables, such as HF_TOKEN, that are set in the
    user's shell but will not be passed to the nodes.

    This runs only when a run starts.  Groups that lack the same variables share one notice, which
    shows no values.
    """
    lacking: dict[tuple[str, ...], list[Path]] = {}
    for path, group in checked.groups.items():
        provider = checked.providers[group.provider]
        is_local = provider.kind == "process"
        # Skip shape files for remote machines, where users expect to list variables.  With `run`,
        # they expect their environment to be inherited.
        is_judged = (is_local and not checked.file.controller) or document.is_from_options
        if is_judged and group.is_used and group.option("inherit_env", provider.settings) is None:
            relevant = _SETTINGS + _FOLDER_VARIABLES if is_local else _SETTINGS
            known = sorted(filter(os.environ.get, relevant))
            names = _not_given(known, document.file, group) if known else ()
            if names:
                lacking.setdefault(names, []).append(path)
    for names, paths in lacking.items():
        nodes = f"the nodes of {some([checked.groups[path].group_id for path in paths])}"
        remedy = "name them in env, or set inherit_env to true for all, or to false for none"
        if document.is_from_options:
            nodes, remedy = "the nodes", "pass each on with -e NAME or --secret NAME"
            is_local = checked.providers[checked.groups[paths[0]].provider].kind == "process"
            if is_local:
                remedy += ", or all with --inherit-env"
        text = f"{nodes} do not get your variables {', '.join(names)}; {remedy}"
        document.caution(paths[0], text, LoggedNotice)


def given_by_keys(file: str, group: GroupTable) -> set[str]:
    """Return the names of the variables in the group's `env` and `env_file`."""
    given = {*(group.short.get("env") or group.boot.env)}
    files = group.short.get("env_file") or group.boot.env_file
    with suppress(ReferenceUnresolved):  # Another check reports it.
        given.update(resolve_env({}, [full_path(file, env_file) for env_file in files]))
    return given


def _not_given(names: list[str], file: str, group: GroupTable) -> tuple[str, ...]:
    given = given_by_keys(file, group)
    command = group.short.get("command") or group.boot.start_swactor_command
    args = group.short.get("args") or group.boot.args
    given.update(re.findall(r"\b(\w+)=", " ".join([command, *args])))
    return tuple(name for name in names if name not in given)
