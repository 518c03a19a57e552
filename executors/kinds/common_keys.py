"""The keys `copy`, `workdir` and `gpu`, which mean the same on every kind that has them."""

import os
import re
from functools import partial
from typing import Annotated, TypedDict

from cluster_reconciler.executors.kinds.key import (
    Alternatives,
    Findings,
    Key,
    Path,
    PathText,
    as_text,
    check_text,
)
from cluster_reconciler.executors.kinds.kind import GroupTable, Values, refuse_both
from cluster_reconciler.executors.kinds.paths import HOME, full_path, is_rooted
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.executors.providers.gpus.key import EXPECTED, ONLY_ONE, parse_gpus
from cluster_reconciler.executors.text import quoted


def check_folder(findings: Findings, key_path: Path, path: str) -> None:
    """Report a configuration error unless `path` is an existing local folder."""
    if not os.path.isdir(full_path(findings.file, path)):
        hint = f"a relative path begins at {findings.folder_name}"
        findings.fault(key_path, "a folder that exists", quoted(path), hint=hint)


class CopyKeys(TypedDict, total=False):
    """Declares the group setting `copy`, which every kind of provider accepts."""

    copy: Annotated[
        PathText | None,
        Key(
            "A folder that is copied to the node's working folder before the node starts.",
            to="shape.options.copy",
            is_path=True,
            check=check_folder,
        ),
    ]


def _check_if_relative(findings: Findings, key_path: Path, path: str) -> None:
    if not is_rooted(path):
        check_folder(findings, key_path, path)


def _path_on_hosts(file: str, path: str) -> str:
    if is_rooted(path):
        return os.path.normpath(HOME.sub("~/", path))
    return os.path.normpath(full_path(file, path)) + SAME_FOLDER


class WorkdirKeys(TypedDict, total=False):
    """Declares the group setting `workdir` for providers with remote hosts.

    The local `process` provider declares its own, because it stores the value in another format.
    """

    workdir: Annotated[
        PathText | None,
        Key(
            "An existing folder on the hosts, in which the commands of all nodes start.  For a "
            "relative path they must share that folder with this machine.  Not with `copy`.",
            to="shape.options.workdir",
            check=_check_if_relative,
            completes=_path_on_hosts,
        ),
    ]


def check_workdir(
    findings: Findings,
    key_path: Path,
    group: GroupTable,
    settings: Values,
    *,
    is_remote: bool = True,
) -> None:
    """Report the settings that conflict with a group's `workdir`, such as `copy`."""
    if not (workdir := group.option("workdir", settings)):
        return
    at = (*key_path, "workdir") if "workdir" in group.short else key_path
    if group.option("copy", settings):
        cause = "workdir runs the nodes in the folder itself, and copy gives each its own"
        refuse_both(findings, key_path, group, ("workdir", "copy"), cause)
    if is_remote and group.of_lifecycle("inputs"):
        cause = "nothing is copied into a workdir on other machines, so inputs cannot arrive"
        findings.conflict(at, cause, "put the data or a link to it there, and remove inputs")
    if (login := settings.get("login")) and not is_rooted(workdir):
        cause = f"{quoted(workdir)} is a folder of this machine, but the jobs run behind {login}"
        findings.conflict(at, cause, 'write its path there, such as "~/project", or use copy')


def _expected_gpu(value: str | int) -> str | None:
    return ONLY_ONE if len(parse_gpus(as_text(value))) > 1 else expected_gpus(value)


def expected_gpus(value: str | int) -> str | None:
    """Validate a value of the `gpu` setting, which may list alternatives.  Return None if it is
    valid, or else a description of what is expected.
    """
    if value == "" or parse_gpus(as_text(value)):  # "" undoes the provider's default.
        return None
    if as_text(value).lower() in {"0", "none", "false", "no"}:
        return f'{EXPECTED}, or "" for none'
    if re.fullmatch(r"[\d ]+,[\d, ]*", as_text(value)):
        return f"{EXPECTED} (to choose devices, also set CUDA_VISIBLE_DEVICES in env)"
    if re.search(r"(^|,) *\d{1,3} *(,|$)", as_text(value)) and "," in as_text(value):
        return 'models, each with its number after a colon, such as "RTX 4090:2"'
    return EXPECTED


class CommonKeys(CopyKeys, total=False):
    """Declares the group settings that every built-in provider accepts."""

    gpu: Annotated[
        str | int | Alternatives | None,
        Key(
            'The GPUs of each node, such as "RTX 4090:1", "A100", 2, or "24GB" for at least so '
            "much memory each.  On a cloud also a list of alternatives.",
            to="shape.options.gpu",
            expected=_expected_gpu,
            check=partial(check_text, _expected_gpu),
        ),
    ]


class DeviceKeys(CommonKeys, total=False):
    """Declares the group settings of providers that assign a host's individual GPUs to nodes."""

    ignore_gpu_use: Annotated[
        bool | None,
        Key(
            "Also take GPUs that other programs seem to use, but never those of your other nodes.",
            to="shape.options.ignore_gpu_use",
            default="false",
        ),
    ]
