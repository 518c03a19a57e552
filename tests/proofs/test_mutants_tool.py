"""The mutation tool finds faults that no test notices, and none that one does."""

import ast
import json
from pathlib import Path

import pytest

from cluster_reconciler.decider import steps
from tests.proofs.mutation.__main__ import (
    SURVIVORS,
    known_survivors,
    report,
    run_in_a_copy,
    survivors,
)
from tests.proofs.mutation.expressions import OF_ANY_NUMBER
from tests.proofs.mutation.operators import mutants_of
from tests.proofs.mutation.sets import SETS

MEMBERS = {"Colour": ("RED", "GREEN", "BLUE")}


def mutants(source, *, assertions=False):
    return list(mutants_of("m.py", source, "m.py", MEMBERS, assertions=assertions))


def changes(source):
    [before] = {mutant.before for mutant in mutants(source)}
    return before, [mutant.after for mutant in mutants(source)]


def test_mutation_testing_replaces_a_comparison_with_other_operators_and_constants():
    assert changes("def is_due(at, now):\n    return at <= now\n") == (
        "return at <= now",
        ["return at < now", "return at > now", "return None", "return True"],
    )


def test_the_mutation_tool_swaps_enum_members_and_drops_operands_in_a_condition():
    assert changes("def f(c):\n    if c is Colour.BLUE or c:\n        g(c)\n") == (
        "if c is Colour.BLUE or c: g(c)",
        [
            "if False: g(c)",
            "if True: g(c)",
            "if c is Colour.BLUE and c: g(c)",
            "if c: g(c)",
            "if c is Colour.BLUE: g(c)",
            "if c is not Colour.BLUE or c: g(c)",
            "if c is Colour.RED or c: g(c)",
            "if c is Colour.BLUE or c: pass",
            "if c is Colour.BLUE or c: g(None)",
        ],
    )


def test_the_mutation_tool_replaces_call_arguments_with_none_and_drops_variadic_arguments():
    before = "return g(_earliest(a.x, h(a)), len(a), 'no') if isinstance(a, int) else min(a, b)"
    _, found = changes(f"def f(a):\n    {before}\n")

    assert [after for after in found if "None" in after or "_earliest(a.x)" in after] == [
        "return None",
        *(
            before.replace(text, instead)
            for text, instead in (
                ("isinstance(a,", "isinstance(None,"),
                ("a.x, h(a)", "a.x"),
                ("_earliest(a.x, h(a))", "None"),
                ("a.x,", "None,"),
                ("h(a)", "None"),
                ("h(a)", "h(None)"),
                ("len(a)", "None"),
                ("min(a", "min(None"),
                ("a, b)", "a, None)"),
            )
        ),
    ]
    assert before.replace("min(a, b)", "b") in found


def test_the_mutation_tools_hard_coded_list_of_variadic_functions_is_complete():
    variadic = {
        function.name
        for file in Path(steps.__file__).parent.glob("*.py")
        for function in ast.walk(ast.parse(file.read_text()))
        if isinstance(function, ast.FunctionDef) and function.args.vararg is not None
    }
    assert variadic <= set(OF_ANY_NUMBER)


def test_mutation_testing_drops_and_swaps_the_rows_of_a_module_level_table():
    table = "ROWS = (Row('a', m.one), Row('b', m.two))"
    assert [mutant.after for mutant in mutants(table)][:4] == [
        "ROWS = (Row('b', m.two),)",
        "ROWS = (Row('a', m.one),)",
        "ROWS = (Row('b', m.two), Row('a', m.one))",
        "ROWS = (Row('a', m.two), Row('b', m.two))",
    ]


def test_docstrings_imports_types_and_assertions_are_not_mutated():
    source = '''"""A module."""
import os
from typing import Final
__all__ = ["f"]
Alias = tuple[int, str]
_Private = Alias | None
T = TypeVar("T")
def f(a: "int") -> None:
    """A function."""
    assert a == 1, "a is one"
'''
    assert mutants(source) == []
    assert mutants(source, assertions=True) != []


@pytest.mark.slow
def test_every_mutant_has_a_unique_key_and_differs_from_the_original():
    source = Path(steps.__file__).read_text()
    found = mutants(source)

    assert len({mutant.key for mutant in found}) == len(found) > 150
    assert all(mutant.code != compile(source, "m.py", "exec") for mutant in found)


PLANTED = '''"""A module to mutate."""

LEAST = 3


def first_over(numbers: list[int]) -> int:
    """The place of the first number above LEAST."""
    at = 0
    while at < len(numbers) and numbers[at] <= LEAST:
        at += 1
    return at


def unseen() -> int:
    """No test comes here."""
    return 1
'''
TESTS = '''"""Tests of it."""

from cluster_reconciler.decider.planted import first_over


def test_one() -> None:
    assert first_over([1, 4, 9]) == 1
'''
PROGRAM = """
import json, pathlib
from tests.proofs.mutation.stage import verdicts_of
found = verdicts_of(["decider/planted.py"], ["tests/test_planted.py"], workers=2, patience=0.0)
pathlib.Path("found.json").write_text(json.dumps({m.after: what for m, what in found.items()}))
"""


@pytest.mark.proof
def test_each_mutant_is_classified_as_killed_survived_timed_out_or_untested(tmp_path):
    add = {"src/cluster_reconciler/decider/planted.py": PLANTED, "tests/test_planted.py": TESTS}
    assert run_in_a_copy(tmp_path, "-c", PROGRAM, add=add) == 0

    found = json.loads((tmp_path / "found.json").read_text())
    loop = "while at < len(numbers) and numbers[at] <= LEAST"
    expected = {
        "while at < len(numbers): at += 1": "killed",
        "LEAST = 4": "killed",
        "LEAST = 2": "survived",
        f"{loop.replace('<= LEAST', '< LEAST')}: at += 1": "survived",
        f"{loop}: pass": "timeout",
        "return 2": "no tests",
        "return 0": "no tests",
    }
    assert {after: found[after] for after in expected} == expected


def test_the_mutation_testing_report_flags_a_surviving_mutant_that_has_no_recorded_justification():
    known = known_survivors(
        "| file | function | before and after | reason |\n|---|---|---|---|\n"
        "| m.py | f | `a | b` | `a` | both are the same |\n"
    )
    found = mutants("def f():\n    return 1\n")
    verdicts = dict(zip(found, ("killed", "survived", "no tests"), strict=True))

    assert known == {"m.py | f | `a | b` | `a`": "both are the same"}
    assert survivors(verdicts) == found[1:]
    assert [line.rpartition(": ")[2] for line in report(verdicts, {found[1].key: "why"})][2:] == [
        "why",
        "SURVIVED",
    ]


def test_the_lists_of_mutated_files_and_surviving_mutants_refer_to_existing_code(repository):
    named = {file for one in SETS.values() for file in one.files}
    assert {file for file in named if not (repository / file).is_file()} == set()

    places = {tuple(key.split(" | ")[:2]) for key in known_survivors(SURVIVORS.read_text())}
    assert len(places) > 50
    for file, function in places:
        source, name = (repository / file).read_text(), function.rpartition(".")[2]
        assert not name.isidentifier() or f"def {name}(" in source, f"{file} has no {function}"
