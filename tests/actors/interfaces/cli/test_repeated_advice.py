"""Each advice appears once in a command's output."""

import pytest

from cluster_reconciler.actors.interfaces.cli.repeated_advice import RepeatedAdviceFilter
from cluster_reconciler.executors.node.keeper.command import LACKS_AN_ENVIRONMENT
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
    line = "t-{0} exited with code 1: KeyError: {0}; " + LACKS_AN_ENVIRONMENT + " (on h{0})"

    first, second = (advice.without_repeats(line.format(n)) for n in (0, 1))

    assert first == line.format(0)
    assert second == "t-1 exited with code 1: KeyError: 1 (on h1)"


@pytest.mark.parametrize(
    "line",
    [
        "t-0 exited with code 1: ValueError: no data; the checksum does not match the index",
        "t-0 exited with code 1; line 1 failed: `cd .; test -e checkpoints/last-model.pt; true`",
    ],
)
def test_the_users_own_error_and_command_are_repeated_whole(line):
    assert RepeatedAdviceFilter().without_repeats(f"{line}\n{line}") == f"{line}\n{line}"
