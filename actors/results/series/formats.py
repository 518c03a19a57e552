"""Parses the formats of logs that grow: JSON Lines, CSV and TensorBoard's event files."""

import re
import struct
from abc import ABC, abstractmethod
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, BinaryIO
lazy import csv

from cluster_reconciler.actors.results.series.rows import (
    JSON,
    FileMetrics,
    Unusable,
    parse_cell,
    with_distinct_names,
)
from cluster_reconciler.actors.results.series.series import NAMES_MAX

LINE_MAX = 1_000_000
"""The most bytes of a line, or of an event that may hold numbers."""

_DECIMAL_COMMA = re.compile(r"(?<=\d),(?=\d)")
_THOUSANDS = re.compile(r'(?:^|;)[ "]*[-+]?[1-9]\d{0,2}\.\d{3}[ "]*(?:;|$)')
_FRAME = struct.Struct("<Q4x")
"""Precedes each event with its length.  Four bytes of a checksum also follow the event."""
_TENSORS = {
    1: ("float_val", "<f"),
    2: ("double_val", "<d"),
    3: ("int_val", "<i"),
    9: ("int64_val", "<q"),
}
"""The field and the packed form of a tensor's value, by TensorFlow's code for its type."""


class MetricsFileParser(ABC):
    """The base class of parsers that read a metrics file incrementally, as it grows."""

    def __init__(self, numbers: FileMetrics) -> None:
        self.numbers = numbers
        self.offset = 0
        """The number of bytes that have been parsed or skipped."""
        self.fault = ""

    @abstractmethod
    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:
        """Parse the file from `offset` to `size`, skipping ahead if that exceeds `most` bytes.

        With `is_growing`, a half-written last line is left for the next call.  Raises Unusable.
        """

    def accuracy_note(self) -> str:
        """Return a note on a value that may have been misread, or ""."""
        return ""

    def _skip_to(self, offset: int, size: int) -> None:
        """Jump ahead in a large file, and discard the metrics that were read so far."""
        self.offset = offset
        megabytes = (size - offset) / 1e6
        self.numbers.clear_values(
            f"is large, so only its last {megabytes:.3g} MB count for min and max"
        )


class _LineBasedMetricsParser(MetricsFileParser):
    """Parses a text file of metrics that has one row on each line."""

    _line: int | None = 1
    """The number of the line at `offset`, or None after a part of the file was skipped."""

    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:
        """Parse the file's new lines for metrics, skipping ahead if they exceed `most` bytes.

        With `is_growing`, a half-written last line is left for the next call.  Raises Unusable.
        """
        file.seek(max(self.offset, size - 10_000))
        most = _byte_limit_for_row_length(most, file.read(10_000))
        file.seek(self.offset)
        # Always parse the first 10 kB before skipping ahead, because they name the columns.
        head_end = self.offset + 10_000
        while self.offset < size and (line := self._next_row(file, is_growing)):
            if len(line) >= LINE_MAX:
                raise Unusable(
                    f"a line in the summary file exceeds the limit of {LINE_MAX // 10**6} MB"
                )
            text = line.removeprefix(BOM_UTF8).decode(errors="replace").strip(" \r\n\0")
            if is_growing and not line.endswith(b"\n") and _parse_json_object(text) is None:
                return
            if text and text[0] != "#" and not self._parse_line(text) and not self.fault:
                self.fault = f"has invalid lines, the first at byte {self.offset}"
            self.offset += len(line)
            self._line = self._line and self._line + line.count(b"\n")
            if head_end < self.offset < size - most:
                file.seek(size - most)
                file.readline(LINE_MAX)
                self._skip_to(file.tell(), size)
                self._line = None

    def _next_row(self, file: BinaryIO, _is_growing: bool, /) -> bytes:
        """Read the next row, or return b"" if there is none yet."""
        return file.readline(LINE_MAX)

    @abstractmethod
    def _parse_line(self, line: str) -> bool:
        """Add one line's metrics to `self.numbers`, and return whether the line is valid."""


class JsonLinesParser(_LineBasedMetricsParser):
    """Parses a file with a JSON object on each line."""

    def _parse_line(self, line: str) -> bool:
        """Add the metrics in one line, and return whether the line is a JSON object."""
        row = _parse_json_object(line)
        if row is not None:
            self.numbers.add_object(row)
        return row is not None


