"""The kit catches each fault by its law alone, says what is wrong, and leaves no machine."""

import threading
from types import SimpleNamespace
from unittest import SkipTest

import pytest
from msgspec.structs import replace

from cluster_reconciler.executors.conformance import LAWS, LawBroken, calls, check
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.conformance import broken_processes
from tests.kits.conformance.broken_processes import BROKEN_PROCESSES
from tests.kits.conformance.cloud import Cloud, Lawful
from tests.kits.conformance.lives import WithLives
from tests.kits.conformance.matrix import BROKEN, TAGS, outcome
from tests.kits.waiting import DEADLINE_S

ADOPTED = "a_lost_reply_is_adopted"


def test_a_correct_provider_passes_every_applicable_conformance_check():
    held = {law for law in LAWS if outcome(law, Cloud().subject(WithLives)) == "holds"}

    assert held == BROKEN.keys() == LAWS.keys() - {TAGS, *BROKEN_PROCESSES}


@pytest.mark.process
@pytest.mark.parametrize("law", BROKEN_PROCESSES)
def test_a_provider_that_mishandles_exec_or_stop_requests_fails_the_matching_conformance_check(
    law, tmp_path
):
    assert outcome(law, broken_processes.subject(BROKEN_PROCESSES[law], tmp_path)) == "BROKEN"


@pytest.mark.process
@pytest.mark.parametrize(
    "law",
    [
        "the_main_process_gets_the_stop_signal_first",
        "before_stop_runs_once_before_the_signal",
        "the_signal_follows_a_failed_before_stop",
        "a_before_stop_that_hangs_leaves_time_for_the_signal",
    ],
)
def test_conformance_checks_of_graceful_stops_are_skipped_if_the_provider_drops_shutdown_output(
    law, tmp_path
):
    subject = broken_processes.subject(broken_processes.DropsOutputDuringAStop, tmp_path)

    with pytest.raises(SkipTest, match="drops what a node prints"):
        check(law, replace(subject, time_limit=DEADLINE_S))


def test_conformance_checks_of_restarts_and_outputs_are_skipped_if_the_provider_lacks_them():
    cloud, laws = Cloud(), [law for law, one in BROKEN.items() if issubclass(one, WithLives)]

    assert {outcome(law, cloud.subject(Lawful)) for law in laws} == {"skipped"}
    assert not cloud.ever


@pytest.mark.slow
@pytest.mark.parametrize("law", BROKEN)
def test_each_broken_provider_fails_only_the_conformance_check_for_its_bug(law, monkeypatch):
    def at_once(target, args, **_):
        return SimpleNamespace(start=lambda: target(*args))

    if law != "creates_may_run_at_once":  # A thread for each call would take most of the time.
        monkeypatch.setattr(calls, "threading", SimpleNamespace(Thread=at_once))
    clouds = {name: Cloud() for name in LAWS}

    outcomes = {name: outcome(name, clouds[name].subject(BROKEN[law])) for name in LAWS}

    assert [name for name in LAWS if outcomes[name] == "BROKEN"] == [law]
    assert [name for name, cloud in clouds.items() if cloud.machines or cloud.most > 3] == []
    assert all(one.closed for cloud in clouds.values() for one in cloud.objects)


@pytest.mark.parametrize(
    ("answer", "told"),
    [(lambda: 1 / 0, "raised ZeroDivisionError"), (lambda: "m1", "expected LeaseCreated")],
)
def test_conformance_check_destroys_the_machine_of_a_failed_create(answer, told):
    class Failing(Lawful):
        def create_lease(self, identity, spec):
            self.make(identity)
            return answer()

    cloud = Cloud()

    with pytest.raises(LawBroken, match=f"create_lease .*{told}.*\nLaw: a lost reply is adopted"):
        check(ADOPTED, cloud.subject(Failing))
    assert cloud.ever and not cloud.machines


@pytest.mark.parametrize(
    "law", ["an_exit_code_is_that_of_the_command", "an_ended_command_is_not_run_again"]
)
def test_conformance_checks_that_need_exit_codes_are_skipped_for_a_provider_that_reports_none(law):
    class WithoutCodes(BROKEN[law]):
        def launch(self, boot, context):
            def report(one):
                context.report(replace(one, exit_code=None) if hasattr(one, "exit_code") else one)

            super().launch(boot, replace(context, report=report))

    assert outcome(law, Cloud().subject(WithoutCodes)) == "skipped"


def test_conformance_check_fails_a_hanging_create_and_warns_of_a_possible_leftover_machine():
    released = threading.Event()

    class Hanging(Lawful):
        def create_lease(self, identity, spec):
            self.cloud.sleep(6)
            released.wait(DEADLINE_S)

    with pytest.raises(LawBroken, match=r"(?s)has not returned.*still runs.*remove them by hand"):
        check(ADOPTED, Cloud().subject(Hanging))
    released.set()


def test_ctrl_c_during_a_conformance_check_leaves_no_machine():
    def interrupt():
        raise KeyboardInterrupt

    cloud = Cloud()
    cloud.later(0, interrupt)

    with pytest.raises(KeyboardInterrupt):
        check(ADOPTED, cloud.subject(Lawful))
    assert cloud.ever and not cloud.machines


def test_conformance_check_fails_and_names_a_machine_that_survives_its_destroy():
    class Lying(Lawful):
        def destroy_lease(self, identity, handle):
            return True

    with pytest.raises(LawBroken, match=r"still listed: m1; machines of run \d+ may be left"):
        check(ADOPTED, Cloud().subject(Lying))


@pytest.mark.slow
def test_conformance_check_never_destroys_another_runs_machine_even_if_wrongly_listed():
    class Lax(Lawful):
        def list_leases(self, run):
            return [ListedLease(replace(m.identity, run_id=run), m.lease) for m in self.shown()]

    cloud = Cloud()
    other = Lawful(cloud).make(AttemptIdentity(1, "w-0", 1))

    for law in LAWS:
        outcome(law, cloud.subject(Lax))

    assert list(cloud.machines.values()) == [other]


def test_a_conformance_check_that_cannot_run_is_skipped_with_the_reason():
    subject = Cloud().subject(Lawful, skip={ADOPTED: "not today"})
    one = subject.make()

    with pytest.raises(SkipTest, match="not today"):
        check(ADOPTED, subject)
    with pytest.raises(SkipTest, match="cannot see the node"):
        check("cancel_ends_every_process", replace(subject, has_process=lambda text: False))
    with pytest.raises(SkipTest, match="requires a second provider object"):
        check("a_new_object_finds_the_old_machines", replace(subject, make=lambda: one))


def test_conformance_kit_rejects_an_unknown_check_name_or_a_provider_factory_that_returns_none():
    with pytest.raises(ValueError, match="there is no conformance check 'typo'"):
        check(ADOPTED, Cloud().subject(Lawful, skip={"typo": "why"}))
    with pytest.raises(TypeError, match=r"must supply .*; found NoneType"):
        check(ADOPTED, lambda: None)
