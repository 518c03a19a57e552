"""What older reconcilers, keepers and plug-ins say gets its code as it comes in."""

import pickle

import msgspec
import pytest

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunEvent
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Step, WaitKind
from cluster_reconciler.messages.uncoded import command_and_output, split_reason

NODE = {"node": "a-0", "group": "a", "provider": "lab", "state": "starting"}
EVENT = {"type": "run_event", "at": "2026-01-01T00:00:00Z", "node": "a-0", "attempt": 1}


def decoded(kind, fields):
    return msgspec.json.decode(msgspec.json.encode(fields), type=kind)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (None, None),
        ("the scheduler: Slurm job 7 is queued (Priority)", WaitKind.QUEUE),
        ("the scheduler: the volumes of its pod", WaitKind.SCHEDULER),
        ("a change, since its machine cannot start: no image", WaitKind.NEVER_STARTS),
        ("a free place: all places are taken on gpu1", WaitKind.SLOT),
        ("a free place: gpu1 is cordoned; `hosts resume gpu1` ends that", WaitKind.CORDONED_SLOT),
        ("2 free A100 GPUs (0 is used)", WaitKind.GPUS),
        ("1 free GPU (gpu1 is cordoned; `hosts resume gpu1` ends that)", WaitKind.CORDONED_GPUS),
        ("its turn (parallel = 2)", WaitKind.PARALLEL),
        ("its turn to be replaced", WaitKind.TURN),
        ("its restart after a failure", WaitKind.RESTART),
        ("its gang: a-1 must get a machine", WaitKind.GANG),
        ("the fetch of its outputs: 1 MB", WaitKind.FETCH),
        ("the next try", WaitKind.POLL),
        ("prepare to succeed", WaitKind.AFTER),
        ("db-0 to be running", WaitKind.NAMED_NODES),
        ("its ready command to succeed", WaitKind.OTHER),
    ],
)
def test_decoding_an_old_node_status_infers_the_wait_kind_field_from_the_waits_for_text(text, kind):
    assert decoded(NodeView, NODE | {"waits_for": text}).wait_kind == kind


@pytest.mark.parametrize(
    ("kind", "text", "step"),
    [
        ("stage", "queued: it waits for its turn", Step.QUEUED),
        ("stage", "its turn has come", Step.LEFT_QUEUE),
        ("stage", "no longer queued: removed", Step.UNQUEUED),
        ("stage", "its machine has no address yet", Step.MACHINE_CREATED),
        ("stage", "its machine can be reached", Step.MACHINE_REACHABLE),
        ("stage", "its start begins", Step.START_BEGINS),
        ("stage", "its command runs", Step.COMMAND_RUNS),
        ("stage", "its command has exited with code 0", Step.DONE_BEFORE_GANG),
        ("stage", "stopping its command", Step.STOPPING),
        ("progress", "stopping its command: a-1 has failed", Step.STOPPING),
        ("progress", "running its setup", Step.SETUP_BEGINS),
        ("progress", "its setup is done after 2 s", Step.SETUP_DONE),
        ("progress", "fetching its outputs: 1 MB", Step.FETCHING),
        ("retry", "its outputs cannot be fetched: no space", Step.FETCH_FAILED),
        ("warning", "its outputs were not fetched: no space", Step.OUTPUTS_LOST),
        ("failed", "failed: no heartbeat for 30 s", Step.TRANSIENT_FAILURE),
        (
            "converged",
            "2 nodes are running, queued or done (generation 1)",
            Step.CONVERGED_WITH_JOBS,
        ),
        ("failed", "exited with code 1: its outputs were not fetched: ", Step.OTHER),
    ],
)
def test_decoding_an_event_from_an_older_release_infers_its_step_field_from_the_message_text(
    kind, text, step
):
    assert decoded(RunEvent, EVENT | {"kind": kind, "text": text}).step == step


@pytest.mark.parametrize("text", ["busy", "busy, next try in 2 s", "busy (restart 3 in 8 s)"])
def test_decoding_an_old_failure_event_infers_its_cause_field_from_the_message_text(text):
    assert decoded(RunEvent, EVENT | {"kind": "failed", "text": text}).cause == "busy"


@pytest.mark.parametrize("code", ["other", "of_a_later_release"])
def test_decoding_a_status_or_event_does_not_overwrite_fields_with_values_guessed_from_its_text(
    code,
):
    node = decoded(NodeView, NODE | {"waits_for": "its gang", "wait_kind": code})
    event = decoded(RunEvent, EVENT | {"kind": "stage", "text": "its start begins", "step": code})
    assert (node.wait_kind, event.step) == (code, code)


@pytest.mark.parametrize(
    ("details", "parts"),
    [
        ("", ("", [])),
        ("; its command: train; it printed nothing", ("train", [])),
        ("; its command: train; its last output: one | two", ("train", ["one", "two"])),
    ],
)
def test_a_failure_message_can_be_parsed_into_its_cause_command_and_last_output(details, parts):
    assert split_reason(f"exited with code 1{details}") == ("exited with code 1", details)
    assert command_and_output(details) == parts


@pytest.mark.parametrize(
    ("error", "text", "parts"),
    [
        (
            ProviderError("no key", advice="set one; or log in"),
            "no key; set one; or log in",
            ("no key", "set one; or log in"),
        ),
        (ProviderError("no key; set one"), "no key; set one", ("no key", "set one")),
        (ProviderError("no key"), "no key", ("no key", "")),
    ],
)
def test_a_provider_error_splits_into_cause_and_advice_even_after_pickling(error, text, parts):
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), copy.error.reason, copy.cause_and_advice()) == (text, text, parts)
