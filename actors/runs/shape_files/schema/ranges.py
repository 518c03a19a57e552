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
    """A range for random search that draws numbers uniformly from `low` to `high`."""

    low: Decimal
    high: Decimal

    def value_for(self, ticket: int) -> str:
        """Scale `ticket`, a random integer below `_TICKETS`, to a value in this range."""
        width = self.high - self.low
        exact = self.low + width * ticket / _TICKETS
        return _format_float(_round_within_range(exact, width / _STEPS, self.low, self.high))


class LogUniform(Struct, frozen=True, dict=True):
    """A range for random search from `low` to `high`, in which the logarithm is uniform."""

    low: Decimal
    high: Decimal

    @cached_property
    def _logarithmic_width(self) -> Decimal:
        """Return the width of the range on a logarithmic scale, ln(high) - ln(low)."""
        return (self.high / self.low).ln()

    def value_for(self, ticket: int) -> str:
        """Scale `ticket`, a random integer below `_TICKETS`, to a value in this range."""
        exact = self.low * (self._logarithmic_width * ticket / _TICKETS).exp()
        step = exact * min(self._logarithmic_width / _STEPS, _RELATIVE_STEP_MAX)
        return _format_float(_round_within_range(exact, step, self.low, self.high))


class IntegerRange(Struct, frozen=True):
    """A range for random search that draws integers uniformly from `low` to `high`, inclusive."""

    low: int
    high: int

    def value_for(self, ticket: int) -> str:
        """Scale `ticket`, a random integer below `_TICKETS`, to a value in this range."""
        return str(self.low + (self.high - self.low + 1) * ticket // _TICKETS)


class ChoiceRange(Struct, frozen=True):
    """A list of values for random search, from which each is drawn with the same chance."""

    values: tuple[str, ...]

    def value_for(self, ticket: int) -> str:
        """Pick one of the values by `ticket`, a random integer below `_TICKETS`."""
        return self.values[len(self.values) * ticket // _TICKETS]


Range = Uniform | LogUniform | IntegerRange | ChoiceRange


def sample_rows(ranges: Mapping[str, Range], samples: int, seed: int) -> list[Row]:
    """Draw `samples` random rows from the `ranges`, and return them in order, without duplicates.

    A value depends only on the seed, its name, its range and the number of its sample.
    """
    with localcontext(_ARITHMETIC):
        columns = [
            [values.value_for(_seeded_random_int(seed, name, number)) for number in range(samples)]
            for name, values in ranges.items()
        ]
    distinct = dict.fromkeys(zip(*columns, strict=True))
    return [dict(zip(ranges, values, strict=True)) for values in distinct]


def _seeded_random_int(seed: int, name: str, number: int) -> int:
    """Return a reproducible random 128-bit integer for sample `number` of the variable `name`."""
    digest = sha256(f"{seed} {name} {number}".encode(errors="backslashreplace")).digest()
    return int.from_bytes(digest[:16], "big")


def _round_within_range(exact: Decimal, step: Decimal, low: Decimal, high: Decimal) -> Decimal:
    """Round to the largest power of ten below `step`, without leaving the range."""
    if low == high:
        return low
    unit = Decimal(1).scaleb(step.next_minus().adjusted())
    return min(max(exact.quantize(unit), low), high)


def _format_float(number: Decimal) -> str:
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
