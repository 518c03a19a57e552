"""Turns the outcome that `executors/node/call.py` has written into a value or an exception.

Without trust only the outcome's line of JSON is read.  Nothing that it names is imported, and no
constructor runs except those of plain data and of built-in exceptions.
"""

# ruff: noqa: ANN401

import binascii
import importlib
import json
import os
import pickle
import re
import shlex
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO

import msgspec

from cluster_reconciler.actors.functions.errors import (
    CallExited,
    CallLost,
    MissingModule,
    NotPicklable,
    PythonMismatch,
    RemoteError,
    RemoteTraceback,
    UntrustedValue,
)
from cluster_reconciler.executors.node.call import ARRAY_KINDS, FAILED, OUTCOME
from cluster_reconciler.executors.node.trust import NO_MODES, VARIABLE, ignores_modes, why_foreign
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.reads import UNSEEN, Reads

__all__ = ["FAILED", "read_outcome", "reads_of"]

_FAILURES: dict[str, tuple[type[Exception], str]] = {
    "python": (PythonMismatch, "{}; install that version there, and name it with python="),
    "missing": (
        MissingModule,
        "{} on the node; add it to requirements=, or choose another python=",
    ),
    "unloadable": (NotPicklable, "the node cannot unpickle the function or an argument: {}"),
    "unpicklable": (NotPicklable, "the returned value cannot be pickled: {}; return plainer data"),
}
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class _Head(msgspec.Struct, frozen=True):
    key: str
    kind: str
    type: str = ""
    message: str = ""
    traceback: str = ""
    plain: str = ""
    """As JSON: the value, the code of `sys.exit`, or an exception's arguments and attributes."""
    differing: tuple[str, ...] = ()
    """The settings of modules that had other values on the node than in the script."""


class _Notes(msgspec.Struct, frozen=True):
    """The part of the line that can be decoded without the value, which may be large."""

    reads: Reads = UNSEEN


def reads_of(folder: str | os.PathLike[str]) -> Reads:
    """Return what the call whose outputs are in `folder` has read, as far as that is known."""
    try:
        with _opened(os.path.join(folder, OUTCOME)) as file:
            return msgspec.json.decode(file.readline(), type=_Notes).reads
    except (OSError, ValueError, msgspec.DecodeError, RecursionError):
        return UNSEEN


def _opened(path: str) -> BinaryIO:
    return open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb")


def read_outcome(
    folder: str | os.PathLike[str],
    key: str,
    classes: Mapping[str, type],
    *,
    trust: bool,
    is_found: bool = False,
    warn: Callable[[str], None] = warnings.warn,
) -> Any:
    """Return the value of the call whose outputs are in `folder`, or raise its exception.

    `key` and `classes` are those of the `PreparedCall`.  Nothing is unpickled without `trust`.
    With `is_found`, the file was there before this program, and a foreign one is not unpickled
    either.
    """
    path = os.path.join(folder, OUTCOME)
    try:
        file = _opened(path)
    except OSError as error:
        raise CallLost(f"the call has left no outcome in {folder}: {error.strerror}") from None
    with file:
        foreign = ""
        if trust and is_found:
            foreign = why_foreign(path, os.fstat(file.fileno()))
            trust = not foreign
        try:
            head = msgspec.convert(json.loads(file.readline()), _Head)
        except (ValueError, msgspec.ValidationError, RecursionError):
            raise CallLost(f"{path} is damaged; run the call again") from None
        if head.key != key:
            raise CallLost(f"{path} now belongs to another call; run this one again")
        if head.kind != "returned":
            cause = RemoteTraceback(f"\n{_shown(head.traceback)}") if head.traceback else None
            raise _exception(head, file if trust else None, classes) from cause
        if head.differing:
            warn(
                f"a call ran with another value of {_shown(some(head.differing))} than this "
                "script has, because its node imports modules anew; pass the value as an "
                "argument, or send its source with env or copy"
            )
        if not (trust or head.plain):
            kind = _shown(head.type).rpartition(":")[2]
            raise UntrustedValue(
                _refusal(kind, path, foreign),
                path,
                partial(read_outcome, folder, key, classes, trust=True),
            )
        try:
            return _unpickled(file, classes) if trust else _from_plain(head.plain)
        except Exception as error:
            raise NotPicklable(f"the value in {path} cannot be loaded here: {error!r}") from error


