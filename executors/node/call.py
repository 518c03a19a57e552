"""Runs one call of a Python function on a node, and writes its outcome.

This is `__main__` of the call's archive or folder, which `actors/functions/calls.py` packs.  It
starts once for each call, so it imports as little as it can.

The outcome is a line of JSON, followed by the pickle of the value or exception.  The line has the
call's `key`, and the `kind` of outcome.  If the value is plain data, `plain` repeats it in a form
that can be read without trusting this machine.  `reads` has the notes of `call_reads.py`.
See `actors/functions/outcomes.py`.
"""

# ruff: noqa: ANN401, BLE001, PLC0415, S302

from __future__ import annotations

import atexit
import gc
import io
import marshal
import os
import sys
import types
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable

# On CPython, import the C modules directly, because their Python wrappers are slow to import.
if TYPE_CHECKING or sys.implementation.name != "cpython":
    import pickle
    import signal
else:
    import _pickle as pickle
    import _signal as signal

OUTCOME, SUMMARY, MODULES = "call.outcome", "call.json", ".call-modules"
FILE = ".call.pyz"
"""The name of a call's file on its node."""
FAILED = 86
"""The exit code that says: the outcome explains a failure that another try would repeat."""
PYTHON = f"{sys.implementation.name} {sys.version_info[0]}.{sys.version_info[1]}"
ARRAY_KINDS = "biufcSU"
"""The kinds of NumPy types that count as plain data: numbers and texts of a fixed size."""
NUMBERS_MAX = 200
SETTING_PARTS_MAX = 5_000
IDLE_S, IDLE_CPU_S = 20.0, 0.1
"""Threads that outlast the function are idle if they use less than IDLE_CPU_S within IDLE_S."""


def as_json(value: Any) -> str:
    """Return `json.dumps(value)`, if possible without importing `json`."""
    try:
        core = __import__("_json")
        quote = core.encode_basestring_ascii
        encode = core.make_encoder({}, None, quote, None, ": ", ", ", False, False, True)
        return "".join(encode(value, 0))
    except (ImportError, AttributeError, TypeError):
        # Fall back to `json`, because the interface of `_json` is private and may change.
        import json

        return json.dumps(value)


def encode_plain_data(value: Any) -> Any:
    """Convert plain data to JSON, with a tag for each type that JSON lacks, or raise TypeError."""
    kind = type(value)
    # Write large integers in hex, because Python limits the length of decimal conversions.
    if kind is int and value.bit_length() > 64:
        return {"int": hex(value)}
    if value is None or kind in (bool, int, float, str):
        return value
    if kind is list:
        return [encode_plain_data(item) for item in value]
    if kind in (tuple, set, frozenset):
        return {kind.__name__: [encode_plain_data(item) for item in value]}
    if kind is dict:
        return {
            "dict": [
                [encode_plain_data(key), encode_plain_data(item)] for key, item in value.items()
            ]
        }
    if kind is bytes:
        import binascii

        return {"bytes": binascii.b2a_base64(value).decode()}
    if kind is complex:
        return {"complex": [value.real, value.imag]}
    numpy = sys.modules.get("numpy")
    is_numpy = numpy and (kind is numpy.ndarray or isinstance(value, numpy.generic))
    if is_numpy and value.dtype.kind in ARRAY_KINDS and value.dtype.itemsize:
        shape = list(value.shape) if kind.__name__ == "ndarray" else None
        return {"numpy": [value.dtype.str, shape, encode_plain_data(value.tobytes())]}
    raise TypeError(qualified_name(kind))


def setting_text(value: Any) -> str | None:
    """Convert a module variable's value to text that is the same in every process, so that the
    caller's and the node's values can be compared.  Return None for large or complex values.
    """
    parts, texts = [value], []
    # Walk the value breadth first: the loop appends each container's items to `parts`.
    for part in parts:
        kind = type(part)
        if part is None or kind in (bool, int, float, complex, str, bytes):
            texts.append(hex(part) if kind is int else ascii(part))
        elif issubclass(kind, os.PathLike):
            texts.append(f"path {os.fspath(part)!a}")
        elif kind in (list, tuple, dict, set, frozenset):
            if len(parts) + len(part) > SETTING_PARTS_MAX:
                return None
            texts.append(f"{kind.__name__} {len(part)}")
            items = part.items() if kind is dict else part
            parts.extend(sorted(items, key=ascii) if kind in (set, frozenset) else items)
        elif hasattr(kind, "__dataclass_fields__") or kind.__name__.endswith("Namespace"):
            texts.append(kind.__name__)
            parts.append(getattr(part, "__dict__", NotImplemented))
        else:
            return None
    return " ".join(texts)


