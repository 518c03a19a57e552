"""The kind `process`: nodes are processes of this machine."""

import os
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

from cluster_reconciler.executors.kinds import common_keys
from cluster_reconciler.executors.kinds.key import Findings, Key, Path, PathText, declared
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind, Request, Values, check_address
from cluster_reconciler.executors.providers.common.options import OF_PROCESS

if TYPE_CHECKING:
    from cluster_reconciler.executors.provider import Provider


class GroupKeys(common_keys.DeviceKeys, total=False):
    """Declares the settings that a group can have when its nodes are local processes."""

    workdir: Annotated[
        PathText | None,
        Key(
            "An existing folder in which the commands of all nodes start.  It is never deleted.  "
            "Not with `copy`.",
            to="shape.options.workdir",
            is_path=True,
            check=common_keys.check_folder,
        ),
    ]
    inherit_env: Annotated[
        bool | None,
        Key(
            "Give the nodes all variables of the reconciler, and not only a few.",
            to="shape.options.inherit_env",
            default="false",
        ),
    ]


class _Settings:
    state_dir: Annotated[
        str | None,
        Key(
            "The folder for the files of its nodes.  Default: the state directory.",
            is_path=True,
            unique=True,
            locates=True,
        ),
    ]
    containment: Annotated[
        str | None,
        Key(
            "How all processes of a node are found.  Default: namespace where allowed.",
            choices=("namespace", "subreaper"),
        ),
    ]
    address: Annotated[
        str | None,
        Key("Where other nodes reach this machine.  Default: 127.0.0.1.", check=check_address),
    ]


class _Process(Kind):
    settings = declared(_Settings)
    group_keys = declared(GroupKeys)
    opt_in = OF_PROCESS
    unread = "a process provider does not read this: its nodes are this machine as it is"

    def make(self, request: Request) -> "Provider":
        from cluster_reconciler.executors.providers.process import Containment, ProcessProvider

        containment = request.settings.get("containment")
        return ProcessProvider(
            _state_dir(request.name, request.settings),
            containment=Containment(containment) if containment else None,
            address=request.settings.get("address"),
            **request.common(),
        )

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        common_keys.check_workdir(findings, key_path, group, settings, is_remote=False)

    def local_address(self, settings: Values) -> str:
        return str(settings.get("address", "127.0.0.1"))

    def place(self, name: str, settings: Values) -> str:
        return os.path.realpath(_state_dir(name, settings))

    def known_providers(self) -> Iterable[str]:
        from cluster_reconciler.executors.providers.state_dir import default_state_dir

        if sys.platform != "linux":
            return ()
        return "process", *(path.name for path in default_state_dir().glob("providers/*"))


def _state_dir(name: str, settings: Values) -> str:
    """Return the state directory of the local provider with this name.

    Each provider needs its own, or it would take another provider's nodes for its own.
    """
    from cluster_reconciler.executors.providers.state_dir import default_state_dir

    subfolder = () if name == "process" else ("providers", name)
    return str(settings.get("state_dir") or default_state_dir().joinpath(*subfolder))


KIND = _Process()
