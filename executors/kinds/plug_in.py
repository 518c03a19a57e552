"""The `Kind` that represents every user-written provider.  Only `make` runs the user's code."""

import re
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec

from msgspec.structs import replace

from cluster_reconciler.executors.kinds import PLUG_IN, login, remote_group_keys
from cluster_reconciler.executors.kinds.key import Findings, Key, Keys
from cluster_reconciler.executors.kinds.kind import Request, Usage
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.common.options import OF_DOCKER, OF_SSH

ENTRY_POINTS = "cluster_reconciler.providers"
IMPORT_PATH = re.compile(r"\w+(\.\w+)*:\w+(\.\w+)*")


def installed() -> dict[str, str]:
    """Return the provider plug-ins of all installed packages, as a map from the name of each
    provider kind to its import path (`module:name`).
    """
    from importlib.metadata import entry_points

    entries = entry_points(group=ENTRY_POINTS)
    return {entry.name: entry.value.partition("[")[0].replace(" ", "") for entry in entries}


def _for_any_cloud(key: Key) -> Key:
    """Return a copy of a built-in setting's declaration without its validation and default.

    The copy is for plug-in providers, whose clouds accept other values, such as other image names.
    A setting that the reconciler itself interprets, such as `mounts`, is returned unchanged.
    """
    if key.name in {"mounts", *login.GROUP_KEYS}:
        return key
    return replace(key, check=None, expected=None, choices=(), default="")


class _PlugIn(login.MachinesKind):
    group_keys = {
        **{name: _for_any_cloud(key) for name, key in remote_group_keys().items()},
        **login.CloudKind.group_keys,
    }
    # It may make a built-in provider.  `copy` is a released key here, whose digests must stay.
    opt_in = tuple(sorted({*OF_SSH, *OF_DOCKER} - {"copy", "workdir"}))
    unread = None

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.kinds.factory import load_plug_in

        name = request.kind.removeprefix(PLUG_IN)
        path = name if ":" in name else installed().get(name)
        if path is None:
            raise ProviderError(f"no package offers the kind {name}; install it again")
        return load_plug_in(path, request)

    def provider_keys(self) -> Keys:
        # Any other key, even `image`, is an argument of the plug-in.
        return login.GROUP_KEYS | login.SETTINGS

    def check(self, findings: Findings, usage: Usage) -> None:
        if not IMPORT_PATH.fullmatch(usage.kind):
            return
        # Looking for a module inside a package would run the package.
        top = usage.kind.partition(":")[0].partition(".")[0]
        folder = full_path(findings.file, "")
        if not (top in sys.modules or find_spec(top) or PathFinder.find_spec(top, [folder])):
            cause = f"there is no module {top} here and now"
            advice = f"install it, or put {top}.py beside this file"
            findings.caution((*usage.key_path, "kind"), f"{cause}; {advice}")


KIND = _PlugIn()