def checksum(text: str | None) -> int:
    """Return a checksum of a variable's value.  It has only 16 bits, to reveal no secret."""
    import binascii

    return binascii.crc_hqx((text or "").encode(), 0)


def _pop_differing_settings(settings: dict[tuple[str, str], int]) -> list[str]:
    """Return the names of the module variables whose values differ from those in the user's script.

    `settings` has the script's checksum for each (module, variable).  Only modules that are already
    imported are checked, and their entries are removed from `settings`.
    """
    return [
        f"{module}.{name}"
        for module, name in [key for key in settings if key[0] in sys.modules]
        if settings.pop((module, name))
        != checksum(setting_text(getattr(sys.modules[module], name, NotImplemented)))
    ]


def qualified_name(kind: type) -> str:
    """Return a class's module and qualified name, as in `json.decoder:JSONDecodeError`."""
    return f"{kind.__module__}:{kind.__qualname__}"


def extract_metrics(value: Any, path: tuple[str, ...] = ()) -> dict[str, float]:
    """Return the metrics in a returned value, by the names of their columns in `results`."""
    if isinstance(value, dict) and len(path) < 4 and len(value) <= NUMBERS_MAX:
        parts = (
            extract_metrics(item, (*path, key)) for key, item in value.items() if type(key) is str
        )
        return dict([pair for part in parts for pair in part.items()][:NUMBERS_MAX])
    try:
        # Convert a NumPy or PyTorch scalar to a Python number.
        if hasattr(type(value), "item") and value.shape == ():
            value = value.item()
    except Exception:
        return {}
    is_number = isinstance(value, float) or (isinstance(value, int) and value.bit_length() < 64)
    return {".".join(path) or "value": value} if is_number else {}


