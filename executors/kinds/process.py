"""The kind `process`: nodes are processes of this machine."""

import os
import sys
from collections.abc import Iterable
from typing import Annotated

from cluster_reconciler.executors.kinds import common_keys
from cluster_reconciler.executors.kinds.key import Findings, Key, Path, PathText, declared_keys
from cluster_reconciler.executors.kinds.kind import (
    GroupTable,
    Kind,
    ProviderRequest,
    Values,
    check_address,
)
from cluster_reconciler.executors.providers.common.options import OF_PROCESS
from cluster_reconciler.messages.provider_lists import Supply
lazy from cluster_reconciler.executors.provider import Provider
lazy from cluster_reconciler.executors.providers.process import Containment, ProcessProvider
lazy from cluster_reconciler.executors.providers.state_dir import default_state_dir


class ProcessGroupKeys(common_keys.DeviceKeys, total=False):
    """Declares the settings that a group can have when its nodes are local processes."""

    workdir: Annotated[
        PathText | None,
        Key(
            "An existing folder in which the commands of all nodes start.  It is never deleted.  "
            "Not with `copy`.",
            to="shape.options.workdir",
            is_path=True,
            check=common_keys.check_folder_exists,
        ),
    ]
    inherit_env: Annotated[
        bool | None,
        Key(
            "Give the nodes all of the reconciler's environment variables, instead of a basic "
            "set.  Default: only for `run` and function calls.",
            to="shape.options.inherit_env",
            default="false",
        ),
    ]


class _ProcessSettings:
    state_dir: Annotated[
        str | None,
        Key(
            "The folder that holds the nodes' files.  Default: the state directory.",
            is_path=True,
            unique=True,
            locates=True,
        ),
    ]
    containment: Annotated[
        str | None,
        Key(
            "How a node's processes are tracked, so that all of them can be stopped.  Default: "
            '"namespace", if the system allows it.',
            choices=("namespace", "subreaper"),
        ),
    ]
    address: Annotated[
        str | None,
        Key(
            "The address at which other nodes reach this machine.  Default: 127.0.0.1.",
            check=check_address,
        ),
    ]


class _ProcessKind(Kind):
    """Declares the settings of `process` providers, validates them, and creates such providers."""

    settings = declared_keys(_ProcessSettings)
    group_keys = declared_keys(ProcessGroupKeys)
    opt_in = OF_PROCESS
    supply = Supply.GPUS
    is_free = True
    is_local = True
    is_one_computer = True
    unread = "a process provider does not read this key: its nodes run directly on this machine"

    def make(self, request: ProviderRequest) -> Provider:
        containment = request.settings.get("containment")
        return ProcessProvider(
            _state_dir(request.name, request.settings),
            containment=Containment(containment) if containment else None,
            address=request.settings.get("address"),
            inherit_env=request.inherits_env,
            **request.common_arguments(),
        )

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        """Report the group's settings that conflict with its `workdir`, such as `copy`."""
        common_keys.check_workdir(findings, key_path, group, settings, is_remote=False)

    def local_address(self, settings: Values) -> str:
        return str(settings.get("address", "127.0.0.1"))

    def hosts_with_state_dir(self, settings: Values) -> Iterable[str]:
        return [""] if settings.get("state_dir") else []

    def location_id(self, name: str, settings: Values) -> str:
        """Return the provider's state directory, which identifies where it keeps its nodes."""
        return os.path.realpath(_state_dir(name, settings))

    def extra_providers_for_gc(self) -> Iterable[str]:
        """Return the names of the local providers in which `gc` looks for leftover nodes."""
        if sys.platform != "linux":
            return ()
        return "process", *(path.name for path in default_state_dir().glob("providers/*"))


def _state_dir(name: str, settings: Values) -> str:
    """Return the state directory of the local provider with this name.

    Each provider needs its own, or it would take another provider's nodes for its own.
    """
    subfolder = () if name == "process" else ("providers", name)
    return str(settings.get("state_dir") or default_state_dir().joinpath(*subfolder))


KIND = _ProcessKind()
