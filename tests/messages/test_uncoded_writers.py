"""Each sentence that `messages/uncoded.py` reads comes from its writer, and is understood.

If a case fails after a rewording, restore the sentence or make the reader know both wordings.
"""

import ast
import inspect
import re
from functools import cache, partial

import pytest

from cluster_reconciler.actors.reports.events import late_report_text
from cluster_reconciler.actors.results.logs.journal import UNREAD
from cluster_reconciler.actors.results.records.details import TEXTS_HIDDEN
from cluster_reconciler.actors.results.records.summary import NOT_FETCHED
from cluster_reconciler.actors.system.describe import describe
from cluster_reconciler.actors.testing.words import SESSION, op
from cluster_reconciler.executors.kinds.slurm import _validate_slurm_name
from cluster_reconciler.executors.machines import ENDED_AFTER_SUCCESS
from cluster_reconciler.executors.node.batch.first_process import GIVEN_BACK, UNATTENDED
from cluster_reconciler.executors.node.keeper.command import LOST_A_PROCESS
from cluster_reconciler.executors.node.machine import describe_exit_code
from cluster_reconciler.executors.node.reasons import exit_message, keeper_gone_message
from cluster_reconciler.executors.providers.common.first_process import cause_of_exit
from cluster_reconciler.executors.providers.common.resources import parse_cpus, parse_memory
from cluster_reconciler.executors.providers.kubernetes.template import load_pod_template
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
from cluster_reconciler.executors.providers.slurm.request import parse_extra_sbatch_options
from cluster_reconciler.executors.providers.ssh.host_list import check_host_count
from cluster_reconciler.messages import (
    BootstrapFailed,
    CommandStopped,
    EndCause,
    ExecutorResult,
    LeaseAbsent,
    NodeLost,
    Step,
    WaitKind,
    uncoded,
)
from tests.kits import sentences as write
from tests.kits.decider.lives_kit import gang, job
from tests.kits.sentences import CAUSE, ERROR


class Like:
    """Equals each value in whose text the regular expression is found."""

    def __init__(self, pattern):
        self.pattern = pattern

    def __eq__(self, value):
        return re.search(self.pattern, str(value)) is not None

    __hash__ = None

    def __repr__(self):
        return f"Like({self.pattern!r})"


def on(stream, writer, *arguments):
    return lambda: (writer(*arguments), stream)


def details(*lines):
    return uncoded.split_reason(write.failed_command(1, *lines)).details


TRANSIENT = Step.TRANSIENT_FAILURE
WITH_ADVICE = Like("^[^;]+$"), Like(".")
TRACEBACK = '[rank0]:   File "a.py", line 2, in step', "[rank0]:     f(x)", f"[rank0]: {ERROR}"
CONTAINER = write.note_in_containers_log