class _Unpickler(pickle.Unpickler):
    helpers: dict[tuple[str, str], types.CodeType]
    """The code of those functions of cloudpickle that work without its slow import."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in self.helpers:
            scope = {"sys": sys, "types": types, "__builtins__": __builtins__}
            return types.FunctionType(self.helpers[module, name], scope)
        return super().find_class(module, name)

    def persistent_load(self, field: tuple[str, ...]) -> Any:
        return __import__("call_state").imported(field)


class _Interruption:
    """Turns SIGTERM into a KeyboardInterrupt, so that a function unwinds as after Ctrl-C.

    The process then ends by that signal, whatever the function does.  A function that catches the
    interrupt and returns has only a part of its result, and that must not count as a success.
    """

    def __init__(self) -> None:
        self._has_come = False
        self._masks: dict[int, Any] = {}
        """The blocked signals of each thread that is forking."""

    def __enter__(self) -> None:
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._interrupt)
            # `multiprocessing` stops its workers with SIGTERM.  A new worker would lose that signal
            # while it still has our handler, so block SIGTERM until the child has reset the
            # handler.
            os.register_at_fork(
                before=self._block_sigterm,
                after_in_parent=self._restore_signal_mask,
                after_in_child=self._reset_sigterm_in_child,
            )

    def __exit__(self, *_: object) -> None:
        self._remove_handler()
        if self._has_come:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            atexit._run_exitfuncs()
            signal.raise_signal(signal.SIGTERM)

    def _interrupt(self, *_: object) -> None:
        # Ignore a repeated SIGTERM, which could interrupt the user's function while it saves its
        # work.
        if not self._has_come:
            self._has_come = True
            raise KeyboardInterrupt

    def _block_sigterm(self) -> None:
        self._masks[get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def _restore_signal_mask(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.pop(get_ident()))

    def _reset_sigterm_in_child(self) -> None:
        self._remove_handler()
        self._restore_signal_mask()

    def _remove_handler(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self._interrupt:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _pickle_value(value: Any, classes: dict[str, type]) -> bytes:
    """Pickle a value.  The `classes` that came with the call go back as names, so that the caller
    gets instances of its own classes, even after a restart.
    """
    import cloudpickle  # type: ignore[import-untyped]

    names = {id(kind): name for name, kind in classes.items()}

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, part: Any) -> str | None:
            return names.get(id(part))

    file = io.BytesIO()
    Pickler(file, protocol=5).dump(value)
    return file.getvalue()


def _install_user_modules(files: dict[str, bytes], data: dict[str, str]) -> None:
    """Write the user's modules that were sent with the call to disk, and make them importable.

    `data` maps each folder of modules to a folder with data files, which are linked beside them.
    """
    if os.path.exists(MODULES):
        import shutil

        shutil.rmtree(MODULES)
    installed = [os.path.abspath(f"{MODULES}/{path}") for path in files]
    atexit.register(_uninstall_user_modules, installed, os.getpid())
    for path, content in files.items():
        os.makedirs(os.path.dirname(f"{MODULES}/{path}"), exist_ok=True)
        with open(f"{MODULES}/{path}", "wb") as file:
            file.write(content)
    for folder, place in data.items():
        for entry in os.scandir(os.path.abspath(place)) if os.access(place, os.R_OK) else ():
            link = os.path.join(MODULES, folder, entry.name)
            # Do not link Python code.  The call's cache key covers only the code in `files`, so
            # after an edit of linked code, the user would get an outdated result.
            is_code = entry.name.endswith(".py") or os.path.exists(f"{entry.path}/__init__.py")
            if not (is_code or entry.name in (MODULES, "__pycache__") or os.path.lexists(link)):
                os.symlink(entry.path, link)
                installed.append(os.path.abspath(link))
    sys.path.insert(0, os.path.abspath(MODULES))


def _uninstall_user_modules(paths: list[str], pid: int) -> None:
    """Delete the files that process `pid` installed, so that they do not count as lost results."""
    # Do nothing when a forked child exits, because its parent still needs the files.
    if os.getpid() == pid:
        for path in filter(os.path.lexists, paths):
            os.unlink(path)


def _set_log_levels(levels: dict[str, int]) -> None:
    """Give the loggers the levels that they have in the script, and let them write to stderr."""
    if not levels:
        return
    import logging

    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    # Print log messages through the fallback handler, `lastResort`.  Adding a handler to the root
    # logger would turn a `basicConfig` call in the user's function into a no-op.
    if logging.lastResort:
        logging.lastResort.setLevel(logging.NOTSET)
        logging.lastResort.setFormatter(logging.Formatter(logging.BASIC_FORMAT))


def _describe_failure(
    kind: str, error: BaseException, lines: dict[str, dict[int, str]]
) -> dict[str, Any]:
    """Describe an exception, and log where it was raised.

    The log does not get the exception's message, which often quotes an argument.
    """
    import linecache
    import traceback

    for file, known in lines.items():
        source = [known.get(number, "\n") for number in range(1, max(known, default=0) + 1)]
        linecache.cache[file] = 0, None, source, file
    frames = error.__traceback__ and error.__traceback__.tb_next
    log = ["Traceback (most recent call last):\n", *traceback.format_tb(frames)]
    with open(2, "w", closefd=False, errors="replace") as stderr:
        stderr.write(f"{''.join(log)}{type(error).__name__} (the caller gets its message)\n")
    return {
        "kind": kind,
        "type": qualified_name(type(error)),
        "message": "".join(traceback.format_exception_only(type(error), error)).strip(),
        "traceback": "".join(traceback.format_exception(type(error), error, frames)),
    }


def _json_field_if_plain_data(value: Any) -> dict[str, Any]:
    try:
        return {"plain": as_json(encode_plain_data(value))}
    except (TypeError, RecursionError):
        return {}


def _exception_outcome(
    error: BaseException, head: dict[str, Any], classes: dict[str, type]
) -> tuple[dict[str, Any], bytes]:
    """Return the JSON header and the pickled exception for a function that has raised `error`."""
    if isinstance(error, SystemExit):
        return {**head, "kind": "exited", **_json_field_if_plain_data(error.code)}, b""
    if isinstance(error, ModuleNotFoundError):
        return {**head, "kind": "missing"}, b""
    head.update(("type", name) for name, kind in classes.items() if kind is type(error))
    arguments = error.args
    if isinstance(error, OSError) and error.filename is not None:
        arguments = error.errno, error.strerror, str(error.filename)
    head.update(
        _json_field_if_plain_data((arguments, vars(error)))
        or _json_field_if_plain_data((arguments, {}))
    )
    try:
        return head, _pickle_value(error, classes)
    except Exception:
        return head, b""


def _unpickle_call(read: Callable[[str], bytes]) -> tuple[Any, dict[str, type], dict[str, Any]]:
    """Return the call, the classes that came with it, and the variables for `__main__`.

    Plain pickle, as in `torch.save`, looks for the script's definitions in `__main__`.  A process
    that `multiprocessing` spawns gets them by running `__file__` under the name `__mp_main__`.
    """
    pickles, pieces = marshal.loads(read("counts"))
    unpickler = _Unpickler(io.BytesIO(b"".join(read(f"piece-{n}") for n in range(pieces))))
    unpickler.helpers = marshal.loads(read("helpers"))
    own = {"__file__": os.path.dirname(os.path.abspath(__file__)), "__spec__": None}
    *_, call, state, (classes, of_script) = [unpickler.load() for _ in range(pickles)]
    if any(state):
        __import__("call_state").apply(*state)
    return call, classes, {**of_script, **own}


def _reader(loader: Any) -> Callable[[str], bytes]:
    """Return a function that reads a member of the call's archive or folder."""
    return lambda name: loader.get_data(os.path.join(os.path.dirname(__file__), name))