class CsvParser(_LineBasedMetricsParser):
    """Parses a table whose columns are separated by commas, semicolons or tabs."""

    _names: tuple[str, ...] = ()
    _separator = ","
    _damaged_until = 0
    """The offset at which the search for a closing quote has failed."""
    _has_decimal_comma = False
    _ambiguous_at = ""
    """The place of the first value whose dot may separate thousands."""

    def accuracy_note(self) -> str:
        """Return a note if the table has both decimal commas and a value such as 3.000."""
        if not (self._has_decimal_comma and self._ambiguous_at):
            return ""
        cause = f"has decimal commas, but a dot {self._ambiguous_at} is read as a decimal point too"
        return f"{cause}; write numbers without thousands separators"

    def _next_row(self, file: BinaryIO, is_growing: bool, /) -> bytes:
        """Read a line, and the further lines of its quoted cells."""
        first = file.readline(LINE_MAX)
        if not first.count(b'"') % 2 or first[:1] == b"#" or self.offset < self._damaged_until:
            return first
        lines = [first]

        def decoded_lines() -> Iterator[str]:
            """Yield the file's next lines as text for the CSV reader, and keep them in `lines`."""
            while lines[-1] and file.tell() - self.offset < LINE_MAX:
                yield lines[-1].decode("utf-8-sig", errors="replace")
                lines.append(file.readline(LINE_MAX))

        with suppress(csv.Error, StopIteration):
            next(
                csv.reader(
                    decoded_lines(), delimiter=self._separator, skipinitialspace=True, strict=True
                )
            )
            return b"".join(lines)
        if is_growing and not lines[-1]:
            return b""
        self._damaged_until = file.tell() - len(lines[-1])
        file.seek(self.offset + len(first))
        return first

    def _parse_line(self, line: str) -> bool:
        """Take one CSV line as a header or a row of metrics, and return whether it is valid."""
        if "\0" in line or "\r" in line.partition('"')[0]:
            raise Unusable("the summary file is not UTF-8 text with Unix or Windows line ends")
        try:
            text = _DECIMAL_COMMA.sub(".", line) if self._separator == ";" else line
            fields = _split_csv_line(text, self._separator)
            pairs = zip(self._names, fields, strict=False)
            row = {name: parse_cell(field) for name, field in pairs if field and name}
            if {*map(type, row.values())} <= {str} and self._parse_header(line):
                return True
            if text != line and str in map(type, row.values()):
                # Give the cells that are no numbers their commas back.
                written = zip(self._names, _split_csv_line(line, self._separator), strict=False)
                row.update((name, cell) for name, cell in written if type(row.get(name)) is str)
        except csv.Error:
            return False
        if len(fields) < len(self._names) or any(fields[len(self._names) :]):
            return not any(fields)
        self._has_decimal_comma |= text != line
        if self._separator == ";" and not self._ambiguous_at and _THOUSANDS.search(line):
            self._ambiguous_at = (
                f"in line {self._line}" if self._line else f"after byte {self.offset}"
            )
        # Skip a row whose cells are all empty, such as ",,," from a spreadsheet.  In a file with a
        # single column, an empty cell still counts as a row.
        if row or len(self._names) == 1:
            self.numbers.add_row(row)
        return True

    def _parse_header(self, line: str) -> bool:
        """Take the columns' names from `line` and return True, if it is a header.

        A title may precede the header, and a resumed job may write a header again.
        """
        separator = max(",\t;", key=line.count)
        names = _split_csv_line(line, separator)
        old, new = {*self._names} - {""}, {*names} - {""}
        are_texts = [isinstance(parse_cell(name), str) for name in new]
        is_first = not self.numbers.cells and len(new) > len(old) and (all(are_texts) or not old)
        if not (is_first or 2 * len(old & new) > len(old)):
            return False
        if not any(are_texts):
            raise Unusable("the summary file has no header that names its columns")
        if len(names) > NAMES_MAX:
            raise Unusable(f"the summary file exceeds the limit of {NAMES_MAX} columns")
        distinct = with_distinct_names((name, name) for name in names)
        self._names = tuple(written and name for name, written in distinct.items())
        self._separator = separator
        return True


