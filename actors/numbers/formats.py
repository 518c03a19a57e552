"""Parses the formats of logs that grow: JSON Lines, CSV and TensorBoard's event files."""

import csv
import re
import struct
from abc import ABC, abstractmethod
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, BinaryIO

from cluster_reconciler.actors.numbers.rows import (
    JSON,
    Numbers,
    Unusable,
    cell_of,
    with_distinct_names,
)
from cluster_reconciler.actors.numbers.series import NAMES_MAX

LINE_MAX = 1_000_000
"""The most bytes of a line, or of an event that may hold numbers."""

_DECIMAL_COMMA = re.compile(r"(?<=\d),(?=\d)")
_FRAME = struct.Struct("<Q4x")
"""Precedes each event with its length.  Four bytes of a checksum also follow the event."""
_TENSORS = {
    1: ("float_val", "<f"),
    2: ("double_val", "<d"),
    3: ("int_val", "<i"),
    9: ("int64_val", "<q"),
}
"""The field and the packed form of a tensor's value, by TensorFlow's code for its type."""


class ScalarLog(ABC):
    """Parses a file piece by piece, as it grows."""

    def __init__(self, numbers: Numbers) -> None:
        self.numbers = numbers
        self.offset = 0
        """The number of bytes that have been parsed or skipped."""
        self.fault = ""

    @abstractmethod
    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:
        """Parse the file from `offset` to `size`, skipping ahead if that exceeds `most` bytes.

        With `is_growing`, a half-written last line is left for the next call.  Raises Unusable.
        """

    def _skip_to(self, offset: int, size: int) -> None:
        self.offset = offset
        megabytes = (size - offset) / 1e6
        self.numbers.forget(f"is large, so only its last {megabytes:.3g} MB count for min and max")


class _LineLog(ScalarLog):
    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:
        file.seek(max(self.offset, size - 10_000))
        most = _affordable(most, file.read(10_000))
        file.seek(self.offset)
        head_end = self.offset + 10_000  # The head names the columns.
        while self.offset < size and (line := self._next_row(file, is_growing)):
            if len(line) >= LINE_MAX:
                raise Unusable(f"has a line of more than {LINE_MAX // 10**6} MB")
            text = line.removeprefix(BOM_UTF8).decode(errors="replace").strip(" \r\n\0")
            if is_growing and not line.endswith(b"\n") and _object_in(text) is None:
                return
            if text and text[0] != "#" and not self._take(text) and not self.fault:
                self.fault = f"has invalid lines, the first at byte {self.offset}"
            self.offset += len(line)
            if head_end < self.offset < size - most:
                file.seek(size - most)
                file.readline(LINE_MAX)
                self._skip_to(file.tell(), size)

    def _next_row(self, file: BinaryIO, _is_growing: bool, /) -> bytes:
        """Read the next row, or return b"" if there is none yet."""
        return file.readline(LINE_MAX)

    @abstractmethod
    def _take(self, line: str) -> bool:
        """Add the line's numbers, and return whether the line is valid."""


class JsonLines(_LineLog):
    """Parses a file with a JSON object on each line."""

    def _take(self, line: str) -> bool:
        row = _object_in(line)
        if row is not None:
            self.numbers.add_object(row)
        return row is not None


class Csv(_LineLog):
    """Parses a table whose columns are separated by commas, semicolons or tabs."""

    _names: tuple[str, ...] = ()
    _separator = ","
    _damaged_until = 0
    """The offset at which the search for a closing quote has failed."""

    def _next_row(self, file: BinaryIO, is_growing: bool, /) -> bytes:
        """Read a line, and the further lines of its quoted cells."""
        first = file.readline(LINE_MAX)
        if not first.count(b'"') % 2 or first[:1] == b"#" or self.offset < self._damaged_until:
            return first
        lines = [first]

        def texts() -> Iterator[str]:
            while lines[-1] and file.tell() - self.offset < LINE_MAX:
                yield lines[-1].decode("utf-8-sig", errors="replace")
                lines.append(file.readline(LINE_MAX))

        with suppress(csv.Error, StopIteration):
            next(csv.reader(texts(), delimiter=self._separator, skipinitialspace=True, strict=True))
            return b"".join(lines)
        if is_growing and not lines[-1]:
            return b""
        self._damaged_until = file.tell() - len(lines[-1])
        file.seek(self.offset + len(first))
        return first

    def _take(self, line: str) -> bool:
        if "\0" in line or "\r" in line.partition('"')[0]:
            raise Unusable("is no text in UTF-8 with Unix or Windows line ends")
        try:
            text = _DECIMAL_COMMA.sub(".", line) if self._separator == ";" else line
            fields = _fields(text, self._separator)
            pairs = zip(self._names, fields, strict=False)
            row = {name: cell_of(field) for name, field in pairs if field and name}
            if {*map(type, row.values())} <= {str} and self._take_header(line):
                return True
        except csv.Error:
            return False
        if len(fields) < len(self._names) or any(fields[len(self._names) :]):
            return not any(fields)
        if row or len(self._names) == 1:  # Spreadsheets save blank rows as bare separators.
            self.numbers.add_row(row)
        return True

    def _take_header(self, line: str) -> bool:
        """Take the columns' names from `line` and return True, if it is a header.

        A title may precede the header, and a resumed job may write a header again.
        """
        separator = max(",\t;", key=line.count)
        names = _fields(line, separator)
        old, new = {*self._names} - {""}, {*names} - {""}
        are_texts = [isinstance(cell_of(name), str) for name in new]
        is_first = not self.numbers.cells and len(new) > len(old) and (all(are_texts) or not old)
        if not (is_first or 2 * len(old & new) > len(old)):
            return False
        if not any(are_texts):
            raise Unusable("has no header that names its columns")
        if len(names) > NAMES_MAX:
            raise Unusable(f"has more than {NAMES_MAX} columns")
        distinct = with_distinct_names((name, name) for name in names)
        self._names = tuple(written and name for name, written in distinct.items())
        self._separator = separator
        return True


