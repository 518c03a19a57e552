"""The ranges of a `matrix`, and the samples that are drawn from them.

A task is known by its values as text.  If a sample ever came out differently, finished tasks would
be repeated.  So nothing here uses `random` or binary floats, whose results vary with the Python and
the machine, and no later release may change a formula.
"""

from collections.abc import Mapping
from decimal import ROUND_HALF_EVEN, Context, Decimal, localcontext
from functools import cached_property
from hashlib import sha256

from msgspec import Struct

from cluster_reconciler.messages.matrix import Row

_TICKETS = 2**128
"""A sample begins as a ticket: an integer from 0 to just below this, which a range scales."""
_STEPS = 1000
"""A value is rounded to a power of ten that is finer than this part of its range."""
_RELATIVE_STEP_MAX = Decimal("0.01")
"""Even in a logarithmic range of hundreds of decades, a value keeps three digits."""
_ARITHMETIC = Context(
    prec=40, rounding=ROUND_HALF_EVEN, Emin=-9999, Emax=9999, capitals=0, clamp=0, traps=[]
)
"""Every setting is given, because a user's program may have changed the defaults."""


class Uniform(Struct, frozen=True):
    """Gives every number from `low` to `high` the same chance."""

    low: Decimal
    high: Decimal

    def value_for(self, ticket: int) -> str:
        """Return the value that a ticket stands for."""
        width = self.high - self.low
        exact = self.low + width * ticket / _TICKETS
        return _text_of(_rounded(exact, width / _STEPS, self.low, self.high))


class LogUniform(Struct, frozen=True, dict=True):
    """Gives every order of magnitude from `low` to `high` the same chance."""

    low: Decimal
    high: Decimal

    @cached_property
    def _width(self) -> Decimal:
        return (self.high / self.low).ln()

    def value_for(self, ticket: int) -> str:
        """Return the value that a ticket stands for."""
        exact = self.low * (self._width * ticket / _TICKETS).exp()
        step = exact * min(self._width / _STEPS, _RELATIVE_STEP_MAX)
        return _text_of(_rounded(exact, step, self.low, self.high))


class Integers(Struct, frozen=True):
    """Gives every integer from `low` to `high` the same chance, including both."""

    low: int
    high: int

    def value_for(self, ticket: int) -> str:
        """Return the value that a ticket stands for."""
        return str(self.low + (self.high - self.low + 1) * ticket // _TICKETS)


class Choice(Struct, frozen=True):
    """Gives every entry of a list the same chance."""

    values: tuple[str, ...]

    def value_for(self, ticket: int) -> str:
        """Return the value that a ticket stands for."""
        return self.values[len(self.values) * ticket // _TICKETS]


Range = Uniform | LogUniform | Integers | Choice


def draw(ranges: Mapping[str, Range], samples: int, seed: int) -> list[Row]:
    """Return the distinct rows among the first `samples`, in the order of their first appearance.

    A value depends only on the seed, its name, its range and the number of its sample.
    """
    with localcontext(_ARITHMETIC):
        columns = [
            [values.value_for(_ticket(seed, name, number)) for number in range(samples)]
            for name, values in ranges.items()
        ]
    distinct = dict.fromkeys(zip(*columns, strict=True))
    return [dict(zip(ranges, values, strict=True)) for values in distinct]


def _ticket(seed: int, name: str, number: int) -> int:
    digest = sha256(f"{seed} {name} {number}".encode(errors="backslashreplace")).digest()
    return int.from_bytes(digest[:16], "big")


def _rounded(exact: Decimal, step: Decimal, low: Decimal, high: Decimal) -> Decimal:
    """Round to the largest power of ten below `step`, without leaving the range."""
    if low == high:
        return low
    unit = Decimal(1).scaleb(step.next_minus().adjusted())
    return min(max(exact.quantize(unit), low), high)


def _text_of(number: Decimal) -> str:
    """Write a number so that programs read it as a float.

    YAML 1.1 needs the point for that, and `argparse` takes `-1.5e-5` for an option.
    """
    if number.is_zero():
        return "0.0"
    is_plain = number < 0 or -4 <= number.adjusted() < 6
    digits, mark, exponent = format(number.normalize(), "f" if is_plain else "e").partition("e")
    if "." not in digits:
        digits += ".0"
    return f"{digits}{mark}{exponent}"
