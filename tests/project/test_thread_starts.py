"""Lists each place in the product that may start a thread, and who notices if that thread fails.

Background work belongs in `executors/support/background.py`.  A thread of its own needs an entry in
`thread_starts.txt`, which says what happens if the thread hangs, raises or cannot start.  The scan
does not see threads that a library starts by itself, as asyncio does to look up a host name.
"""

import ast
from collections import Counter
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.scan]

STARTERS = {
    *("Thread", "Timer", "start_new_thread", "ThreadingActor"),
    *("ThreadPoolExecutor", "ProcessPoolExecutor", "ThreadPool", "UnboundedThreadPool"),
    *("to_thread", "run_in_executor"),
    *("ThreadingMixIn", "ThreadingTCPServer", "ThreadingUDPServer", "ThreadingHTTPServer"),
    *("ThreadingUnixStreamServer", "ThreadingUnixDatagramServer"),
}


def places_in(node, scope=(), aliases=None):
    """Yield the enclosing classes and functions of each use of a starter, except in annotations.

    A subclass of a starter counts once, where it is defined.
    """
    aliases = {} if aliases is None else aliases
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        scope = (*scope, node.name)
    elif isinstance(node, ast.alias) and node.asname:
        aliases[node.asname] = node.name
    elif isinstance(node, ast.Name | ast.Attribute):
        name = node.attr if isinstance(node, ast.Attribute) else aliases.get(node.id, node.id)
        if name in STARTERS:
            yield ".".join(scope)
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and field not in ("annotation", "returns"):
                yield from places_in(child, scope, aliases)


def places_below(repository):
    places = Counter()
    for file in (*repository.glob("actors/**/*.py"), *repository.glob("executors/**/*.py")):
        source, name = file.read_text(), file.relative_to(repository).as_posix()
        if any(starter in source for starter in STARTERS):
            places.update(f"{name}: {place}" for place in places_in(ast.parse(source)))
    return places


def places_with_reasons():
    places, place = Counter(), None
    for line in Path(__file__).with_name("thread_starts.txt").read_text().splitlines():
        if line.startswith("  - "):
            places[place] += 1
        elif line[:1].isalpha():
            place = line
    return places


def test_each_place_that_may_start_a_thread_is_listed_with_its_reason(repository):
    found, listed = places_below(repository), places_with_reasons()
    new, vanished = sorted(found - listed), sorted(listed - found)

    assert not new, f"use a BackgroundRunner, or add a reason to thread_starts.txt: {new}"
    assert not vanished, f"remove from thread_starts.txt: {vanished}"


@pytest.mark.parametrize(
    ("source", "places"),
    [
        ("def f(): threading.Thread(target=g).start(); Timer(1, g)", ["f", "f"]),
        ("class A(threading.Thread): pass", ["A"]),
        ("class A:\n async def f(self): await asyncio.to_thread(g)", ["A.f"]),
        ("from threading import Thread as T\ndef f(): return partial(T, daemon=True)", ["f"]),
        ("def f(thread: Thread) -> Thread:\n other: Thread | None = None", []),
    ],
)
def test_the_scan_finds_calls_subclasses_and_aliases_but_no_annotations(source, places):
    assert [*places_in(ast.parse(source))] == places