class TensorBoardLog(ScalarLog):
    """Parses the scalars in an event file of TensorBoard.

    The library decodes each event.  Its own file reader is not used, because that reads every image
    and computes its checksum in Python.
    """

    def read(self, file: BinaryIO, size: int, most: int, *, is_growing: bool) -> None:  # noqa: ARG002
        """Parse the new events.  Large ones, such as images, do not count towards `most`."""
        decode, damage = _decoder()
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
                    self._take(decode(file.read(length)))
            except (damage, struct.error, UnicodeError):
                self.fault = f"is damaged from byte {self.offset} on"
                return
            self.offset, count = end, count + 1
            # A scalar takes about 50 bytes.  Only a known frame shows where a later event begins.
            if not count % 10_000 and (tail := most * (end - begin) // (50 * count)) < size - end:
                file.seek(size - tail)
                if (found := file.read(LINE_MAX).find(frame)) >= 0:
                    self._skip_to(size - tail + found, size)
            file.seek(self.offset)

    def _take(self, event: Any) -> None:  # noqa: ANN401  # The library has no types.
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
            if number != -1 or value.tag != "hp_metric":  # That is Lightning's placeholder.
                self.numbers.add(value.tag, event.step, number)


def is_event_file(path: str) -> bool:
    """Return whether the file has the name of an event file."""
    return "tfevents" in path.rpartition("/")[2]


def format_of(path: str, file: BinaryIO) -> type[ScalarLog] | None:
    """Tell a file's format from its name and its beginning.  Return None for a JSON document."""
    if is_event_file(path):
        return TensorBoardLog
    suffix = path.rpartition(".")[2].lower()
    head = file.read(100_000).decode("utf-8-sig", errors="replace").strip()
    first, _, rest = head.partition("\n")
    is_json = head.lstrip("\0\ufffd").startswith(("{", "["))  # A document may be in UTF-16.
    if _object_in(first) is not None:
        return JsonLines if rest or suffix in {"jsonl", "ndjson"} else None
    if rest.startswith("{") and not first.rstrip().endswith(("[", ",", ":")):
        return JsonLines
    if suffix in {"jsonl", "ndjson"} and head and not is_json:
        return JsonLines
    if is_json or not head or "json" in suffix:
        return None
    return Csv if suffix in {"csv", "tsv"} or {*first} & {*",\t;"} else None


def _affordable(most: int, sample: bytes) -> int:
    """Lower a limit of `most` bytes if the rows in `sample` are short, and so slow to parse."""
    cost = 80 * sample.count(b"\n") + 20 * sum(map(sample.count, b",;\t"))
    return most * len(sample) // cost if cost > len(sample) else most


def _object_in(line: str) -> dict[str, Any] | None:
    with suppress(ValueError, RecursionError):
        row = JSON.decode(line)
        return row if isinstance(row, dict) else None
    return None


def _fields(line: str, separator: str) -> list[str]:
    if '"' in line:
        fields = next(csv.reader([line], delimiter=separator, skipinitialspace=True, strict=True))
    else:
        fields = line.split(separator)
    return [*map(str.strip, fields)]


def _decoder() -> tuple[Any, type[Exception]]:
    """Return the function that decodes an event, and the error that it raises."""
    try:
        events = import_module("tensorboard.compat.proto.event_pb2")
        return events.Event.FromString, import_module("google.protobuf.message").DecodeError
    except Exception as error:  # noqa: BLE001  # A mismatched protobuf raises errors of its own.
        cause = str(error).partition("\n")[0]
        raise Unusable(f"needs the extra [tensorboard]: {cause}") from None
