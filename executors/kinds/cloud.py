"""What the kinds share that rent their machines."""

import re
from typing import Annotated

from cluster_reconciler.executors.kinds import folders, login
from cluster_reconciler.executors.kinds.key import Key, as_text, declared
from cluster_reconciler.messages.money import MAX_PRICE, expected_dollars

_GPU = re.compile(r"(?:(?P<name>[^:]*[^:\d\s][^:]*|\d{4,})(?::|$))?(?P<count>[1-9]\d{0,2})?")


def parse_gpu(text: str) -> tuple[str | None, int] | None:
    """The model and the number of GPUs in "A100:2", "A100" or "2".  None: it is none of these."""
    found = _GPU.fullmatch(text := text.strip())
    if found is None or not text or text.endswith(":"):
        return None
    return found["name"] and found["name"].strip(), int(found["count"] or 1)


def _expected_gpu(value: str | int) -> str | None:
    return None if parse_gpu(as_text(value)) else 'a model, a number or both, such as "A100:2"'


class GroupKeys(folders.GroupKeys, total=False):
    """The keys that every cloud adds to a group."""

    gpu: Annotated[
        str | int | None,
        Key(
            'The GPUs of each machine, such as "RTX 4090:1", "A100" or 2.',
            to="shape.options.gpu",
            expected=_expected_gpu,
        ),
    ]
    max_price: Annotated[
        float | None,
        Key(
            "The highest price of one machine, in US dollars per hour.",
            to=f"shape.options.{MAX_PRICE}",
            expected=expected_dollars,
            replaces=False,
        ),
    ]
    spot: Annotated[
        bool | None,
        Key("Rent cheaper machines that the cloud may take back.", to="shape.options.spot"),
    ]


class CloudKind(login.MachinesKind):
    """The base of the built-in clouds."""

    group_keys = declared(GroupKeys)
    restart_on = "same-machine"
