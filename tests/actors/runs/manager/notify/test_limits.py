"""How often a run's notifications come, on a clock that the tests step."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.api.reports import (
    NodeView,
    RunInfo,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.runs.manager.notify.alerts import AlertBuilder, budget_alerts
from cluster_reconciler.actors.runs.manager.notify.deduplication import AlertDeduplicator
from cluster_reconciler.actors.runs.manager.notify.notification import (
    Alert,
    escape_for_chat,
    notification_of,
)
from cluster_reconciler.executors.redaction.login_prompts import quote_prompt
from tests.kits.login_program import CODE, PROMPT, URL

START = datetime(2030, 1, 1, tzinfo=UTC)
RUN = RunInfo("job", "", "", "running", 1)


class Night:
    def __init__(self):
        self.minute, self.deduplicator, self.alerts, self.told = (
            0,
            AlertDeduplicator(),
            AlertBuilder(),
            [],
        )

    @property
    def now(self):
        return START + timedelta(minutes=self.minute)

    def hear(self, kind, node="w-0"):
        self.alerts.record_event(ClusterEvent(self.now, kind, node, 1, "exited with code 1"))

    def check_alerts(self, *nodes, blocked=None, silent=(), warnings=()):
        """And then a minute passes."""
        status = RunStatus(RUN, self.now, nodes=nodes, silent_hosts=silent, warnings=warnings)
        found = self.alerts.current_alerts(status, (), blocked)
        passed = self.deduplicator.filter_alerts(found, self.now)
        self.told += [(self.minute, alert.event, sum(held.values())) for alert, held in passed]
        self.minute += 1

    def take_over(self):
        self.deduplicator = msgspec.json.decode(
            msgspec.json.encode(self.deduplicator), type=AlertDeduplicator
        )
        self.deduplicator.note_reconciler_restart(self.now)
        self.alerts = AlertBuilder()


def node(number=0, state="running", **more):
    return NodeView(f"w-{number}", "w", "process", state, **more)


def test_a_day_of_crashes_gives_a_few_notifications_that_count_them_all():
    night = Night()
    for _ in range(24 * 60):
        night.hear(EventKind.FAILED)
        night.check_alerts(node())

    [(last, held)] = night.deduplicator.filter_final_alerts([Alert("failed", ("",), {"": 1})])

    assert [minute for minute, _, _ in night.told] == [2, 12, 32, 72, 152, 312, 632, 992, 1352]
    first, own = 3, len(night.told) - 1
    assert first + own + sum(held for _, _, held in night.told) + held["crash_loop"] == 24 * 60
    assert (last.event, night.deduplicator.suppressed_counts) == ("failed", {})


def test_the_notification_backoff_resets_after_a_quiet_period():
    night = Night()
    for minute in range(700):
        if minute < 40 or minute >= 660:
            night.hear(EventKind.FAILED)
        night.check_alerts(node())
    assert [minute for minute, _, _ in night.told][-3:] == [662, 672, 692]


@pytest.mark.parametrize("end", ["given up", "stopped"])
def test_a_crash_loop_that_has_ended_causes_no_further_notification(
    end,
):
    # given a crash loop that was told of, and has ended
    night = Night()
    for _ in range(3):
        night.hear(EventKind.FAILED)
    night.check_alerts(node())
    if end == "given up":
        night.hear(EventKind.FAILED)
        night.hear(EventKind.GIVEN_UP)
        night.check_alerts(node())  # The status may be older than the events.
    night.check_alerts(node(state="stopped") if end == "stopped" else node(result="failed"))

    # when the node runs again, and does not fail
    for _ in range(20):
        night.check_alerts(node())

    # then
    assert (night.told, night.deduplicator.suppressed_counts) == ([(0, "crash_loop", 0)], {})


def test_a_second_crash_loop_does_not_count_the_failures_of_the_first():
    night = Night()
    for minute in range(200):
        if minute % 25 == 0:
            night.hear(EventKind.FAILED)
        night.check_alerts(node())
    assert (
        sum(held for _, _, held in night.told) + sum(night.deduplicator.suppressed_counts.values())
        <= 200 // 25
    )


def test_a_notification_says_how_many_repeated_alerts_were_suppressed_before_it():
    held = {"crash_loop": 4, "job_failed": 1}
    sent = notification_of(Alert("stopped", ("ended",)), RUN, START, held)
    assert sent.message.endswith("to limit repeats: 4 failed starts, 1 failed job")
    assert sent.held_back == 5


def test_infrequent_failures_trigger_no_crash_loop_notification():
    night = Night()
    for minute in range(600):
        if minute % 40 == 0:
            night.hear(EventKind.FAILED)
        night.check_alerts(node())
    assert night.told == []


def test_a_sweep_in_which_a_thousand_tasks_fail_gives_a_few_notifications():
    night = Night()
    tasks = [node(number, "queued", is_job=True) for number in range(1001)]
    for first in range(0, 1000, 25):
        for number in range(first, first + 25):
            tasks[number] = node(number, "failed", is_job=True, result="failed")
        night.check_alerts(*tasks)
    assert night.told == [(0, "job_failed", 0), (10, "job_failed", 225), (30, "job_failed", 475)]


def test_a_node_that_stays_idle_causes_only_one_notification_even_across_a_reconciler_restart():
    night = Night()
    for minute in range(200):
        if minute == 100:
            night.take_over()
        night.check_alerts(node(is_idle=not 100 <= minute < 106))
    assert night.told == [(0, "idle", 0)]


def test_a_problem_that_clears_and_returns_causes_a_second_notification_only_after_the_backoff():
    night = Night()
    for minute in range(20):
        night.check_alerts(node(), blocked=None if minute == 3 else "no credit")
    assert night.told == [(0, "no_machines", 0), (10, "no_machines", 1)]


def test_a_long_host_outage_causes_one_notification_and_a_short_outage_causes_none():
    night = Night()
    for minute in range(200):
        is_silent = minute < 8 or minute >= 20
        night.check_alerts(node(), silent=("gpu1 does not answer",) if is_silent else ())
    assert night.told == [(30, "stalled", 0)]


def test_a_login_that_stays_needed_gives_one_notification_although_its_code_changes():
    night = Night()
    for minute in range(60):
        warning = f"it waits for a login: {quote_prompt(f'{PROMPT}code: {minute}')}"
        night.check_alerts(node(), warnings=(warning,) if minute == 0 or minute >= 5 else ())
    assert night.told == [(6, "stalled", 0)]


def test_a_notification_says_that_a_login_is_needed_but_has_no_part_of_the_prompt():
    cause = f"it waits for a login: {quote_prompt(PROMPT)}; log in"

    sent = notification_of(Alert("machines_left", (cause,), left=(cause,)), RUN, START)

    assert sent.message == "job: it waits for a login: (its prompt is not sent); log in"
    assert not any(part.encode() in msgspec.json.encode(sent) for part in (CODE, URL))


def test_a_notification_is_sent_mid_run_when_a_paid_machine_cannot_be_destroyed():
    night = Night()
    night.hear(EventKind.DELETING)
    for _ in range(30):
        night.hear(EventKind.RETRY)
        night.check_alerts(node(state="stopping", price=0.5))
    assert night.told == [(4, "machines_left", 0)]


@pytest.mark.parametrize(("hours", "minutes_before"), [(25, 300), (3, 60), (1, 30)])
def test_the_low_budget_notification_is_sent_early_enough_for_the_user_to_increase_the_budget(
    hours, minutes_before
):
    def told(minutes):
        spend = SpendView(0.0, 1.0, 1, budget_total=hours, stops_in=minutes * 60.0)
        return [alert.event for alert in budget_alerts(spend)]

    assert (told(minutes_before + 1), told(minutes_before)) == ([], ["budget_low"])


def test_the_end_of_the_rentals_and_the_later_end_of_the_run_are_each_sent_once():
    deduplicator = AlertDeduplicator()

    def told(is_spent):
        spend = SpendView(1.0, 0, 0, budget_total=1, is_spent=is_spent, rentals_ended=True)
        return len([*deduplicator.filter_alerts(budget_alerts(spend), START)])

    assert [told(False), told(False), told(True), told(True)] == [1, 0, 1, 0]


def test_the_low_budget_notification_is_sent_once_and_again_as_soon_as_the_total_budget_changes():
    deduplicator = AlertDeduplicator()

    def told(total, stops_in=1.0):
        spend = SpendView(0.0, 1.0, 1, budget_total=total, stops_in=stops_in)
        return len([*deduplicator.filter_alerts(budget_alerts(spend), START)])

    assert [told(1), told(1), told(1, stops_in=None), told(1), told(2)] == [1, 0, 0, 0, 1]


@pytest.mark.parametrize("said", ["<@U1> <!here> <#C1> @here <@&1> &lt;", "&" * 3000, "😀" * 1500])
def test_chat_notifications_escape_user_mentions_and_fit_the_length_limit(said):
    text = escape_for_chat(said)
    assert not {*"<>"} & {*text}
    assert text.count("@") == text.count("@\u200b")
    assert 0 < len(text.encode("utf-16-le")) <= 2 * 2000