# For each reader: the situation, a writer that returns the reader's arguments, and the decision.
CASES = {
    uncoded.wait_kind_of: {
        "plug-in's queue": (write.wait_in_queue_of_plug_in, WaitKind.QUEUE),
        "rate limit": (write.wait_for_rate_limit, WaitKind.TURN),
    },
    uncoded.reason_in_queue: {"queued": (write.wait_in_queue_of_plug_in, CAUSE)},
    uncoded.event_code_from_text: {
        "silent": (lambda: write.lost(write.swarm_timeout(is_disconnected=False)), TRANSIENT),
        "disconnected": (lambda: write.lost(write.swarm_timeout(is_disconnected=True)), TRANSIENT),
        "preempted": (lambda: write.lost(write.preemption()), TRANSIENT),
        "shut down": (lambda: write.lost(write.machine_shut_down()), TRANSIENT),
        "rebooted": (lambda: write.lost(keeper_gone_message(has_booted=True)), TRANSIENT),
        "switched off": (
            lambda: write.failed(write.failure_at_stop(CommandStopped(is_off=True))),
            TRANSIENT,
        ),
        "gone": (lambda: write.failed(write.machine_not_found()), TRANSIENT),
        "gone at the stop": (
            lambda: write.failed(write.failure_at_stop(LeaseAbsent(True))),
            TRANSIENT,
        ),
        "no address": (lambda: write.failed(write.no_address()), TRANSIENT),
        "no connection": (lambda: write.failed(write.no_connection()), TRANSIENT),
        "no answer": (lambda: write.retried(write.overdue_call(not_run=False)), TRANSIENT),
        "withdrawn": (lambda: write.retried(write.overdue_call(not_run=True)), TRANSIENT),
        "stopped remote": (lambda: write.failed(write.stopped_remote_machine()), TRANSIENT),
        "stopped in a cloud": (lambda: write.failed(write.stopped_cloud_machine()), TRANSIENT),
        "stopped on SSH": (lambda: write.failed(write.stopped_ssh_machine()), TRANSIENT),
        "outputs lost": (lambda: write.failed(write.outputs_lost_with_machine()), TRANSIENT),
        "failed fetch": (lambda: write.retried(write.failed_fetch()), Step.FETCH_FAILED),
        "failed command": (lambda: write.failed(write.failed_command(1)), Step.OTHER),
    },
    uncoded.is_unknown_request_error: {"unknown": (write.unknown_request, True)},
    uncoded.is_mid_run_summary: {"not fetched": (lambda: NOT_FETCHED, True)},
    uncoded.has_hidden_texts: {"hidden": (lambda: TEXTS_HIDDEN, True)},
    uncoded.split_reason: {
        "exit": (partial(write.failed_command, 1), (Like(f"{ERROR}$"), Like("'train'"))),
    },
    uncoded.is_end_of_command: {
        "exit": (partial(describe_exit_code, 1), True),
        "signal": (partial(describe_exit_code, -9), True),
        "killed container": (write.container_killed, True),
        "wall time": (write.wall_time_stop, True),
        "lost work": (write.work_lost_at_wall_time, True),
        "preempted checks": (partial(write.preemption, "verifying"), True),
        "failed gang": (write.gang_stop, True),
        "setup": (partial(write.end_of_setup, EndCause.EXIT, CAUSE), True),
        "keeper's setup": (write.keepers_end_of_setup, True),
        "killed process": (lambda: LOST_A_PROCESS, True),
        "preemption": (write.preemption, False),
    },
    uncoded.is_unrequested_exit: {
        "exit": (partial(write.failed_command, 1), True),
        "signal": (partial(describe_exit_code, -9), True),
        "killed process": (lambda: LOST_A_PROCESS, True),
        "wall time": (write.wall_time_stop, False),
    },
    uncoded.repeats_cause: {
        "other output": (lambda: (write.failed_command(1), write.failed_command(1, "a")), True),
        "other code": (lambda: (write.failed_command(1), write.failed_command(2)), False),
    },
    uncoded.is_wall_time_stop: {
        "command": (write.wall_time_stop, True),
        "setup": (lambda: write.end_of_setup(EndCause.STOPPED, write.wall_time_stop()), True),
        "failed gang": (write.gang_stop, False),
    },
    uncoded.may_be_end_of_machine: {
        "shut down": (write.machine_shut_down, True),
        "signal": (write.keeper_signalled, True),
        "socket removed": (write.socket_removed, True),
        "keeper gone": (partial(keeper_gone_message, has_booted=False), True),
        "exit": (partial(write.failed_command, 1), False),
    },
    uncoded.is_end_after_success: {"ended": (lambda: ENDED_AFTER_SUCCESS, True)},
    uncoded.is_unattended_end: {
        "unattended": (partial(cause_of_exit, UNATTENDED), True),
        "released": (partial(cause_of_exit, GIVEN_BACK), False),
    },
    uncoded.without_reason: {
        "lost": (lambda: write.described(NodeLost(CAUSE)), Like(f"^(?!.*{CAUSE})."))
    },
    uncoded.strip_operation_prefix: {
        "result": (
            lambda: (describe(ExecutorResult("g-0", op(4, 2), LeaseAbsent(True))), str(op(4, 2))),
            Like(r"^\w\D+$"),
        ),
    },
    uncoded.cause_of_refusal: {"late report": (partial(late_report_text, CAUSE), CAUSE)},
    uncoded.format_refusal_trace_line: {
        "second failure": (
            lambda: write.late_report_line(BootstrapFailed(SESSION, write.failed_command(1))),
            Like(rf"^a failure is reported: .*{ERROR} \[refused: it has failed already]$"),
        ),
    },
    uncoded.node_in_failure: {
        "job": (partial(write.failure_of_run, job(count=2, retries=0)), "g-1"),
        "gang": (partial(write.failure_of_run, gang(retries=0)), "g-1"),
        "unconcluded gang": (write.verdict_of_unconcluded_gang, "g-1"),
    },
    uncoded.is_kept_for_outputs: {
        "unfetched": (write.machine_left_for_outputs, True),
        "running": (write.machine_left_running, False),
    },
    uncoded.gpu_device_list: {"two GPUs": (write.assigned_gpus, "0,1")},
    uncoded.is_about_offers: {
        "EC2": (partial(write.topic_of_ec2_offer, 1.0), True),
        "EC2 without price": (partial(write.topic_of_ec2_offer, None), True),
        "Vast.ai": (write.topic_of_vast_offer, True),
    },
    uncoded.command_and_output: {
        "silent": (details, ("'train'", [])),
        "two lines": (partial(details, "one", "two"), ("'train'", ["one", "two"])),
        "quoted line": (
            lambda: (details("one", ERROR), exit_message(1, 60, ERROR)),
            ("'train'", ["one"]),
        ),
    },
    uncoded.last_traceback_frame: {
        "PyTorch": (lambda: (details(*TRACEBACK), ERROR), ("a.py", "line 2, in step", "f(x)")),
    },
    uncoded.is_note_from_this_tool: {
        "keeper": (on("stderr", write.keepers_note), True),
        "full disk": (on("stdout", write.note_of_unwritten_bytes), True),
        "long backlog": (on("stdout", write.note_of_skipped_bytes), True),
        "keeper's gap": (on("stdout", write.note_of_keepers_gap), True),
        "journal's gap": (on("stdout", write.note_of_journals_gap), True),
        "unread": (lambda: (UNREAD, "stderr"), True),
        "container's gap": (on("stdout", CONTAINER, write.drop_lines), True),
        "start of log": (on("stdout", CONTAINER, write.lose_start_of_log), True),
        "middle of log": (on("stdout", CONTAINER, write.lose_middle_of_log), True),
        "before_stop": (on("stderr", CONTAINER, write.fail_before_stop), True),
    },
    uncoded.split_at_last_semicolon: {
        "refused": (write.refused_connection, WITH_ADVICE),
        "broken": (write.broken_connection, WITH_ADVICE),
        "pod template": (
            partial(write.error_of, load_pod_template, '{"kind": "Job"}'),
            WITH_ADVICE,
        ),
    },
    uncoded.split_at_first_semicolon: {
        "refused": (write.refused_connection, WITH_ADVICE),
        "allocation": (write.spent_allocation, WITH_ADVICE),
        "state folder": (write.unsafe_state_folder, WITH_ADVICE),
        "sbatch": (partial(write.error_of, parse_extra_sbatch_options, "--array=1"), WITH_ADVICE),
    },
    uncoded.strip_expected_prefix: {
        "host": (partial(write.error_of, parse_host, "a b"), Like("^a ")),
        "hosts": (partial(write.error_of, check_host_count, 10**9), Like("^at ")),
        "cpus": (partial(write.error_of, parse_cpus, "0"), Like("^a ")),
        "memory": (partial(write.error_of, parse_memory, "1k"), Like("^a ")),
        "name": (partial(write.error_of, _validate_slurm_name, "a b"), Like("^a ")),
        "sbatch": (
            partial(write.error_of, parse_extra_sbatch_options, "--array=1"),
            Like("^sbatch "),
        ),
    },
    uncoded.quoted_error: {"exit": (partial(exit_message, 1, 60, ERROR), ERROR)},
    uncoded.split_at_quoted_errors: {
        "exit": (
            partial(write.failed_command, 1),
            ["", Like(f"{ERROR}$"), "", Like("'train'"), ""],
        ),
        "signal": (partial(exit_message, -9, 60, ERROR), ["", Like(f"{ERROR}$"), ""]),
    },
}

