"""Finds numbers in the lines that a job prints, by the patterns in its group's `scalars`."""

import re
from copy import deepcopy
from functools import lru_cache
from math import nan

from msgspec import Struct, field

from cluster_reconciler.actors.results.series.series import Series, SeriesCollector
from cluster_reconciler.executors.support.patterns import lazy_pattern

STEP = "step"
"""The name in `scalars` whose number is the step of the other numbers."""

# Each part of this regular expression has a bounded length, so that no line is slow to match.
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
_WHOLE_PART_FIRST = lazy_pattern(r"[+-]?\d++,\d++(?![.,]\d)")
_BEFORE_FRACTION = lazy_pattern(r"(?<![\w.,])\d{1,60},$")
_RICH_BAR = lazy_pattern(r"[━╸╺] {1,200}\d{1,20}[%/]")
_WRAPPED = " " * 20
"""Begins the further lines of a bar whose numbers do not fit beside it."""
# Leave it to the user to set TTY_COMPATIBLE and COLUMNS.  If they were set for every job, logs
# would hold each redraw of a multi-line progress bar, and redirected output would get colour codes.
RICH_NOTE = (
    "Rich prints a progress bar only at its end; "
    'for live numbers, min and max, set TTY_COMPATIBLE = "1" and COLUMNS = "200" in env'
)


@lru_cache(maxsize=1024)
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a pattern such as "loss={}", which must not match within a word like "val_loss"."""
    before, _, after = pattern.strip().partition("{}")
    head, tail = (r"\s++".join(map(re.escape, text.split())) for text in (before, after))
    # Add a lookbehind that rejects a match inside a word.  Place it after the pattern's first
    # character, because a regular expression that begins with plain text is much faster.
    if head[:1].isalnum():
        # Choose the characters that must not precede a match.  For a non-Latin pattern, allow
        # digits there, because languages such as Chinese put no space between a number and the next
        # word.
        in_word = r"\wÀ-ɏ" if head[0] <= "ɏ" else "A-Za-z_"
        head = rf"{head[0]}(?<![{in_word}].){head[1:]}"
    head += (r"\s++" if before[-1].isspace() else r"\s*+") if head else r"(?<![\w.])"
    # Allow the number to end with a dot, because PyTorch and NumPy print 1.0 as "1.".
    return re.compile(head + _NUMBER + (tail and rf"(?:(?<=\d)\.)??\s*+{tail}"), re.ASCII)


def _parse_matched_number(match: re.Match[str]) -> float:
    """Convert a number that a job printed, such as "1,200" or "1.2k", to a float."""
    # Accept "D" as the exponent's letter, because Fortran writes 1.5D-03.
    text = match[1].replace(",", "").lower().replace("d", "e")
    return float(text) * _FACTORS.get(match[2], 1)


def _is_part_of_decimal_comma(match: re.Match[str]) -> bool:
    """Return whether the matched number is only one side of a number such as "0,5".

    A list such as "3,0.5" or "3,4,5" is no such number.  Nor is it one if the comma is part of the
    user's pattern.
    """
    line, (start, end) = match.string, match.span(1)
    if "," in match[1] or "." in match[1]:
        return False
    if end == match.end() and _WHOLE_PART_FIRST.match(line, start):
        return True
    return start == match.start() and bool(_BEFORE_FRACTION.search(line, max(0, start - 61), start))


def _metric_name_prefix(match: re.Match[str]) -> str:
    """Return the prefix before a matched metric, such as "val/" in "val/loss: 1", or ""."""
    start = match.start()
    found = _QUALIFIER.search(match.string, max(0, start - _QUALIFIER_LENGTH_MAX), start)
    if found is None:
        return ""
    return found[0].strip("[]: ") + " " if found[0].endswith(" ") else found[0]


def _number_may_be_truncated(match: re.Match[str]) -> bool:
    """Return whether the matched number ends the line, so that more digits may follow."""
    return bool(_CUT_NUMBER.fullmatch(match.string, match.end()))


class _UnfinishedNumber(Struct, frozen=True):
    """A number at the very end of an unfinished line, where more digits may follow."""

    line: str
    step: float | None
    value: float
    is_shown: bool
    """Whether the number counts meanwhile, because it seems to be that of a progress bar."""


class _MetricHistory(Struct):
    """The numbers that a job has printed since it last began from scratch."""

    points: SeriesCollector = field(default_factory=SeriesCollector)
    first_step: float | None = None
    step: float | None = None
    is_step_open: bool = False
    """Whether the latest step stood at the very end of an unfinished line."""
    held: dict[str, _UnfinishedNumber] = {}
    sampled: set[str] = set()
    ambiguous: set[str] = set()
    with_decimal_comma: set[str] = set()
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
    reported_at: dict[str, float] = {}
    """The step of each name's latest point, if the scanner `keeps_first`."""


