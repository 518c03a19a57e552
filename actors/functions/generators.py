"""Sends the global random generators of Python, NumPy and PyTorch by name.

After `from random import random`, a function holds a method of such a generator.  A copy of its
state would make all calls draw the same numbers, and give them a new key at each start.
"""

import sys

_GLOBAL_GENERATORS = {
    "random": "_inst",
    "numpy.random.mtrand": "_rand",
    "torch": "default_generator",
}
"""The name of the generator in each module."""
_CLASS_NAMES = frozenset({"Random", "RandomState", "Generator"})


def reduced_by_name(value: object) -> tuple[object, ...] | None:
    """Return how to pickle `value` as the node's own generator, or None if it is no global one."""
    if type(value).__name__ not in _CLASS_NAMES:  # The pickler asks this of every object.
        return None
    for module_name, name in _GLOBAL_GENERATORS.items():
        module = sys.modules.get(module_name)
        if getattr(module, name, None) is value:
            return getattr, (module, name)
    return None