# The texts that reach a reader only from older releases.  Today's code sends a code or a field with
# them, or no longer writes them.
OLDER_READERS = {
    uncoded.cause_in_event,
    uncoded.is_old_dropped_lines_marker,
}
OLDER_WAITS = """
    SCHEDULER NEVER_STARTS CORDONED_SLOT SLOT CORDONED_GPUS GPUS PARALLEL RESTART GANG FETCH POLL
    ATTEMPT_ID AFTER NAMED_NODES
"""
OLDER_STEPS = """
    QUEUED LEFT_QUEUE UNQUEUED MACHINE_CREATED MACHINE_REACHABLE START_BEGINS COMMAND_RUNS
    DONE_BEFORE_GANG STOPPING SETUP_BEGINS SETUP_DONE FETCHING OUTPUTS_LOST NAME_COLLISION
    NEVER_STARTS CONVERGED_WITH_JOBS
"""
OLDER_ENTRIES = {
    *(WaitKind[name] for name in OLDER_WAITS.split()),
    *(Step[name] for name in OLDER_STEPS.split()),
    "the summary was copied while the job ran, and may lack its last numbers",
}


@cache
def written(reader, situation):
    arguments = CASES[reader][situation][0]()
    return arguments if isinstance(arguments, tuple) else (arguments,)


