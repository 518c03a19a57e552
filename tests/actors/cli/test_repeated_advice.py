"""Each advice appears once in a command's output."""

import pytest

from cluster_reconciler.actors.cli.repeated_advice import RepeatedAdviceFilter
from tests.kits.control.fixtures import user

__all__ = ["user"]

ADVICE = "gives nodes a `python` with your packages"


@pytest.mark.process
def test_a_sweep_that_lacks_a_package_gets_the_advice_once_from_each_command(user):
    (user.folder / "cluster.toml").write_text(
        "[groups.t]\nmatrix.x = [1, 2, 3]\nrestart = 'never'\n"
        "command = 'python3 -c \"import absent_package\" $x'\n"
    )

    outputs = [user("up", 5), user("status"), user("events"), user("wait", 5)]

    assert [text.count(ADVICE) for text in outputs] == [1, 1, 1, 1]
    assert all("absent_package" in text for text in outputs)


def test_a_later_failure_keeps_its_cause_host_and_retry():
    advice = RepeatedAdviceFilter()
    line = "t-{0} exited with code 1: KeyError: {0}; it " + ADVICE + " (on h{0}) (restart 1 in 1 s)"

    first, second = (advice.in_event("failed", line.format(n)) for n in (0, 1))

    assert first == line.format(0)
    assert second == "t-1 exited with code 1: KeyError: 1 (on h1) (restart 1 in 1 s)"


@pytest.mark.parametrize(
    "line",
    [
        "t-0 exited with code 1: ValueError: no data; got 0 rows",
        "t-0  stale: the command has changed; the file train.py has changed",
    ],
)
def test_a_short_part_of_an_error_and_the_facts_in_a_table_are_repeated(line):
    assert RepeatedAdviceFilter().in_report(f"{line}\n{line}") == f"{line}\n{line}"