def _run(read: Callable[[str], bytes]) -> tuple[dict[str, Any], bytes]:
    """Run the user's function, and record which files, variables and libraries it reads.

    Return the outcome's JSON header, and the pickled return value or exception.
    """
    files, data, lines, settings = marshal.loads(read("modules"))
    _install_user_modules(files, data)
    scope = marshal.loads(read("scope"))
    if scope is None:
        return _load_and_call(read, lines, settings)
    watcher = __import__("call_reads").Watcher(scope, os.path.abspath(MODULES))
    head, body = _load_and_call(read, lines, settings)
    try:
        reads = watcher.notes(has_failed=head["kind"] != "returned")
    except Exception:
        # The watcher failed to list what the function has read.  Return the outcome without
        # `reads`, rather than lose the function's result.
        return head, body
    # Fail the call even if the function has caught the exception that its search raised.
    if message := watcher.failed_search():
        return {"kind": "lacking", "message": message, "traceback": head.get("traceback", "")}, b""
    return {**head, "reads": reads}, body


def _load_and_call(
    read: Callable[[str], bytes],
    lines: dict[str, dict[int, str]],
    settings: dict[tuple[str, str], int],
) -> tuple[dict[str, Any], bytes]:
    """Unpickle and call the user's function.  Return a JSON header and the pickled outcome."""
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    try:
        (function, args, kwargs), classes, of_script = _unpickle_call(read)
    except BaseException as error:
        kind = "missing" if isinstance(error, ModuleNotFoundError) else "unloadable"
        return _describe_failure(kind, error, lines), b""
    vars(script).update(of_script)
    _set_log_levels(marshal.loads(read("logging")))
    # Find the global variables whose values differ between this node and the calling script.  Do so
    # before `function` runs, because it might change them.
    differing = _pop_differing_settings(settings)
    try:
        with _Interruption():
            value = function(*args, **kwargs)
    except KeyboardInterrupt:
        # `_Interruption` turns SIGTERM into KeyboardInterrupt.  Do not record that as the
        # function's failure, because another try might succeed.
        raise
    except BaseException as error:
        return _exception_outcome(error, _describe_failure("raised", error, lines), classes)
    head = {
        "kind": "returned",
        "type": qualified_name(type(value)),
        **_json_field_if_plain_data(value),
    }
    try:
        body = pickle.dumps(value, 5) if "plain" in head else _pickle_value(value, classes)
    except Exception as error:
        return _describe_failure("unpicklable", error, lines), b""
    head["differing"] = differing + _pop_differing_settings(settings)
    return {**head, "numbers": extract_metrics(value)}, body


