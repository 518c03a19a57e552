"""The source decides by codes.  Only messages/uncoded.py reads our own sentences.

The search goes by names, so it misses a text that is first put into a variable of another name.
"""

import ast
import re

import pytest

pytestmark = pytest.mark.scan

OUR_TEXT = re.compile(
    r"(\.(waits_for|what|reason|last_error|failed_reason|verdict|summary|failure|topic|hint)"
    r"|\.summary_fault|(event|fault|caution|told)\.text)( or '')?$|^waits_for$"
)
READING = {
    "endswith",
    "find",
    "fullmatch",
    "match",
    "partition",
    "removeprefix",
    "removesuffix",
    "rpartition",
    "search",
    "split",
    "startswith",
}
LEFT = {
    (
        "executors/providers/remote/machines/logins.py",
        "_DENIED.search(fault.text)",
    ): "the words of an outside program",
}
"""What still reads such a text, and why."""


def is_phrase(node):
    """Words, or a constant that may hold some.  A code is one word, or a member of a class."""
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and " " in node.value
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Name) and node.id.isupper())


def is_ours(node):
    return bool(OUR_TEXT.search(ast.unparse(node)))


def reads_a_text(node):
    match node:
        case ast.Call(ast.Attribute(subject, method), arguments) if method in READING:
            is_split = any(ast.unparse(one).endswith(("'; '", ".DETAILS")) for one in arguments)
            return is_split or any(map(is_ours, [subject, *arguments]))
        case ast.Compare(left, [ast.In() | ast.NotIn()], [right]):
            return is_ours(right)
        case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
            return is_ours(left) and is_phrase(right)
    return False


def readings(source):
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if reads_a_text(node)]


@pytest.mark.parametrize(
    "code",
    [
        '(node.waits_for or "").startswith(QUEUED)',
        '"cannot be fetched" in event.text',
        "node.waits_for == GIVEN_UP",
        "PATTERN.match(end.reason)",
        'str(error).partition("; ")',
        "caution.text.startswith(UNREADABLE)",
    ],
)
def test_the_check_for_code_that_depends_on_message_wording_detects_the_common_patterns(code):
    assert readings(code)


@pytest.mark.slow
def test_no_source_code_outside_an_allowlist_depends_on_the_wording_of_our_own_messages(repository):
    found = {
        (str(path.relative_to(repository)), code)
        for folder in ("actors", "decider", "executors", "messages")
        for path in (repository / folder).rglob("*.py")
        if path != repository / "messages/uncoded.py"
        for code in readings(path.read_text(encoding="utf-8"))
    }
    assert found == LEFT.keys()


def looks_for_a_phrase(node):
    """In any text, whatever it is called."""
    match node:
        case ast.Call(ast.Attribute(_, method), [ast.Constant() as first, *_]):
            return method in {*READING, "replace"} and is_phrase(first)
    return False


@pytest.mark.slow
def test_cli_and_service_code_do_not_depend_on_the_wording_of_our_messages(repository):
    found = [
        path.name
        for folder in ("actors/interfaces/cli", "actors/runs/manager")
        for path in (repository / folder).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if looks_for_a_phrase(node)
    ]
    assert found == ["usage.py"], "only the words of argparse are read"
