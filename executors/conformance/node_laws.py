"""Conformance tests (laws) for starting, watching, ending and taking over nodes.

A failure shows the law's docstring.
"""

import secrets
from contextlib import suppress
from traceback import format_exception
from unittest import SkipTest

from msgspec.structs import replace

from cluster_reconciler.executors.conformance.calls import CallRaised
from cluster_reconciler.executors.conformance.node import NodeRecorder
from cluster_reconciler.executors.conformance.subject import LawBroken, require
from cluster_reconciler.executors.conformance.trial import (
    BOOT,
    SLEEP_COMMAND,
    Lease,
    Trial,
    skip_unless,
)
from cluster_reconciler.executors.operations.checked_provider import WrongType, check_type
from cluster_reconciler.executors.provider import LeaseState, Stream
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages import ReadyCheck, SessionObservation, SwactorJoined

AWKWARD = """two  words 'a' "b" $HOME \\ * é"""
REFERENCE = {"LAW_SECRET": "env:LAW_SECRET"}


def law_no_session_is_found_before_a_start(trial: Trial) -> None:
    """find_bootstrap must return None for a node whose command was never started."""
    lease = trial.create_and_find()
    trial.wait_for_endpoint(lease)
    for identity in (lease.identity, trial.identity("w-1", 2)):
        answer = trial.call("find_bootstrap", identity)
        require(answer is None, f"nothing was started, but find_bootstrap answered {answer}")


def law_a_lost_start_is_adopted(trial: Trial) -> None:
    """find_bootstrap must find a node that was started, or the node is started twice."""
    _require_startup_found(trial, trial.start_new_node())


def law_the_latest_session_is_found(trial: Trial) -> None:
    """find_bootstrap must return the node's newest session, not an earlier, cancelled one."""
    lease = trial.create_and_find()
    trial.cancel(trial.start(lease))
    _require_startup_found(trial, trial.start(lease))


def law_a_node_joins(trial: Trial) -> None:
    """A started node must announce itself to the reconciler, quoting context.session_id."""
    node = trial.start_new_node()
    trial.wait_until_joined(node)
    _require_valid_report(node, node.join_reports()[0])


def law_reports_name_their_session(trial: Trial) -> None:
    """A node's startup reports need the right type and session_id, or the reconciler drops them."""
    node = trial.start_new_node(trial.boot_spec_or_skip("exit 3"))
    trial.wait_until_ended(node)
    for report in node.reports:
        if not isinstance(report, SwactorJoined):
            _require_valid_report(node, report)


def law_a_start_does_not_wait_for_the_node(trial: Trial) -> None:
    """start_bootstrap must not wait for the node, or a hanging startup cannot be cancelled."""
    node = trial.start_new_node(
        trial.boot_spec_or_skip(SLEEP_COMMAND, verify_commands=(SLEEP_COMMAND,))
    )
    require(
        not node.end_reports(), f"start_bootstrap returned only after the session's end: {node}"
    )


def law_a_start_on_a_destroyed_machine_fails(trial: Trial) -> None:
    """Starting a node on a destroyed machine must raise an error or report a failure."""
    lease = trial.create_and_find()
    endpoint = trial.wait_for_endpoint(lease)
    trial.destroy(lease)
    trial.wait_until_unlisted(lease)
    with suppress(CallRaised):
        node = trial.start(lease, endpoint=endpoint)
        trial.poll_until(
            lambda: node.end_reports() or node.join_reports(), "no failure is raised or reported"
        )
        require(not node.join_reports(), "a node has joined from a destroyed machine")


def law_a_failed_check_stops_the_start(trial: Trial) -> None:
    """A node's command must not start if one of its verify_commands has failed."""
    node = trial.start_new_node(
        trial.boot_spec_or_skip(f"echo started; {SLEEP_COMMAND}", verify_commands=("exit 4",))
    )
    trial.wait_until_ended(node, "a verify command has failed, but no end is reported")
    require(
        not node.join_reports() and not node.printed_lines("started"),
        "the node was started all the same",
    )


def law_a_node_joins_only_when_ready(trial: Trial) -> None:
    """A node must not join the cluster until its ready check passes, or a broken one looks fine."""
    node = trial.start_new_node(
        trial.boot_spec_or_skip(
            f"echo started; {SLEEP_COMMAND}", ready=ReadyCheck(command="exit 1")
        )
    )
    trial.wait_for_line(node, "started")
    trial.subject.sleep(trial.subject.quiet_time)
    require(not node.join_reports(), "the node has joined although the check in boot.ready fails")


