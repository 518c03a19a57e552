"""What a bootstrap session is given, and which of its reports are passed on."""

import pytest

from cluster_reconciler.executors import Stream
from cluster_reconciler.executors.operations.session_context import SessionIds
from cluster_reconciler.messages import (
    BootstrapFailed,
    BootstrapObserved,
    BootstrapStage,
    Disposition,
    NodeLost,
    StartBootstrap,
    SwarmJoinSpec,
)
from tests.kits.executors_kit import CREATE, FIRST, NODE, Attempt, session

SECRET = {"A": "env:A_KEY"}


@pytest.fixture
def node(monkeypatch):
    """An attempt with a lease, whose variable A_KEY is a secret."""
    monkeypatch.setenv("A_KEY", "the-secret")
    node = Attempt(auto_join=False)
    node.asks(CREATE)
    return node


def start(node, join=None, **env):
    """The context of the started session."""
    node.asks(StartBootstrap(session(join, env=env)))
    node.observed.clear()
    return node.world.sessions[0].context


def refusal(node, join=None, **env):
    """Why the session was not started."""
    assert node.asks(StartBootstrap(session(join, env=env))) == [Disposition.DEFINITE]
    assert node.story == ["create_lease"]
    return node.errors[0].reason


def test_a_nodes_startup_context_loads_secrets_from_env_vars_and_files_but_omits_them_from_repr(
    node, tmp_path
):
    (tmp_path / "key").write_text("from the file\n")
    context = start(node, A="env:A_KEY", B=f"file:{tmp_path / 'key'}", C="literal")
    assert dict(context.env) == {"A": "the-secret", "B": "from the file", "C": "literal"}
    assert "the-secret" not in repr(context) and context.ticket.token not in repr(context)


def test_a_node_does_not_start_if_the_env_var_that_should_hold_its_secret_is_unset(node):
    assert "env A = env:SURELY_NOT_SET" in refusal(node, A="env:SURELY_NOT_SET")


def test_a_starting_node_is_given_the_configured_address_and_token_for_joining_the_cluster(node):
    ticket = start(node, SwarmJoinSpec("10.0.0.1:99", "env:A_KEY", NODE)).ticket
    assert (ticket.address, ticket.token) == ("10.0.0.1:99", "the-secret")


def test_a_cluster_join_token_given_in_plain_text_is_refused_and_not_echoed_in_the_error(node):
    reason = refusal(node, SwarmJoinSpec("", "the-token-itself"))
    assert "must name a secret" in reason
    assert "the-token-itself" not in reason


def test_secrets_in_an_exception_are_masked(node):
    node.script.start().fail(RuntimeError("exec A=the-secret TOKEN=swarm-token failed"))
    node.asks(StartBootstrap(session(env=SECRET)))
    assert [error.reason for error in node.errors] == [
        "provider memory, start_bootstrap: RuntimeError: exec A=*** TOKEN=*** failed"
    ]


def test_secrets_are_masked_in_a_nodes_startup_reports_failure_reasons_and_output_lines(node):
    context, stage = start(node, **SECRET), BootstrapStage.BOOT_CHECKING
    context.report(BootstrapObserved(FIRST, stage, marker="with the-secret"))
    context.report(BootstrapFailed(FIRST, "the-secret was wrong"))
    context.lost("last line: the-secret")
    context.output(Stream.STDERR, 1, "using the-secret")
    assert node.news == [
        BootstrapObserved(FIRST, stage, marker="with ***"),
        BootstrapFailed(FIRST, "*** was wrong"),
        NodeLost("last line: ***"),
    ]
    assert node.lines == [(Stream.STDERR, 1, "using ***")]


def test_a_nodes_startup_report_is_dropped_if_it_is_malformed_or_has_the_wrong_session_id(node):
    context = start(node)
    for report in ("joined", BootstrapFailed(FIRST, None), BootstrapFailed(1, "of another")):
        context.report(report)
    assert (node.news, len(node.dropped)) == ([], 2)


def test_calling_the_output_callback_with_an_invalid_argument_warns_and_names_the_argument(node):
    context = start(node)
    context.output("stdot", 1, "x")
    context.output(Stream.STDOUT, "1", "x")
    context.output("stdout", 1, "x")
    context.output(None, 1, "x")
    context.output(Stream.STDOUT, 1, b"x")
    # Warnings come at the 1st, 2nd, 4th, 8th ... time only.
    assert [text.partition("): ")[2] for text in node.dropped] == [
        "expected the output line's stream to be Stream ('stdout' or 'stderr'), found 'stdot'",
        "expected the output line's number to be int, found str",
        "expected the output line's line to be str, found bytes",
    ]
    assert node.lines == [(Stream.STDOUT, 1, "x")]


def test_a_node_loss_is_reported_even_if_its_reason_is_not_a_string(node):
    start(node).lost(None)
    assert [type(each) for each in node.news] == [NodeLost]


def test_late_failure_reports_and_output_from_a_node_that_has_already_ended_are_ignored(node):
    context = start(node)
    node.over = True
    context.report(BootstrapFailed(FIRST, "late"))
    context.lost("late")
    context.output(Stream.STDOUT, 1, "late")
    assert (node.news, node.lines, node.dropped) == ([], [], [])


def test_session_ids_are_unique_across_node_attempts_and_increase_within_each_attempt():
    ids, large = SessionIds(), 1 << 60
    made = [ids.next(attempt, n) for attempt in (1, 2, 3, large) for n in (0, 1)]
    assert len(set(made)) == len(made)
    assert all(0 < number < 1 << 53 for number in made)
    assert ids.next(large, 2) > made[-1]