def _write_atomically(path: str, mode: int, *parts: bytes) -> None:
    with open(f"{path}.part", "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.writelines(parts)
    os.replace(f"{path}.part", path)


def _lingering_threads() -> list[str]:
    """Return the names of the threads for which Python waits before it exits."""
    if (threading := sys.modules.get("threading")) is None:
        return []
    others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
    return [thread.name for thread in others if not thread.daemon]


def _awaits_outside_work() -> bool:
    """Return whether a non-daemon thread waits for a subprocess, the network or a file copy."""
    frames = sys._current_frames()
    for thread in sys.modules["threading"].enumerate():
        frame = None if thread.daemon else frames.get(thread.ident)
        # Assume that the thread is in `os.system` if its current function uses the name "system".
        # That C function has no Python frame for the loop below to find.
        if frame and "system" in frame.f_code.co_names:
            return True
        while frame:
            if frame.f_globals.get("__name__") in ("subprocess", "http.client", "ssl", "shutil"):
                return True
            frame = frame.f_back
    return False


def _exit_when_idle(code: int) -> None:
    """Exit the process once the threads that the user's function left running are idle.

    Busy threads are waited for, because they may be saving files.
    """
    import time

    while True:
        used = time.process_time()
        time.sleep(IDLE_S)
        if not (names := ", ".join(_lingering_threads())):
            return
        if time.process_time() - used < IDLE_CPU_S and not _awaits_outside_work():
            break
        os.write(2, f"the function has ended; waiting for its busy threads: {names}\n".encode())
    os.write(2, f"the function has ended, so its idle threads end too: {names}\n".encode())
    atexit._run_exitfuncs()
    os._exit(code)


def _adopt_hash_seed(seed: str) -> None:
    """Restart this interpreter with the script's PYTHONHASHSEED, unless the node sets its own.

    The seed is not passed in the group's `env`, because changing `env` would make all earlier calls
    run again.
    """
    if seed and not os.environ.get("PYTHONHASHSEED"):
        words = [sys.executable, *sys.orig_argv[1:]]
        os.execve(sys.executable, words, {**os.environ, "PYTHONHASHSEED": seed})  # noqa: S606


def main(read: Callable[[str], bytes]) -> int:
    """Run the call whose parts `read` returns by name, and return the exit code."""
    outcome, summary, pid = os.path.abspath(OUTCOME), os.path.abspath(SUMMARY), os.getpid()
    for left_by_earlier_try in filter(os.path.exists, (outcome, summary)):
        os.unlink(left_by_earlier_try)
    key, python = read("about").decode().split("\n")
    if python == PYTHON:
        _adopt_hash_seed(read("hash-seed").decode())
        head, body = _run(read)
    else:
        message = f"the call was made with {python}, but the node's {sys.executable} is {PYTHON}"
        head, body = {"kind": "python", "message": message}, b""
        sys.stderr.write(f"{message}\n")
    # Only the original process writes the outcome, not a child that the function has forked.
    if os.getpid() == pid:
        _write_atomically(summary, 0o666, as_json(head.pop("numbers", {})).encode())
        # Only the owner may read the outcome (0o600), because the function's return value or error
        # message might contain a secret.
        _write_atomically(outcome, 0o600, as_json({"key": key, **head}).encode(), b"\n", body)
    code = 0 if head["kind"] == "returned" else FAILED
    if _lingering_threads():
        sys.modules["threading"].Thread(target=_exit_when_idle, args=[code], daemon=True).start()
    return code


if __name__ == "__main__":
    # Make the import path absolute, because the function may change the working directory.
    sys.path[0] = os.path.abspath(sys.path[0])
    # Exempt the modules loaded so far from garbage collection, to speed up the exit.
    gc.freeze()
    _this: Any = sys.modules[__name__]
    sys.exit(main(_reader(_this.__loader__)))
elif __name__ == "__mp_main__":
    globals().update(_unpickle_call(_reader(globals()["__loader__"]))[2])