def law_a_node_joins_only_when_its_url_answers(trial: Trial) -> None:
    """A node must not join the cluster until `ready.http` succeeds.  An open port is not enough."""
    trial.skip_without_option("ready.http")
    node = _start_web_server(trial, "/")
    if not _wait_for_join_or_exit(trial, node):
        raise SkipTest(
            "check skipped: could not start a web server on the machine with python3 or httpd: "
            f"{node}"
        )
    node = _start_web_server(trial, f"/{trial.word}")
    trial.wait_for_line(node, "started")
    trial.subject.sleep(trial.subject.quiet_time)
    require(not node.join_reports(), "the node has joined although ready.http is answered with 404")


def law_a_running_node_is_not_listed_dead(trial: Trial) -> None:
    """A running node must be listed as LIVE, because the next reconciler destroys DEAD machines."""
    lease = trial.create_and_find()
    trial.wait_until_joined(trial.start(lease))
    require(
        trial.wait_until_listed(lease).state is LeaseState.LIVE,
        "the node's machine is listed as DEAD",
    )
    trial.use_new_provider()
    states = [entry.state for entry in trial.listed_leases(lease.identity)]
    require(LeaseState.DEAD not in states, "a second object lists its machine as DEAD")


def law_output_is_numbered_by_stream(trial: Trial) -> None:
    """The lines of each stream are numbered from 1, so that a gap or a repeat can be seen."""
    node = trial.start_new_node(
        trial.boot_spec_or_skip(f"echo law-a; echo law-b >&2; echo law-c; {SLEEP_COMMAND}")
    )
    trial.poll_until(
        lambda: len(node.printed_lines("law-")) >= 3,
        "the command printed three lines, but not all have arrived",
    )
    for stream, wanted in ((Stream.STDOUT, ["law-a", "law-c"]), (Stream.STDERR, ["law-b"])):
        lines = [(number, line) for source, number, line in node.lines if source == stream]
        require(
            [line for _, line in lines if line.startswith("law-")] == wanted
            and [number for number, _ in lines] == list(range(1, len(lines) + 1)),
            f"the node printed {wanted} to {stream}, but output got {lines}",
        )


def law_variables_arrive_unchanged(trial: Trial) -> None:
    """A node must get its variables unchanged from context.env, as boot.env lacks secret values."""
    command = f'echo "length ${{#LAW_SECRET}}"; printf "got %s\\n" "$LAW_TEXT"; {SLEEP_COMMAND}'
    lease = trial.create_and_find(
        boot=trial.boot_spec_or_skip(command, env={"LAW_TEXT": AWKWARD, **REFERENCE})
    )
    node = trial.start(lease, _random_secret_env())
    got = trial.wait_for_line(node, "got ")
    require(got == AWKWARD, f"the value {AWKWARD!r} has arrived as {got!r}")
    require(trial.wait_for_line(node, "length ") == "32", "the value of a secret has not arrived")


def law_arguments_arrive_unchanged(trial: Trial) -> None:
    """boot.args are appended to the command, each quoted as one word."""
    got = trial.wait_for_line(
        trial.start_new_node(trial.boot_spec_or_skip('printf "got %s\\n"', args=(AWKWARD,))), "got "
    )
    require(got == AWKWARD, f"the argument {AWKWARD!r} has arrived as {got!r}")


def law_an_end_is_reported(trial: Trial) -> None:
    """A command's exit must be reported, even with code 0, so that its node can be replaced."""
    node = trial.start_new_node(trial.boot_spec_or_skip("exit 0"))
    trial.poll_until(node.end_reports, "neither BootstrapFailed nor BootstrapClosed is reported")


def law_an_end_is_reported_again(trial: Trial) -> None:
    """find_bootstrap must report a command's exit again, in case the first report was missed."""
    node = trial.start_new_node(trial.boot_spec_or_skip("exit 3"))
    trial.wait_until_ended(node)
    node.reports.clear()
    trial.wait_until_ended(node, "find_bootstrap does not repeat the end of the session")
    _require_startup_found(trial, node)


def law_an_exit_code_is_that_of_the_command(trial: Trial) -> None:
    """exit_code must be the command's own, never a verify command's.  Signal N is 128 + N."""
    _, exited = trial.run_until_exit(trial.boot_spec_or_skip("exit 3"))
    boots = (
        trial.boot_spec_or_skip("kill -KILL $$"),
        trial.boot_spec_or_skip("kill -KILL $$", verify_commands=("exit 4",)),
    )
    killed, unfit = (
        trial.start(trial.create_and_find(trial.identity(attempt=attempt), boot))
        for attempt, boot in enumerate(boots, 2)
    )
    for node, code in ((exited, 3), (killed, 137)):
        trial.wait_until_ended(node)
        require(node.exit_codes() - {None} == {code}, f"exit_code must be {code}: {node}")
    trial.wait_until_ended(unfit)
    require(4 not in unfit.exit_codes(), f"exit_code is that of a verify command: {unfit}")