class TensorBoardParser(MetricsFileParser):
    """Parses the scalars in an event file of TensorBoard.

    The library decodes each event.  Its own file reader is not used, because that reads every image
    and computes its checksum in Python.
    """

    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:  # noqa: ARG002
        """Parse the scalars that were appended to the TensorBoard file since the last read.

        The middle of a huge file is skipped.  Large events, such as images, do not count towards
        the byte limit `most`.
        """
        decode, damage = _load_event_decoder()
        self.numbers.has_steps = True
        begin, count = file.seek(self.offset), 0
        while len(frame := file.read(_FRAME.size)) == _FRAME.size:
            (length,) = _FRAME.unpack(frame)
            end = self.offset + _FRAME.size + length + 4
            try:
                if not 0 < length < 2**31:
                    raise damage
                if end > size:
                    return
                if length < LINE_MAX:
                    self._add_event_scalars(decode(file.read(length)))
            except damage, struct.error, UnicodeError:
                self.fault = f"is damaged from byte {self.offset} on"
                return
            self.offset, count = end, count + 1
            # Skip the middle of a huge file.  `tail` estimates the size of the last `most / 50`
            # events, which are the only ones that we still parse.
            if not count % 10_000 and (tail := most * (end - begin) // (50 * count)) < size - end:
                file.seek(size - tail)
                # Events have no separators.  Find the start of one by searching for `frame`, the
                # header that all events of the same length share.
                if (found := file.read(LINE_MAX).find(frame)) >= 0:
                    self._skip_to(size - tail + found, size)
            file.seek(self.offset)

    def _add_event_scalars(self, event: Any) -> None:  # noqa: ANN401  # The library has no types.
        for value in event.summary.value:
            if value.HasField("simple_value"):
                number = value.simple_value
            elif value.tensor.dtype in _TENSORS and not value.tensor.tensor_shape.dim:
                field, packed = _TENSORS[value.tensor.dtype]
                content, listed = value.tensor.tensor_content, getattr(value.tensor, field)
                if not (content or listed) or value.tag.startswith("_hparams_/"):
                    continue
                number = (listed or struct.unpack(packed, content))[0]
            else:
                continue
            # Skip `hp_metric = -1`, which is Lightning's placeholder.
            if number != -1 or value.tag != "hp_metric":
                self.numbers.add_tensorboard_scalar(value.tag, event.step, number)


def is_tensorboard_file(path: str) -> bool:
    """Return whether the file is named like a TensorBoard event file."""
    return "tfevents" in path.rpartition("/")[2]


def format_of(path: str, file: BinaryIO) -> type[MetricsFileParser] | None:
    """Detect a file's format from its name and first bytes.  Return None for a JSON document."""
    if is_tensorboard_file(path):
        return TensorBoardParser
    suffix = path.rpartition(".")[2].lower()
    head = file.read(100_000).decode("utf-8-sig", errors="replace").strip()
    first, _, rest = head.partition("\n")
    # Strip null and undecodable bytes, because a JSON document may be in UTF-16.
    is_json = head.lstrip("\0\ufffd").startswith(("{", "["))
    if _parse_json_object(first) is not None:
        return JsonLinesParser if rest or suffix in {"jsonl", "ndjson"} else None
    if rest.startswith("{") and not first.rstrip().endswith(("[", ",", ":")):
        return JsonLinesParser
    if suffix in {"jsonl", "ndjson"} and head and not is_json:
        return JsonLinesParser
    if is_json or not head or "json" in suffix:
        return None
    return CsvParser if suffix in {"csv", "tsv"} or {*first} & {*",\t;"} else None


def _byte_limit_for_row_length(most: int, sample: bytes) -> int:
    """Lower a limit of `most` bytes if the rows in `sample` are short, and so slow to parse."""
    cost = 80 * sample.count(b"\n") + 20 * sum(map(sample.count, b",;\t"))
    return most * len(sample) // cost if cost > len(sample) else most


def _parse_json_object(line: str) -> dict[str, Any] | None:
    with suppress(ValueError, RecursionError):
        row = JSON.decode(line)
        return row if isinstance(row, dict) else None
    return None


def _split_csv_line(line: str, separator: str) -> list[str]:
    if '"' in line:
        fields = next(csv.reader([line], delimiter=separator, skipinitialspace=True, strict=True))
    else:
        fields = line.split(separator)
    return [*map(str.strip, fields)]


def _load_event_decoder() -> tuple[Any, type[Exception]]:
    """Import TensorBoard, and return its function for decoding an event and its error class.

    Raises Unusable if the import fails.
    """
    try:
        events = import_module("tensorboard.compat.proto.event_pb2")
        return events.Event.FromString, import_module("google.protobuf.message").DecodeError
    except Exception as error:  # noqa: BLE001  # A mismatched protobuf raises errors of its own.
        cause = str(error).partition("\n")[0]
        raise Unusable(
            "reading TensorBoard files needs the extra [tensorboard] of cluster-reconciler: "
            f"{cause}"
        ) from None
