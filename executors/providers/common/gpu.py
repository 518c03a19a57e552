"""Reads a group's `gpu`.  It imports little, because `validate` uses it."""

import re

_GPU = re.compile(r"(?:(?P<name>[^:A-Za-z]*[A-Za-z][^:]*|\d{4,})(?::|$))?(?P<count>[1-9]\d{0,2})?")


def parse_gpu(text: str) -> tuple[str | None, int] | None:
    """The model and the number of GPUs in "A100:2", "A100" or "2".  None: it is none of these."""
    found = _GPU.fullmatch(text := text.strip())
    if found is None or not text or text.endswith(":"):
        return None
    return found["name"] and found["name"].strip(), int(found["count"] or 1)