def law_an_end_after_the_hand_over_is_noticed(trial: Trial) -> None:
    """A ready node's exit must be reported to the reconciler, as by calling context.lost."""
    # The command must not exit before the provider reports the node as started ("joined").  We do
    # not know how long that takes, so retry with longer sleeps.
    for seconds in (1, 4, 16, 64):
        boot = trial.boot_spec_or_skip(f"sleep {seconds}; exit 3")
        lease = trial.create_and_find(trial.identity(attempt=seconds), boot)
        node = trial.start(lease)
        if _wait_for_join_or_exit(trial, node):
            trial.hand_over(node)
            limit = seconds + trial.subject.time_limit
            trial.poll_until(node.is_lost, "the command has ended, but lost is not called", limit)
            return
        trial.destroy(lease)
    raise LawBroken("the test node did not join the swarm within one minute of starting")


def law_the_hand_over_keeps_the_node(trial: Trial) -> None:
    """A node must keep running after accept_convergence, the call that completes its startup."""
    _, node = _start_node_with_child(trial)
    trial.hand_over(node)
    _require_node_keeps_running(trial, node, "accept_convergence")


def law_an_ended_session_can_be_handed_over(trial: Trial) -> None:
    """accept_convergence, which completes a startup, must succeed even if the node has exited."""
    node = trial.start_new_node(trial.boot_spec_or_skip("exit 3"))
    trial.wait_until_ended(node)
    trial.call("accept_convergence", node.identity, node.session, "a node")


def law_cancel_needs_no_session(trial: Trial) -> None:
    """cancel_bootstrap must succeed even if the node was never started."""
    trial.call("cancel_bootstrap", trial.identity("w-1", 2), 1)
    lease = trial.create_and_find()
    trial.wait_for_endpoint(lease)
    trial.call("cancel_bootstrap", lease.identity, 1)


def law_cancel_can_be_repeated(trial: Trial) -> None:
    """Cancelling a startup twice must succeed, because the first answer may be lost."""
    node = trial.start_new_node()
    trial.cancel(node)
    trial.cancel(node)


def law_cancel_spares_other_sessions(trial: Trial) -> None:
    """A late request to cancel an earlier startup must not stop the node's current command."""
    _, node = _start_node_with_child(trial)
    trial.call("cancel_bootstrap", node.identity, node.session - 1)
    _require_node_keeps_running(trial, node, "cancel_bootstrap for another session_id")


def law_cancel_ends_every_process(trial: Trial) -> None:
    """cancel_bootstrap must end all child processes, or they keep holding ports and files."""
    _, node = _start_node_with_child(trial)
    trial.cancel(node)
    require(not trial.is_child_running(), "a child of the command runs after cancel_bootstrap")


def law_a_node_that_ignores_term_is_killed(trial: Trial) -> None:
    """After boot.stop_time a node gets KILL.  Otherwise its cleanup never ends."""
    _, node = _start_node_with_child(trial, "trap '' TERM; ")
    trial.cancel(node)
    trial.poll_until(lambda: not trial.is_child_running(), "the node runs after cancel_bootstrap")


def law_destroy_ends_every_process(trial: Trial) -> None:
    """destroy_lease must end a ready node's processes, because no other call stops them first."""
    lease, node = _start_node_with_child(trial)
    trial.hand_over(node)
    trial.destroy(lease)
    require(not trial.is_child_running(), "a child of the command runs after destroy_lease")


def law_a_secret_is_in_no_error(trial: Trial) -> None:
    """Errors must not contain a node's secret variables or join token, as errors are logged."""
    env = _random_secret_env()
    lease = trial.create_and_find(boot=replace(BOOT, start_swactor_command="exit 3", env=REFERENCE))
    endpoint = trial.wait_for_endpoint(lease)
    node = trial.start(lease, env)
    if trial.subject.runs_commands:
        trial.wait_until_ended(node)
    trial.destroy(lease)
    try:
        trial.start(lease, env, endpoint)
    except CallRaised as raised:
        _require_no_secret(trial, format_exception(raised), "the error of start_bootstrap")
    _require_no_secret(trial, [(node.reports, node.losses) for node in trial.nodes], "a report")


