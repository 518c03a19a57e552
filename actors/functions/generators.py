"""Keeps calls from drawing the same random numbers, or says that they do.

After `from random import random`, a function holds a method of a global generator.  A copy of its
state would make all calls draw the same numbers, and give them a new key at each start.  So the
global generators of Python, NumPy and PyTorch are sent by name.
"""

import pickle
import sys
from collections.abc import Iterable, Mapping
from hashlib import sha256
from types import BuiltinMethodType, MethodType

_GLOBAL_GENERATORS = {
    "random": "_inst",
    "numpy.random.mtrand": "_rand",
    "torch": "default_generator",
}
"""The name of the generator in each module."""
_METHODS = MethodType, BuiltinMethodType
_CLASS_NAMES = frozenset({"Random", "RandomState", "Generator"})


def reduce_global_generator(value: object) -> tuple[object, ...] | None:
    """Return a `__reduce__` tuple that pickles a global random generator by its name.

    The node then uses its own global generator.  Return None for any other value.
    """
    # Start with a cheap test, because the pickler calls this function for every object.
    if type(value).__name__ not in _CLASS_NAMES:
        return None
    for module_name, name in _GLOBAL_GENERATORS.items():
        module = sys.modules.get(module_name)
        if getattr(module, name, None) is value:
            return getattr, (module, name)
    return None


def is_random_generator(value: object) -> bool:
    """Return whether `value` is a random generator of Python, NumPy or PyTorch."""
    kind = type(value)
    if kind.__name__ not in _CLASS_NAMES:
        return False
    return str(kind.__module__).partition(".")[0] in {"random", "numpy", "torch"}


class RandomGeneratorTracker:
    """Detects calls that get a random generator in the same state, and so draw the same numbers."""

    def __init__(self) -> None:
        self._sent: dict[tuple[int, bytes], object] = {}
        """Each generator by its id and state.  Keeping it keeps the id unique."""

    def warnings(self, generators: Iterable[object], names: Mapping[str, object]) -> list[str]:
        """Warn of each random generator that an earlier call received in the same state.

        `names` has the variables and arguments that may hold a generator, or a method of one.
        """
        labels = {
            id(value.__self__ if isinstance(value, _METHODS) else value): name
            for name, value in names.items()
        }
        own = (generator for generator in generators if not reduce_global_generator(generator))
        sent = {(id(each), sha256(pickle.dumps(each)).digest()): each for each in own}
        repeated = [labels.get(key[0], "inside an object") for key in sent if key in self._sent]
        self._sent |= sent
        return [
            f"several calls get a copy of the generator {label}, and draw the same numbers; "
            "to avoid that, pass each a seed and create the generator from it"
            for label in repeated
        ]
