"""A short text that is the same for equal descriptions, in every process and in later releases."""

from hashlib import sha256

import msgspec
from msgspec import Struct

from cluster_reconciler.messages.boot import IN_ANY_ORDER

VERSION = "1-"
"""It changes when digests are computed in another way."""


def digest_of(description: Struct) -> str:
    """Fields that have their default do not count, so a new field changes no digest."""
    text = msgspec.json.encode(_said(description), order="sorted")
    return VERSION + sha256(text).hexdigest()[:24]


def _said(value: object) -> object:
    if not isinstance(value, Struct):
        return value
    said = {}
    for field in msgspec.structs.fields(value):
        given, make = getattr(value, field.name), field.default_factory
        if given != (field.default if make is msgspec.NODEFAULT else make()):
            is_set = field.name in IN_ANY_ORDER
            said[field.name] = sorted(map(_said, given), key=repr) if is_set else _said(given)
    return said
