"""Reads what Slurm says about partitions: their limits, and their hosts' names for GPU models."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.gpus.key import matches_gpu_model
from cluster_reconciler.executors.providers.slurm.request import parse_slurm_time

FORMAT = "hosts|%P|%l|%D|%G|%f"
SHOW = "scontrol", "--all", "--oneliner", "show", "partition"

_GPUS = re.compile(r"(?:^|,)gpu:(?:([^:,(]+):)?(?:no_consume:)?(\d+)(?=[(,]|$)")
_SLICE = re.compile(r"\d+g[._]\d+gb", re.IGNORECASE)
"""Matches the name of a MIG slice of a GPU, as in "a100_3g.20gb"."""


class PartitionHosts(NamedTuple):
    """A set of identical hosts in one Slurm partition (job queue)."""

    partition: str
    is_default: bool
    time_limit: str
    number: int
    gpus: dict[str, int]
    """The number of GPUs on each host, by GPU type.  The type may be an empty string."""
    features: list[str]


def parse_sinfo(output: str) -> list[PartitionHosts]:
    """Parse the output of `sinfo`, skipping other lines such as those from login scripts."""
    hosts = []
    for line in output.splitlines():
        match line.split("|"):
            case ["hosts", name, limit, number, gres, features] if number.isdecimal():
                gpus = {kind: int(count) for kind, count in _GPUS.findall(gres)}
                named = [] if features == "(null)" else features.split(",")
                is_default = name.endswith("*")
                hosts.append(
                    PartitionHosts(name.rstrip("*"), is_default, limit, int(number), gpus, named)
                )
    return hosts


def parse_partition_settings(output: str) -> dict[str, dict[str, str]]:
    """Parse the output of `scontrol show partition` into the settings of each partition."""
    rows = (dict(re.findall(r"(\w+)=(\S*)", line)) for line in output.splitlines())
    return {row["PartitionName"]: row for row in rows if "PartitionName" in row}


def hosts_in_partitions(hosts: Sequence[PartitionHosts], names: str) -> list[PartitionHosts]:
    """Return the entries of `hosts` that belong to the Slurm partitions in `names`, a
    comma-separated list.  An empty `names` means the default partition.
    """
    return [
        group
        for group in hosts
        if (group.partition in names.split(",") if names else group.is_default)
    ]


def time_limit_error(
    hosts: Sequence[PartitionHosts], names: str, time: str, seconds: int | None
) -> str:
    """Return an error message if a job asks for more time than any of the Slurm partitions in
    `names` allows.  Otherwise return "".

    `time` is the requested duration as text, for the message.  `seconds` is the same duration as a
    number, with None or 0 for unlimited.
    """
    if names and {*names.split(",")} - {group.partition for group in hosts}:
        # A requested partition is missing from `hosts`, perhaps because Slurm hides it from this
        # user.  Its time limit is unknown, so report no problem.
        return ""
    limits = {
        parse_slurm_time(group.time_limit) or 0: group.time_limit
        for group in hosts_in_partitions(hosts, names)
    }
    if not limits or 0 in limits or 0 < (seconds or 0) <= max(limits):
        return ""
    cause = f"time = {time} is above the partition's limit of {limits[max(limits)]}"
    return f"{cause}; lower `time`, or change `partition`"


def slurm_name_of_gpu_model(
    hosts: Sequence[PartitionHosts], partition: str, model: str, count: int
) -> tuple[str, str]:
    """Return the name by which a Slurm job can request this GPU model.

    The result is `(name, "")` for a GRES type, or `("", name)` for a host feature.  If several
    names fit, the name that most hosts have is chosen.  Raises ProviderError if no host has `count`
    such GPUs.
    """
    chosen = hosts_in_partitions(hosts, partition)
    # Fall back to all hosts if the user named no partition, because Slurm might choose one by GPU
    # model.  Do the same for an unknown partition, which `sbatch` will report anyway.
    for among in [chosen] if chosen and partition else [chosen, hosts]:
        types = Counter[str]()
        features = Counter[str]()
        for group in among:
            types.update(
                {kind: group.number for kind, installed in group.gpus.items() if installed >= count}
            )
            if any(
                installed >= count and not _SLICE.search(kind)
                for kind, installed in group.gpus.items()
            ):
                features.update(dict.fromkeys(group.features, group.number))
        if name := _best_name_for_gpu_model(types, model):
            return name, ""
        if name := _best_name_for_gpu_model(features, model):
            return "", name
    most: dict[str, int] = {}
    for kind, installed in (item for group in among for item in group.gpus.items()):
        most[kind] = max(installed, most.get(kind, 0))
    available = ", ".join(f"{kind or 'GPUs without a type'}:{most[kind]}" for kind in sorted(most))
    scope = f"partition {partition}" if chosen and partition else "the cluster"
    raise ProviderError(
        f"no host of {scope} has {model}:{count} (Slurm lists {available or 'no GPU'}); "
        "change `gpu` or `partition`",
        needs_user=True,
    )


def _best_name_for_gpu_model(names: Counter[str], model: str) -> str:
    """Choose which of the cluster's GPU `names` to request for `model`, or return "" if none
    matches.

    An exact match wins, and otherwise the name with the highest count.
    """
    fit = [
        name
        for name in names
        if name and matches_gpu_model(model, name) and not _SLICE.search(name)
    ]
    return max(fit, key=lambda name: (name == model, names[name], name), default="")
