"""Chooses devices from what machines have, and says why that is not possible.  It asks nobody."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct

from cluster_reconciler.executors.node.gpus import VISIBLE, Device, Survey
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.gpu import EXPECTED, is_model, parse_gpu
from cluster_reconciler.executors.redaction.secret_references import ReferenceUnresolved, resolve
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import LogicalNodeSpec, RunNodeGroupSpec

NAMED_MAX = 4


class Wish(Struct, frozen=True):
    """What one node asks for."""

    text: str
    model: str | None
    count: int
    limit: str | None
    """`VISIBLE` in the group's `env`."""

    def __str__(self) -> str:
        return f'gpu = "{self.text}"' if self.model else f"gpu = {self.count}"


def wish_of(spec: LogicalNodeSpec | RunNodeGroupSpec) -> Wish | None:
    """None: it has no `gpu`.  Raises ProviderError."""
    return wish_in(spec.shape.options, spec.boot.env)


def wish_in(options: Mapping[str, str], env: Mapping[str, str]) -> Wish | None:
    """The same from these parts of a spec."""
    if not (text := options.get("gpu")):
        return None
    if (parsed := parse_gpu(text)) is None:
        raise ProviderError(f"gpu: expected {EXPECTED}, found {text!r}", needs_user=True)
    return Wish(text, *parsed, _limit_in(env))


def _limit_in(env: Mapping[str, str]) -> str | None:
    try:
        return resolve(env[VISIBLE]) if VISIBLE in env else None
    except ReferenceUnresolved:
        return None  # The node's start says so, and its removal must not fail for it.


def _allowed_by(limit: str | None, devices: Sequence[Device]) -> list[Device]:
    """As CUDA reads it: indexes and beginnings of UUIDs, up to the first that names nothing."""
    if limit is None:
        return list(devices)
    allowed: list[Device] = []
    for word in map(str.strip, limit.split(",")):
        if not (word.isdecimal() or word.startswith(("GPU-", "MIG-"))):
            break
        allowed += (
            one for one in devices if word == str(one["index"]) or one["uuid"].startswith(word)
        )
    return [one for one in devices if one in allowed]


def why_not(device: Device, wish: Wish, survey: Survey) -> str:
    """Why the node cannot have the device even if it is free.  It follows the word "is"."""
    if device["fault"]:
        return device["fault"]
    for limit in (survey["limit"], wish.limit):
        if not _allowed_by(limit, [device]):
            return f"not in {VISIBLE}={limit}"
    return "" if wish.model is None or is_model(wish.model, device["name"]) else "another model"


def fitting(wish: Wish, survey: Survey) -> list[Device]:
    """The devices that the node could have if they were free."""
    return [one for one in survey["devices"] if not why_not(one, wish, survey)]


def held_by(key: str, survey: Survey) -> list[str]:
    """The UUIDs of the node with this key."""
    return [
        one["uuid"] for one in survey["devices"] if one["holder"] and one["holder"]["key"] == key
    ]


def choose(wish: Wish, survey: Survey, key: str, given: Collection[str]) -> list[Device]:
    """Enough devices for the node with this key, or none.  `given` are UUIDs to leave out.

    It gets its own again.  Otherwise devices of one model are preferred.
    """
    left = [one for one in fitting(wish, survey) if one["uuid"] not in given]
    own = [one for one in left if one["uuid"] in held_by(key, survey)]
    free = [one for one in left if not (one["holder"] or one["user"])]
    alike = Counter(one["name"] for one in free)
    first = {one["name"]: one["index"] for one in reversed(free)}
    free.sort(key=lambda one: (alike[one["name"]] < wish.count, first[one["name"]]))
    chosen = [*own, *free][: wish.count]
    return sorted(chosen, key=lambda one: one["index"]) if len(chosen) == wish.count else []


def why_never(wish: Wish, nodes: int, surveys: Mapping[str, Survey]) -> tuple[str, str] | None:
    """The cause and the remedy, if these machines cannot serve so many nodes at once."""
    if any(one["fault"] and not one["lasts"] for one in surveys.values()):
        return None
    if capacity(wish, surveys.values()) >= nodes:
        return None
    alike: dict[str, list[str]] = {}
    for name, survey in surveys.items():
        alike.setdefault(survey["fault"] or contents(survey, wish), []).append(name)
    there = some([f"{some(names)}: {text}" for text, names in alike.items()], NAMED_MAX, "; ")
    asked = f"{wish} for a gang of {nodes}" if nodes > 1 else str(wish)
    if all(one["fault"] for one in surveys.values()):
        remedy = "make `nvidia-smi` work there, or remove gpu"
    else:
        remedy = "change gpu" + " or count" * (nodes > 1)
    return f"{asked} cannot be met ({there})", remedy


def capacity(wish: Wish, surveys: Collection[Survey]) -> int:
    """For how many such nodes the devices suffice.  A host may be listed under two names."""
    machines = {frozenset(one["uuid"] for one in fitting(wish, survey)) for survey in surveys}
    return sum(len(devices) // wish.count for devices in machines)


def contents(survey: Survey, wish: Wish | None = None) -> str:
    """Such as "3x NVIDIA L4, 1x NVIDIA L4 that is split by MIG"."""
    kinds = Counter(
        (one["name"], why_not(one, wish, survey) if wish else one["fault"])
        for one in survey["devices"]
    )
    return ", ".join(
        f"{count}x {name}" + f" that is {why}" * (why not in {"", "another model"})
        for (name, why), count in kinds.items()
    )


def shortage(wish: Wish, nodes: int, surveys: Mapping[str, Survey]) -> str:
    """What the nodes wait for, with who is in their way.  It follows the words "waits for"."""
    obstacles = []
    for name, survey in surveys.items():
        users: dict[str, list[str]] = {}
        for one in fitting(wish, survey):
            if user := one["holder"]["title"] if one["holder"] else one["user"]:
                users.setdefault(user, []).append(str(one["index"]))
        where = f"{name} " * (len(surveys) > 1)
        obstacles += [f"{where}GPU {','.join(each)}: {user}" for user, each in users.items()]
        obstacles += [survey["fault"]] * bool(survey["fault"] and not survey["lasts"])
    count = nodes * wish.count
    what = " ".join(filter(None, (f"{count} free", wish.model, "GPU" + "s" * (count > 1))))
    why = f" ({some(obstacles, NAMED_MAX, '; ')})" if obstacles else " on a host with a free slot"
    return what + " for its gang" * (nodes > 1) + why


def variables(uuids: Sequence[str], survey: Survey | None = None) -> dict[str, str]:
    """For a node with these devices.  Some frameworks accept only numbers in `VISIBLE`, but UUIDs
    are used wherever a number might name another device."""
    devices = survey["devices"] if survey and survey["is_plain"] else ()
    numbers = {one["uuid"]: str(one["index"]) for one in devices}
    visible = [numbers[uuid] for uuid in uuids] if numbers.keys() >= set(uuids) else uuids
    return {
        VISIBLE: ",".join(visible),
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
        "CLUSTER_RECONCILER_GPUS": ",".join(uuids),
    }
