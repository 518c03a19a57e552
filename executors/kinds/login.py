"""Keys and base classes for the kinds that log in to machines: SSH, clouds and schedulers."""

import math
import os
import re
from datetime import timedelta
from functools import partial
from typing import Annotated, Any, TypedDict

from msgspec.structs import replace

from cluster_reconciler.executors.kinds import common_keys
from cluster_reconciler.executors.kinds.key import (
    Findings,
    Key,
    NumbersToo,
    Path,
    Texts,
    above_zero,
    as_text,
    check_text,
    declared,
    texts_in,
)
from cluster_reconciler.executors.kinds.kind import Kind, Request, Usage
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common import locations, resources
from cluster_reconciler.executors.providers.common.options import OF_CLOUDS
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages.money import MAX_PRICE, expected_dollars

_FILE, _WORDS_MAX = re.compile(r"[\w.][\w./-]*\.\w+"), 100


def _check_file(findings: Findings, key_path: Path, path: str) -> None:
    if os.path.isdir(path) or not os.path.exists(path):
        findings.fault(key_path, "a file that exists", quoted(path))


class _Settings:
    python: Annotated[
        str | None, Key("The Python of the machines, 3.8 or later.  Default: python3.")
    ]
    ssh_config: Annotated[
        str | None,
        Key("The file that is read in place of ~/.ssh/config.", is_path=True, check=_check_file),
    ]
    state_dir: Annotated[
        str | None,
        Key(
            "The folder in which a machine keeps its nodes.  Default: "
            "~/.local/state/cluster-reconciler, except in a pod.",
            locates=True,
        ),
    ]
    lost_after: Annotated[
        timedelta | None,
        Key(
            "How long a machine may be silent before its nodes are lost.  Default: 2m.",
            expected=above_zero,
        ),
    ]


SETTINGS = declared(_Settings)
GROUP_KEYS = declared(common_keys.CopyKeys)


class MachinesKind(Kind):
    """The base class for kinds of providers that are built on the `Machines` interface, such as
    clouds and schedulers.  A subclass's `make` wraps its `Machines` with `provider_of`.
    """

    settings = SETTINGS
    group_keys = GROUP_KEYS
    machines_stay = True


def provider_of(machines: Machines, request: Request) -> Provider:
    """Build a full provider around `machines`, which only manages the machines themselves.

    The secrets in `request` are redacted from the provider's error messages.
    """
    from cluster_reconciler.executors.kinds.plug_in_proxy import proxy_of
    from cluster_reconciler.executors.providers.remote.provider import MachinesProvider

    proxy = proxy_of(machines, request.name, request.secrets)
    return MachinesProvider(proxy, **provider_arguments(request))


def provider_arguments(request: Request) -> dict[str, Any]:
    """Build the keyword arguments for `MachinesProvider(...)` from a provider's configuration."""
    login = {name: value for name, value in request.settings.items() if name in SETTINGS}
    return {"secrets": request.secrets, "owner": request.owner, **request.common(), **login}


def _expected_price(text: str) -> str | None:
    try:
        return expected_dollars(float(text))
    except ValueError:
        return expected_dollars(math.nan)


def _expected_spot(text: str) -> str | None:
    return None if text in {"true", "false"} else '"true" or "false"'


class CloudKeys(common_keys.CommonKeys, total=False):
    """Declares the group settings that every cloud provider accepts."""

    max_price: Annotated[
        float | None,
        Key(
            "The highest price of one machine, in US dollars per hour.",
            to=f"shape.options.{MAX_PRICE}",
            expected=expected_dollars,
            check=partial(check_text, _expected_price),
            replaces=False,
        ),
    ]
    spot: Annotated[
        bool | None,
        Key(
            "Rent cheaper machines that the cloud may take back.",
            to="shape.options.spot",
            default="false",
            check=partial(check_text, _expected_spot),
        ),
    ]


def _check_location(findings: Findings, key_path: Path, value: object) -> None:
    for path, text in texts_in(findings, key_path, value):
        try:
            locations.countries(text.split())
        except ValueError as error:
            findings.fault(path, str(error), quoted(text))