def decision(reader, situation):
    return reader(*written(reader, situation))


@pytest.mark.parametrize(
    ("reader", "situation"),
    [(reader, situation) for reader, cases in CASES.items() for situation in cases],
    ids=lambda value: getattr(value, "__name__", value),
)
def test_a_reader_understands_the_sentence_that_is_written_today(reader, situation):
    _, expected = CASES[reader][situation]

    decided = decision(reader, situation)

    assert decided == expected, f"it has read {written(reader, situation)}"


def patterns_in(value):
    """Yield the texts in a reader and in the constants that it uses, except the older ones."""
    if inspect.isfunction(value):
        [function] = ast.parse(inspect.getsource(value)).body
        for node in (node for statement in function.body[1:] for node in ast.walk(statement)):
            if isinstance(node, ast.Constant):
                yield from patterns_in(node.value)
            elif isinstance(node, ast.Name) and re.fullmatch("_[A-Z_]+", node.id):
                yield from patterns_in(vars(uncoded)[node.id])
    elif isinstance(value, dict):
        for key in value.keys() - OLDER_ENTRIES:
            yield from patterns_in(value[key])
    elif isinstance(value, tuple):
        for item in value:
            yield from patterns_in(item)
    elif isinstance(value, str | re.Pattern) and value not in OLDER_ENTRIES:
        yield getattr(value, "pattern", value)


def phrases_in(reader):
    """Return the runs of words that the reader looks for.  Each alternative has its own."""
    texts = (re.sub(r"\\.|(?<!\\)\[[^]]*]", "|", pattern) for pattern in patterns_in(reader))
    return {phrase for text in texts for phrase in re.findall(r"\w[\w`' ,-]*\w", text)}


def test_each_reader_and_each_of_its_phrases_has_a_case_or_is_declared_older():
    functions = inspect.getmembers(uncoded, inspect.isfunction)
    readers = {function for _, function in functions if function.__module__ == uncoded.__name__}

    untested = [
        (reader.__name__, phrase)
        for reader, cases in CASES.items()
        for phrase in phrases_in(reader)
        if not any(phrase in f"{written(reader, one)} {decision(reader, one)}" for one in cases)
    ]

    assert readers == CASES.keys() | OLDER_READERS
    assert untested == []