def _refusal(kind: str, path: str, foreign: str) -> str:
    """Explain why a value is not unpickled.  `foreign` says why its file is foreign, if it is."""
    folder = os.path.dirname(os.path.abspath(path))
    cause = f"a rented machine or another user has given a {kind} that is not plain data"
    remedy = "pass trust=True"
    if foreign:
        why = NO_MODES if ignores_modes(folder) else foreign
        cause = f"an earlier call's {kind} is not plain data, its file is not trusted because {why}"
        remedy += f", set {VARIABLE}={shlex.quote(os.path.dirname(folder))}"
    return (
        f"{cause}, and unpickling it could run any code here; {remedy}, or call load() on this "
        f"exception.  The value is kept in {path}"
    )


def _shown(text: str) -> str:
    """Return a node's text without the characters that could control a terminal."""
    return _CONTROL.sub("?", text).rstrip()


def _unpickled(file: BinaryIO, classes: Mapping[str, type]) -> Any:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, name: str) -> type:
            return classes[name]

    return Unpickler(file).load()


def _exception(head: _Head, trusted: BinaryIO | None, classes: Mapping[str, type]) -> BaseException:
    """Return the exception for a failed call, as close to the original as possible."""
    if head.kind in _FAILURES:
        kind, text = _FAILURES[head.kind]
        return kind(text.format(_shown(head.message)))
    data = None
    with suppress(Exception):
        data = _from_plain(head.plain)
    if head.kind == "exited":
        return CallExited(data)
    with suppress(Exception):
        error = trusted and _unpickled(trusted, classes)
        if isinstance(error, BaseException):
            # Unpickling passes `args` to `__init__`, which may have wrapped the message again.
            if data and not isinstance(error, OSError):
                error.args = data[0]
            return error
    with suppress(Exception):
        return _rebuilt(head.type, data, classes)
    why = "it does not survive pickling" if trusted else "unpickling it needs trust=True"
    return RemoteError(f"the function raised {_shown(head.message)} ({why})")


def _rebuilt(name: str, data: Any, classes: Mapping[str, type]) -> Exception:
    """Make an exception of a class that is already imported, without running that class's code."""
    module, _, own_name = name.partition(":")
    kind = classes.get(name) or vars(sys.modules[module])[own_name]
    if not issubclass(kind, Exception) or hasattr(kind, "__del__"):
        raise TypeError(name)
    arguments, attributes = data
    base: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: Exception = base.__new__(kind, *arguments)
    base.__init__(error, *arguments)
    vars(error).update({key: value for key, value in attributes.items() if not hasattr(kind, key)})
    str(error)  # This fails if an attribute that the message needs was not plain data.
    return error


def _from_numpy(parts: list[Any]) -> Any:
    dtype, shape, content = parts
    if not re.fullmatch(rf"[<>|][{ARRAY_KINDS}]\d+", dtype):
        raise ValueError("the type of an array is not plain")
    array = importlib.import_module("numpy").frombuffer(content, dtype)
    return array[0] if shape is None else array.reshape(shape).copy()


_TAGS: dict[str, Callable[[Any], object]] = {
    **{kind.__name__: kind for kind in (tuple, set, frozenset, dict)},
    "int": partial(int, base=16),
    "bytes": binascii.a2b_base64,
    "complex": lambda parts: complex(*parts),
    "numpy": _from_numpy,
}


def _from_plain(text: str) -> Any:
    def untagged(pairs: list[tuple[str, Any]]) -> object:
        [(tag, content)] = pairs
        return _TAGS[tag](content)

    return json.loads(text, object_pairs_hook=untagged)