class MetricScanner(Struct):
    """Extracts metrics from the lines of one job's log.  It can be serialized and resumed."""

    patterns: dict[str, str]
    history: _MetricHistory | None = None
    earlier: _MetricHistory | None = None
    """The previous try's numbers, until the first step shows whether this try continues them."""
    first_rung: int | float = 0
    """See `SeriesCollector.first_rung`.  With it, a try never inherits the numbers of another, and
    its series end where its step first falls.
    """
    earliest_step: float | None = None
    """The lowest step at which any try has begun."""
    keeps_first: bool = False
    """Whether a series keeps the first value at each step, rather than the last."""

    def begin_new_try(self) -> None:
        """Set the metrics found so far aside, because the job's command has restarted."""
        old = self.history
        has_numbers = old and (old.step is not None or (self.earlier is None and self.series()))
        if has_numbers and not self.first_rung:
            self.earlier = old
        self.history = None

    def note_lost_lines(self) -> None:
        """Record that log lines were lost here, so that the metrics found so far may be wrong."""
        self._get_or_create_history().unconfirmed = {*self.patterns}

    def _get_or_create_history(self) -> _MetricHistory:
        """Return the object that collects the current try's metrics, creating it on first use."""
        self.history = self.history or _MetricHistory(SeriesCollector(first_rung=self.first_rung))
        return self.history

    def scan_line(self, line: str, *, is_unfinished: bool = False) -> bool:
        """Record the metrics in one log line, and return whether any pattern matched."""
        history, has_escapes = self._get_or_create_history(), "\x1b" in line
        if has_escapes:
            line = _ESCAPE.sub("", line)
        elif line.startswith("┃"):
            history.has_plain_table = True
        is_wrapped = history.is_in_bar and line.startswith(_WRAPPED)
        is_bar = history.is_in_bar = is_wrapped or bool("━" in line and _RICH_BAR.search(line))
        matches = {}
        for name, pattern in self.patterns.items():
            if match := _compile_pattern(pattern).search(line):
                matches[name] = match
        if step := matches.get(STEP):
            history, is_open = (
                self._get_or_create_history(),
                is_unfinished and _number_may_be_truncated(step),
            )
            was_open, history.is_step_open = history.is_step_open, is_open
            if is_open and not was_open and _parse_matched_number(step) < (history.step or 0):
                # Skip this unfinished line, because its step is probably cut off, as in "step 1"
                # for "step 120".  The complete line will arrive later.
                return False
            self._move_to_step(_parse_matched_number(step))
        if self.first_rung and self.has_step_reset:
            return bool(matches)
        for name, match in matches.items():
            self._record_match(name, match, is_unfinished)
        if is_bar:
            # Get the history again, because `_move_to_step` may have restored an earlier try's
            # history.
            history = self._get_or_create_history()
            (history.sampled if has_escapes else history.final_only).update(matches.keys() - {STEP})
        return bool(matches)

    def _record_match(self, name: str, match: re.Match[str], is_unfinished: bool) -> None:
        """Add a matched number to the metric `name`, or hold it back if it may be incomplete."""
        history, line, value = (
            self._get_or_create_history(),
            match.string,
            _parse_matched_number(match),
        )
        if history.unconfirmed:
            history.unconfirmed.discard(name)
        other = match.re.search(line, match.end())
        if other and other[1] != match[1]:
            history.ambiguous.add(name)
        if name == STEP:
            return
        qualifiers = history.qualifiers.setdefault(name, set())
        if len(qualifiers) < _QUALIFIERS_MAX:
            qualifiers.add(_metric_name_prefix(match))
        held = history.held.pop(name, None)
        is_bar = name not in history.points
        # `held` is a number that ended the previous, unfinished line, so it might have lacked some
        # digits.  If this line does not continue that one, the number was complete, so add it.
        if held and not line.startswith(held.line):
            self._add_point(history, name, held.step, held.value)
            history.sampled.add(name)
            is_bar = True
        if _is_part_of_decimal_comma(match):
            # The rest of an unfinished line may still turn "12,0" into "12,000".
            if not (is_unfinished and _number_may_be_truncated(match)):
                history.with_decimal_comma.add(name)
            return
        if is_unfinished and _number_may_be_truncated(match):
            history.held[name] = _UnfinishedNumber(line, history.step, value, is_bar)
            return
        self._add_point(history, name, history.step, value)
        # A progress bar redraws its line, and the log keeps only some of the redraws.  So mark a
        # metric from a bar as sampled.  A bar's line is unfinished, or contains tqdm's "%|".
        if is_unfinished or "%|" in line:
            history.sampled.add(name)

    def _add_point(
        self, history: _MetricHistory, name: str, step: float | None, value: float
    ) -> None:
        """Add a value to a curve.  With `keeps_first`, skip a step that already has one."""
        if self.keeps_first and step is not None:
            if history.reported_at.get(name) == step:
                return
            history.reported_at[name] = step
        history.points.add(name, step, value)

    def _move_to_step(self, step: float) -> None:
        """Make `step` the current training step.

        If a restarted job seems to have loaded a checkpoint, keep its numbers from before as well.
        """
        history, earlier, self.earlier = self._get_or_create_history(), self.earlier, None
        if history.first_step is None:
            history.first_step = step
            if self.earliest_step is None or step < self.earliest_step:
                self.earliest_step = step
        if history.step is not None and step < history.step:
            history.starts_over = True
        if earlier and earlier.first_step is not None and step > earlier.first_step:
            # Assume that this try has loaded a checkpoint if it begins at least halfway to the
            # previous try's last step.  With evenly spaced checkpoints, the latest one is always at
            # least that far in.
            if step >= (earlier.step or 0) / 2 and history.unconfirmed is None:
                for name, series in history.points.series().items():
                    earlier.points.add(name, step, series.last)
                history = self.history = earlier
                history.tries_note = f"continues an earlier try from step {step:.15g}"
            else:
                history.tries_note = f"only the last try counts, from step {step:.15g}"
        history.step = step

    def series(self) -> dict[str, Series]:
        """Return the curve of each metric whose pattern has matched a line of the log.

        For `step`, only the last value is given, without points.
        """
        history = self._get_or_create_history()
        if history.held:
            history = deepcopy(history)
            for name, held in history.held.items():
                if held.is_shown:
                    self._add_point(history, name, held.step, held.value)
        found = history.points.series()
        if history.step is not None:
            found[STEP] = Series((), (), history.step, nan, nan)
        return {name: found[name] for name in self.patterns if name in found}

    @property
    def first_step(self) -> float | None:
        """Return the first step that was printed."""
        return self._get_or_create_history().first_step

    @property
    def has_step_reset(self) -> bool:
        """Return whether the training step has fallen, as when each epoch counts from 0."""
        return self._get_or_create_history().starts_over

    def accuracy_notes(self) -> list[str]:
        """Return the reasons why the numbers may not be exact, as notes for the user."""
        history = self._get_or_create_history()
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
        if names := ", ".join(sorted(history.with_decimal_comma)):
            notes.append(f"values with a decimal comma are skipped: {names}")
        for name, qualifiers in history.qualifiers.items():
            if len(qualifiers) > 1:
                pattern = self.patterns[name].strip()
                kinds = " and ".join(f'"{text}{pattern}"' for text in sorted(qualifiers))
                notes.append(f"{name} mixes {kinds}; make its pattern longer")
        return [*filter(None, notes)]