def law_a_secret_is_in_no_answer(trial: Trial) -> None:
    """Leases and endpoints must hold no secret, because they are shown and written to the trace."""
    lease = trial.create_and_find(boot=replace(BOOT, env=REFERENCE))
    trial.wait_until_joined(trial.start(lease, _random_secret_env()))
    _require_no_secret(trial, trial.wait_until_found(lease), "the answer of find_lease")
    _require_no_secret(trial, trial.wait_until_listed(lease), "the answer of list_leases")
    _require_no_secret(trial, trial.wait_for_endpoint(lease), "the answer of lookup_endpoint")


def law_a_secret_is_on_no_command_line(trial: Trial) -> None:
    """Secrets must not appear on command lines, which every user of a machine can read."""
    _, node = _start_node_with_child(trial)
    for name, secret in _secrets_of(node).items():
        require(not trial.subject.has_process(secret), f"{name} is on a command line")


def law_a_description_is_text_without_secrets(trial: Trial) -> None:
    """describe_node must return only strings, without secrets, even before a machine exists."""
    skip_unless(trial.capabilities.descriptions is not None, "has no describe_node")
    before = trial.call("describe_node", trial.identity())
    trial.wait_until_joined(
        trial.start(trial.create_and_find(boot=replace(BOOT, env=REFERENCE)), _random_secret_env())
    )
    for details in (before, trial.call("describe_node", trial.identity())):
        _require_no_secret(trial, details, "the answer of describe_node")
        require(
            isinstance(details, dict)
            and all(isinstance(text, str) for text in (*details, *details.values())),
            f"describe_node must answer a dict[str, str], found {details!r}",
        )


def law_a_listing_has_the_digest(trial: Trial) -> None:
    """A listed machine must have its spec's digest, so a new reconciler can detect changes."""
    _skip_without_takeover(trial)
    lease = trial.create_and_find()
    digest, wanted = (
        trial.wait_until_listed(lease).digest,
        digest_of(trial.node_spec(lease.identity, lease.boot)),
    )
    require(digest == wanted, f"list_leases gives the digest {digest!r}, not {wanted!r}")


def law_an_expected_machine_may_be_gone(trial: Trial) -> None:
    """A destroyed machine must stay unlisted, even if a restarted reconciler expects to find it."""
    _skip_without_takeover(trial)
    lease = trial.create_and_find()
    trial.destroy(lease)
    trial.wait_until_unlisted(lease)
    trial.take_over(lease)
    trial.poll_until(
        lambda: not trial.listed_leases(lease.identity), "a destroyed machine is listed again"
    )


def law_a_running_node_is_taken_over(trial: Trial) -> None:
    """A restart of the reconciler must not restart a healthy node."""
    lease = _start_node_and_take_over(trial)
    trial.wait_until_joined(node := trial.start(lease, {"LAW_TEXT": "second"}))
    trial.subject.sleep(trial.subject.quiet_time)
    require(not node.printed_lines("got second"), "the command was started again")
    require(not node.is_lost(), f"the node is lost after the takeover: {node.losses}")


def law_a_node_with_another_boot_is_lost(trial: Trial) -> None:
    """A new provider object must report a running node as lost if its boot settings differ."""
    lease = _start_node_and_take_over(trial)
    node = trial.start(replace(lease, boot=replace(lease.boot, env={"LAW_PEER": "moved"})))
    trial.poll_until(lambda: node.losses or node.join_reports(), "the node is not reported as lost")
    require(
        not node.join_reports(), "the node has joined although it was started with another boot"
    )


def law_an_ended_command_is_not_run_again(trial: Trial) -> None:
    """A new provider object must report that a command has exited, and not run it again."""
    _skip_without_takeover(trial)
    trial.skip_unless_nodes_survive_close()
    boot = trial.boot_spec_or_skip('printf "got %s\\n" "$LAW_TEXT"; exit 3')
    lease, first = trial.run_until_exit(boot, {"LAW_TEXT": "first"})
    trial.take_over(lease)
    if not (entries := trial.listed_leases(lease.identity)):
        raise SkipTest(
            "a new provider object does not list the machine, so a takeover cannot be checked"
        )
    try:
        node = trial.start(lease, {"LAW_TEXT": "second"})
    except CallRaised:
        # Accept the failed start if the provider lists the machine as DEAD, because a real
        # reconciler would not try to start anything there.
        if entries[0].state is LeaseState.DEAD:
            return
        raise
    trial.wait_until_ended(node)
    require(not node.printed_lines("got second"), "the command was started again")
    require(
        node.exit_codes() >= first.exit_codes() - {None}, f"the node's exit_code is lost: {node}"
    )


