"""The `Kind` that represents every user-written provider.  Only `make` runs the user's code."""

import re
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec
lazy from importlib.metadata import entry_points

from msgspec.structs import replace

from cluster_reconciler.executors.kinds import PLUG_IN, login, remote_group_keys
from cluster_reconciler.executors.kinds.key import Findings, Key, Keys
from cluster_reconciler.executors.kinds.kind import ProviderRequest, ProviderUsage
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.common.options import OF_DOCKER, OF_SSH
lazy from cluster_reconciler.executors.kinds.factory import load_plug_in

ENTRY_POINTS = "cluster_reconciler.providers"
IMPORT_PATH = re.compile(r"\w+(\.\w+)*:\w+(\.\w+)*")


def installed_plug_ins() -> dict[str, str]:
    """Return the provider plug-ins of all installed packages, as a map from the name of each
    provider kind to its import path (`module:name`).
    """
    entries = entry_points(group=ENTRY_POINTS)
    return {entry.name: entry.value.partition("[")[0].replace(" ", "") for entry in entries}


def _without_validation(key: Key) -> Key:
    """Return a copy of a built-in setting's declaration without its validation and default.

    The copy is for plug-in providers, whose clouds accept other values, such as other image names.
    A setting that the reconciler itself interprets, such as `mounts`, is returned unchanged.
    """
    if key.name in {"mounts", *login.GROUP_KEYS}:
        return key
    return replace(key, check=None, expected=None, choices=(), default="")


class _PlugInKind(login.MachinesKind):
    """Declares the settings common to all plug-in providers, and loads such providers."""

    group_keys = frozendict(
        {name: _without_validation(key) for name, key in remote_group_keys().items()},
        **login.CloudKind.group_keys,
    )
    # A plug-in may wrap the SSH or Docker provider, so it shares their `opt_in` options, which work
    # only if a group's `enable` option lists them.  `copy` is exempt because plug-ins supported it
    # in earlier releases.  Adding it to `enable` now would make existing nodes look edited.
    opt_in = tuple(sorted({*OF_SSH, *OF_DOCKER} - {"copy", "workdir"}))
    unread = None

    def make(self, request: ProviderRequest) -> Provider:
        name = request.kind.removeprefix(PLUG_IN)
        path = name if ":" in name else installed_plug_ins().get(name)
        if path is None:
            raise ProviderError(
                f"no installed package offers the provider kind {name}; install its plug-in again"
            )
        return load_plug_in(path, request)

    def provider_keys(self) -> Keys:
        """Return the provider settings that the reconciler itself reads for every plug-in."""
        # Declare only these common keys.  All others, even `image`, are passed to the plug-in.
        return login.GROUP_KEYS | login.SETTINGS

    def check(self, findings: Findings, usage: ProviderUsage) -> None:
        """Warn if the provider's `kind` is an import path whose module cannot be found."""
        if not IMPORT_PATH.fullmatch(usage.kind):
            return
        # Look only for the top-level module, since finding a submodule would run its package's
        # code.
        top = usage.kind.partition(":")[0].partition(".")[0]
        folder = resolve_from_shape_file(findings.file, "")
        if not (top in sys.modules or find_spec(top) or PathFinder.find_spec(top, [folder])):
            cause = f"there is no module {top} in this Python environment"
            advice = f"install it, or put {top}.py beside this file"
            findings.add_caution((*usage.key_path, "kind"), f"{cause}; {advice}")


KIND = _PlugInKind()
