"""Reads a group's `gpu`.  It imports little, because `validate` uses it."""

import re

EXPECTED = 'a model, a number or both, such as "A100:2"'

_GPU = re.compile(r"(?:(?P<name>[^:A-Za-z]*[A-Za-z][^:]*|\d{4,})(?::|$))?(?P<count>[1-9]\d{0,2})?")
_SHORTAGE = re.compile(r"\d+ free [^(]*GPU")
_MAKERS_WORDS = frozenset({"nvidia", "geforce", "tesla"})
_OTHER_MODEL = frozenset({"ti", "super", "d"})
"""Behind a model's name, these make it the name of another."""


def parse_gpu(text: str) -> tuple[str | None, int] | None:
    """The model and the number of GPUs in "A100:2", "A100" or "2".  None: it is none of these."""
    found = _GPU.fullmatch(text := text.strip())
    if found is None or not text or text.endswith(":"):
        return None
    return found["name"] and found["name"].strip(), int(found["count"] or 1)


def is_model(wanted: str, name: str) -> bool:
    """Whether a device of this name is the wanted model.

    It must consist of whole words of the name, in their order: "A100" and "A100-80GB" fit
    "NVIDIA A100-SXM4-80GB", and "A10" does not.  Case, blanks and dashes do not count.
    """
    words, rest = _words(name), "".join(_words(wanted))
    for word, following in zip(words, [*words[1:], ""], strict=False):
        if rest == word:
            return following not in _OTHER_MODEL
        rest = rest.removeprefix(word)
    return not rest


def is_shortage(waits_for: str | None) -> bool:
    """Whether this wait of a node is for devices that others use, which has no time limit."""
    return bool(_SHORTAGE.match(waits_for or ""))


def _words(text: str) -> list[str]:
    return [word for word in re.findall(r"[a-z0-9]+", text.lower()) if word not in _MAKERS_WORDS]
