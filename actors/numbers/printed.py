"""Finds numbers in the lines that a job prints, by the patterns in its group's `scalars`."""

import re
from copy import deepcopy
from functools import lru_cache
from math import nan

from msgspec import Struct, field

from cluster_reconciler.actors.numbers.series import Collector, Series
from cluster_reconciler.executors.patterns import lazy_pattern

STEP = "step"
"""The name in `scalars` whose number is the step of the other numbers."""

# Each part has a bounded length, so no line can be slow.
_NUMBER = r"""(?x:
    ( [+-]?
      (?: (?: [1-9]\d{0,2} (?:,\d{3}){1,6} | \d{1,60} ) (?: \.\d{1,60} | \.(?=[eE][+-]?\d) )?
        | (?<!\.) \.\d{1,60} )
      (?: (?: [eE][+-]? | [dD][+-] ) \d{1,3} )? (?! \.?\d | [eE][+-]?\d )
    | [+-]? (?i: nan | inf(?:inity)? ) \b )
    ( [kKMG]\b )?
)"""
_FACTORS = {"k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9}
_ESCAPE = lazy_pattern(r"\x1b\[[0-?]*[ -/]*[@-~]")
_QUALIFIER = lazy_pattern(
    r"""(?x) (?<![\w/.-])
    (?: (?: [A-Za-z]\w*+ [/.-] )+
      | (?i: train(?:ing)? | val(?:id(?:ation)?)? | eval | test | dev ) \]? :? [ ]++ ) $"""
)
"""Matches the end of a text that says which number follows, such as "val/" or "train "."""
_QUALIFIER_LENGTH_MAX = 60
_QUALIFIERS_MAX = 4
_CUT_NUMBER = lazy_pattern(r"[.eEdD+-]{0,2}|,\d{0,2}")
_RICH_BAR = lazy_pattern(r"[━╸╺] {1,200}\d{1,20}[%/]")
_WRAPPED = " " * 20
"""Begins the further lines of a bar whose numbers do not fit beside it."""
# We do not set these variables ourselves: a bar of several lines then logs each of its redraws, and
# colour codes get into redirected output.
RICH_NOTE = (
    "Rich prints a progress bar only at its end; "
    'for live numbers, min and max, set TTY_COMPATIBLE = "1" and COLUMNS = "200" in env'
)


@lru_cache(maxsize=1024)
def _compiled(pattern: str) -> re.Pattern[str]:
    """Compile a pattern such as "loss={}", which must not match within a word like "val_loss"."""
    before, _, after = pattern.strip().partition("{}")
    head, tail = (r"\s++".join(map(re.escape, text.split())) for text in (before, after))
    if head[:1].isalnum():  # A search is much faster if the expression begins with plain text.
        # In a script without spaces, such as Chinese, a word may follow a digit.
        in_word = r"\wÀ-ɏ" if head[0] <= "ɏ" else "A-Za-z_"
        head = rf"{head[0]}(?<![{in_word}].){head[1:]}"
    head += (r"\s++" if before[-1].isspace() else r"\s*+") if head else r"(?<![\w.])"
    # PyTorch and NumPy print a whole number as "1.".
    return re.compile(head + _NUMBER + (tail and rf"(?:(?<=\d)\.)??\s*+{tail}"), re.ASCII)


def _value(match: re.Match[str]) -> float:
    text = match[1].replace(",", "").lower().replace("d", "e")  # Fortran writes 1.5D-03.
    return float(text) * _FACTORS.get(match[2], 1)


def _qualifier_of(match: re.Match[str]) -> str:
    """Return the "val/" of a match within "val/loss: 1", or "" if the match stands alone."""
    start = match.start()
    found = _QUALIFIER.search(match.string, max(0, start - _QUALIFIER_LENGTH_MAX), start)
    if found is None:
        return ""
    return found[0].strip("[]: ") + " " if found[0].endswith(" ") else found[0]


def _may_be_cut(match: re.Match[str]) -> bool:
    return bool(_CUT_NUMBER.fullmatch(match.string, match.end()))


class _Held(Struct, frozen=True):
    """A number at the very end of an unfinished line, where more digits may follow."""

    line: str
    step: float | None
    value: float
    is_shown: bool
    """Whether the number counts meanwhile, because it seems to be that of a progress bar."""


class _History(Struct):
    """The numbers that a job has printed since it last began from scratch."""

    points: Collector = field(default_factory=Collector)
    first_step: float | None = None
    step: float | None = None
    is_step_open: bool = False
    """Whether the latest step stood at the very end of an unfinished line."""
    held: dict[str, _Held] = {}
    sampled: set[str] = set()
    ambiguous: set[str] = set()
    qualifiers: dict[str, set[str]] = {}
    """The first few distinct texts, such as "val/", that stood before each name's matches."""
    unconfirmed: set[str] | None = None
    """The names that have not matched since lines were lost, or None if no line was lost."""
    tries_note: str = ""
    is_in_bar: bool = False
    """Whether the latest line belongs to a progress bar of Rich."""
    final_only: set[str] = set()
    """The names that have matched in a bar that Rich drew without a terminal."""
    has_plain_table: bool = False
    """Whether Rich drew a table without a terminal, as Lightning does before it trains."""
    starts_over: bool = False
    """Whether the step has fallen within a try, as one does that is counted anew in each epoch."""


class Scanner(Struct):
    """Collects the numbers in one job's lines.  It can be serialized, and then continued."""

    patterns: dict[str, str]
    history: _History | None = None
    earlier: _History | None = None
    """The previous try's numbers, until the first step shows whether this try continues them."""
    first_rung: int = 0
    """See `Collector.first_rung`.  With it, a try never inherits the numbers of another."""
    earliest_step: float | None = None
    """The lowest step at which any try has begun."""

    def restart(self) -> None:
        """Begin a new try of the job's command."""
        old = self.history
        has_numbers = old and (old.step is not None or (self.earlier is None and self.series()))
        if has_numbers and not self.first_rung:
            self.earlier = old
        self.history = None

    def lose_lines(self) -> None:
        """Note that the log lacks lines at this point."""
        self._history().unconfirmed = {*self.patterns}

    def _history(self) -> _History:
        self.history = self.history or _History(Collector(first_rung=self.first_rung))
        return self.history

    def take(self, line: str, *, is_unfinished: bool = False) -> bool:
        """Take the numbers in a line, and return whether it had any."""
        history, has_escapes = self._history(), "\x1b" in line
        if has_escapes:
            line = _ESCAPE.sub("", line)
        elif line.startswith("┃"):
            history.has_plain_table = True
        is_wrapped = history.is_in_bar and line.startswith(_WRAPPED)
        is_bar = history.is_in_bar = is_wrapped or bool("━" in line and _RICH_BAR.search(line))
        matches = {}
        for name, pattern in self.patterns.items():
            if match := _compiled(pattern).search(line):
                matches[name] = match
        if step := matches.get(STEP):
            history, is_open = self._history(), is_unfinished and _may_be_cut(step)
            was_open, history.is_step_open = history.is_step_open, is_open
            if is_open and not was_open and _value(step) < (history.step or 0):
                return False  # The step lacks digits, and the line will come again.
            self._move_to(_value(step))
        for name, match in matches.items():
            self._take_match(name, match, is_unfinished)
        if is_bar:
            history = self._history()  # The step may have brought back an earlier try's history.
            (history.sampled if has_escapes else history.final_only).update(matches.keys() - {STEP})
        return bool(matches)

    def _take_match(self, name: str, match: re.Match[str], is_unfinished: bool) -> None:
        history, line, value = self._history(), match.string, _value(match)
        if history.unconfirmed:
            history.unconfirmed.discard(name)
        other = match.re.search(line, match.end())
        if other and other[1] != match[1]:
            history.ambiguous.add(name)
        if name == STEP:
            return
        qualifiers = history.qualifiers.setdefault(name, set())
        if len(qualifiers) < _QUALIFIERS_MAX:
            qualifiers.add(_qualifier_of(match))
        held = history.held.pop(name, None)
        is_bar = name not in history.points
        if held and not line.startswith(held.line):  # The line was overwritten, not completed.
            history.points.add(name, held.step, held.value)
            history.sampled.add(name)
            is_bar = True
        if is_unfinished and _may_be_cut(match):
            history.held[name] = _Held(line, history.step, value, is_bar)
            return
        history.points.add(name, history.step, value)
        if is_unfinished or "%|" in line:  # A quick bar of tqdm leaves only its finished line.
            history.sampled.add(name)

    def _move_to(self, step: float) -> None:
        """Make `step` the current training step.

        If a restarted job seems to have loaded a checkpoint, keep its numbers from before as well.
        """
        history, earlier, self.earlier = self._history(), self.earlier, None
        if history.first_step is None:
            history.first_step = step
            if self.earliest_step is None or step < self.earliest_step:
                self.earliest_step = step
        if history.step is not None and step < history.step:
            history.starts_over = True
        if earlier and earlier.first_step is not None and step > earlier.first_step:
            # Checkpoints at even intervals lose at most half of the work.
            if step >= (earlier.step or 0) / 2 and history.unconfirmed is None:
                for name, series in history.points.series().items():
                    earlier.points.add(name, step, series.last)
                history = self.history = earlier
                history.tries_note = f"continues an earlier try from step {step:.15g}"
            else:
                history.tries_note = f"only the last try counts, from step {step:.15g}"
        history.step = step

    def series(self) -> dict[str, Series]:
        """Return a series for each pattern that has matched.  That of `step` has no points."""
        history = self._history()
        if history.held:
            history = deepcopy(history)
            for name, held in history.held.items():
                if held.is_shown:
                    history.points.add(name, held.step, held.value)
        found = history.points.series()
        if history.step is not None:
            found[STEP] = Series((), (), history.step, nan, nan)
        return {name: found[name] for name in self.patterns if name in found}

    @property
    def first_step(self) -> float | None:
        """Return the first step that was printed."""
        return self._history().first_step

    @property
    def starts_over(self) -> bool:
        """Return whether the same step may stand for several points of the training."""
        return self._history().starts_over

    def doubts(self) -> list[str]:
        """Return the reasons why the numbers may not be exact, as notes for the user."""
        history = self._history()
        notes = ["only the last try counts" if self.earlier else history.tries_note]
        if history.unconfirmed is not None:
            affected = "the last values, min and max" if history.unconfirmed else "min and max"
            notes.append(f"the log lacks lines, so {affected} may be wrong")
        shown = {name for name, held in history.held.items() if held.is_shown}
        if names := ", ".join(sorted(history.held.keys() - shown)):
            notes.append(f"an unfinished number is left out: {names}")
        if names := ", ".join(sorted(history.sampled | shown)):
            notes.append(f"sampled from a progress bar: {names}")
        if history.final_only - history.sampled or (history.has_plain_table and not self.series()):
            notes.append(RICH_NOTE)
        if names := ", ".join(sorted(history.ambiguous)):
            notes.append(f"the first of several matches in a line is taken: {names}")
        for name, qualifiers in history.qualifiers.items():
            if len(qualifiers) > 1:
                pattern = self.patterns[name].strip()
                kinds = " and ".join(f'"{text}{pattern}"' for text in sorted(qualifiers))
                notes.append(f"{name} mixes {kinds}; make its pattern longer")
        return [*filter(None, notes)]