def _skip_without_takeover(trial: Trial) -> None:
    """Skip the conformance check unless a new reconciler can take over the provider's nodes."""
    skip_unless(trial.capabilities.takeover is not None, "does not implement KeepsNodes")


def _start_node_and_take_over(trial: Trial) -> Lease:
    """Start a node, simulate a restart of the reconciler, and return the node's machine.

    The node keeps running, and `trial` gets a new instance of the provider.

    At startup the node's command prints `$LAW_TEXT`, which is "first".  To detect an unwanted
    second start, the caller can reconnect with a different value and see whether that gets printed.
    """
    _skip_without_takeover(trial)
    trial.skip_unless_nodes_survive_close()
    lease = trial.create_and_find(
        boot=trial.boot_spec_or_skip(f'printf "got %s\\n" "$LAW_TEXT"; {SLEEP_COMMAND}')
    )
    trial.wait_until_joined(trial.start(lease, {"LAW_TEXT": "first"}))
    trial.take_over(lease)
    if not trial.listed_leases(lease.identity):
        raise SkipTest(
            "check skipped: a new provider object does not list the machine created by the "
            "previous one; fix machine listing first"
        )
    return lease


def _require_startup_found(trial: Trial, node: NodeRecorder) -> None:
    """Fail the conformance check unless the provider soon finds the node's latest startup."""
    trial.poll_until(
        lambda: trial.call("find_bootstrap", node.identity) == node.session,
        f"find_bootstrap does not answer {node.session}, the session_id of the latest start",
        trial.settle,
    )


def _require_valid_report(node: NodeRecorder, report: object) -> None:
    """Fail the conformance check if a startup report has the wrong type or session id."""
    try:
        check_type(report, SessionObservation)
    except WrongType as wrong:
        raise LawBroken(
            f"the provider sent an invalid report about the node's startup: {wrong}"
        ) from None
    named = getattr(report, "session_id", None)
    require(named == node.session, f"session {node.session} has reported {report}")


def _start_web_server(trial: Trial, path: str) -> NodeRecorder:
    """Start a web server node on a random port, with an HTTP ready check of `path`."""
    port = 20_000 + secrets.randbelow(10_000)
    serve = f"python3 -m http.server {port} -b 127.0.0.1 || httpd -f -p 127.0.0.1:{port}"
    ready = ReadyCheck(http=f"http://localhost:{port}{path}")
    boot = trial.boot_spec_or_skip(f"echo started; touch index.html; {serve}", ready=ready)
    identity = trial.identity(f"w-{len(trial.nodes)}", len(trial.nodes) + 1)
    return trial.start(trial.create_and_find(identity, boot))


def _wait_for_join_or_exit(trial: Trial, node: NodeRecorder) -> bool:
    """Wait until the node joins the cluster or ends, and return whether it is still running."""
    trial.poll_until(
        lambda: node.join_reports() or node.end_reports(), "the node has neither joined nor ended"
    )
    return not node.end_reports()


def _start_node_with_child(trial: Trial, before: str = "") -> tuple[Lease, NodeRecorder]:
    """Start a test node whose command has a child process, and return its machine and recorder.

    `before` is shell code to run first.  The conformance check is skipped if it cannot see the
    child process.
    """
    lease = trial.create_and_find(
        boot=trial.boot_spec_or_skip(before + trial.child_command(), env=REFERENCE)
    )
    node = trial.start(lease, _random_secret_env())
    trial.wait_for_line(node, "started")
    trial.skip_unless_child_visible()
    return lease, node


def _require_node_keeps_running(trial: Trial, node: NodeRecorder, after: str) -> None:
    """Wait briefly, and fail the conformance check if the node has ended or counts as lost.

    `after` names the preceding provider call, for the failure message.
    """
    trial.subject.sleep(trial.subject.quiet_time)
    require(trial.is_child_running(), f"the node has ended after {after}")
    require(not node.is_lost(), f"the node counts as lost after {after}: {node.losses}")


def _random_secret_env() -> dict[str, str]:
    return {"LAW_SECRET": secrets.token_hex(16)}


def _secrets_of(node: NodeRecorder) -> dict[str, str]:
    """Return the secret values that a test node was given, keyed by a description of each."""
    return {
        "a secret of context.env": node.context.env["LAW_SECRET"],
        "the token of the ticket": node.context.ticket.token,
    }


def _require_no_secret(trial: Trial, value: object, where: str) -> None:
    """Fail the conformance check if `value` shows a test node's secret.  `where` names it."""
    for node in trial.nodes:
        for name, secret in _secrets_of(node).items():
            require(secret not in repr(value), f"{name} is in {where}")