class ChoiceKeys(TypedDict, total=False):
    """The group keys that restrict where a cloud rents machines."""

    location: Annotated[
        Texts | str | None,
        Key(
            'Where the machines may be: ISO country codes or continents, such as "CA" or "europe".',
            to="shape.options.rent_{name}",
            check=_check_location,
        ),
    ]
    exclude_hosts: Annotated[
        Texts | NumbersToo | str | None,
        Key(
            "Hosts that get no new machine, from the column `HOST` of `offers`.",
            to="shape.options.rent_{name}",
            replaces=False,
        ),
    ]


class CloudKind(MachinesKind):
    """The base class for the built-in kinds of providers that rent machines from a cloud."""

    group_keys = declared(CloudKeys)
    group_keys["gpu"] = replace(
        group_keys["gpu"],
        expected=common_keys.expected_gpus,
        check=partial(check_text, common_keys.expected_gpus),
    )
    opt_in = OF_CLOUDS
    restart_on = "same-machine"
    rents = True

    def check(self, findings: Findings, usage: Usage) -> None:
        """Warn if a group's command names a local file, but the group has no `copy` setting to send
        it to the rented machine.
        """
        super().check(findings, usage)
        for path, group in usage.groups.items():
            if group.short.get("copy") or "copy" in {*group.shape.options, *usage.settings}:
                continue
            line = str(group.short.get("command") or group.boot.start_swactor_command)
            names = (word for word in line.split()[:_WORDS_MAX] if _FILE.fullmatch(word))
            if name := next((n for n in names if os.path.isfile(full_path(findings.file, n))), ""):
                cause = f"{name} is on {THIS_MACHINE}, and nothing copies it to the rented one"
                findings.caution(path, f'{cause}; add copy = "." unless the image has it')


def _check_resource(findings: Findings, key_path: Path, value: object) -> None:
    read = resources.cpus if key_path[-1] == "cpus" else resources.memory
    try:
        if text := as_text(value):  # "" undoes the provider's default.
            read(text)
    except ValueError as error:
        findings.fault(key_path, str(error), quoted(as_text(value)))


class SchedulerKeys(common_keys.CommonKeys, total=False):
    """Declares the group settings that every scheduler, such as Slurm or Kubernetes, accepts."""

    cpus: Annotated[
        float | None,
        Key(
            "The cores of each node.",
            bounds=(0, 100_000),
            to="shape.options.cpus",
            check=_check_resource,
        ),
    ]
    memory: Annotated[
        str | None,
        Key(
            'The memory of each node, such as "16g".',
            to="shape.options.memory",
            check=_check_resource,
        ),
    ]


def _check_least(findings: Findings, key_path: Path, value: object) -> None:
    read = resources.cpus if key_path[-1] == "cpus" else resources.memory
    if key_path[-3:-1] != ("shape", "options"):
        _check_resource(findings, key_path, value)
    elif not resources.least(read, as_text(value)):  # A released file may have anything there.
        advice = f"to use it, write {key_path[-1]} in the group itself"
        findings.caution(key_path, f"this value cannot be read, and is ignored; {advice}")


LEAST = {
    name: replace(declared(SchedulerKeys)[name], help=text, check=_check_least)
    for name, text in (
        ("cpus", "The minimum number of cores."),
        ("memory", 'The minimum RAM, such as "32g".'),
    )
}
"""The declarations of the settings `cpus` and `memory` for clouds, where they give the minimum size
of the machine to rent.
"""


class _SchedulerSettings:
    poll_interval: Annotated[
        timedelta | None,
        Key(
            "The time between regular listings of the run's jobs or pods. "
            "A stop, or a pass on Slurm, may list sooner.",
            expected=above_zero,
        ),
    ]


class SchedulerKind(MachinesKind):
    """The base class for the kinds of providers that use a scheduler: Slurm and Kubernetes."""

    settings = SETTINGS | declared(_SchedulerSettings)
    group_keys = declared(SchedulerKeys)
    restart_on = "same-machine"  # A new one would start at the end of the queue.
