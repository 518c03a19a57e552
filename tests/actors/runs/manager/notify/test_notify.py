"""Notifications of real runs, to real commands and to a webhook on loopback."""

import json
import os
import shlex
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, load_shape
from cluster_reconciler.actors.runs.control.api.reports import RunInfo
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.manager.notify import delivery, notifier, outbox
from cluster_reconciler.actors.runs.manager.notify.delivery import DeliveryFailure, deliver
from cluster_reconciler.actors.runs.manager.notify.notification import Alert, notification_of
from cluster_reconciler.actors.runtime.monitors import usage
from tests.kits.control.customer import JOB, SERVICE, shop  # noqa: F401  # a fixture
from tests.kits.process.process_kit import paths_under
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.webhook import TOKEN, webhook

pytestmark = pytest.mark.process


TO_FILE = 'notify = "cat >> notifications"'
QUICK = 'command = "true"\nrestart = "never"'


@pytest.fixture
def hook(monkeypatch):
    with webhook() as server:
        monkeypatch.setenv("HOOK", server.url)
        monkeypatch.setenv("no_proxy", "*")
        yield server


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(notifier, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(notifier, "CHECK_INTERVAL_MAX_S", 0.05)
    monkeypatch.setattr(outbox, "PAUSES_S", (0.01, 0.01, 0.01))


def write(user, notify, group):
    (user.folder / "cluster.toml").write_text(
        f'name = "job"\n{notify}\nretry.initial_delay = "20ms"\n[groups.w]\n{group}\n'
    )


def add_notify(user, notify=TO_FILE):
    file = user.folder / "cluster.toml"
    file.write_text(f"{notify}\n{file.read_text()}")


def notifications(user):
    file = user.folder / "notifications"
    return [*map(json.loads, file.read_text().split("\n")[:-1])] if file.exists() else []


def events(user):
    return [notification["event"] for notification in notifications(user)]


def await_notification(user, event):
    until(lambda: event in events(user), lambda: notifications(user))
    return notifications(user)[events(user).index(event)]


def stored_text():
    files = paths_under(os.environ["XDG_STATE_HOME"], "*")
    return "".join(file.read_text(errors="replace") for file in files if file.is_file())


def tried(user, notify):
    write(user, notify, QUICK)
    file, run = load_shape("cluster.toml"), RunInfo("job", "", "", "ended", None)
    notification = notification_of(Alert("test", ("hello",)), run, datetime.now(UTC))
    return deliver(file.notify[0], notification, file)


def is_gone(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "Z"
    except OSError:
        return True


def test_a_sweep_ends_with_one_notification_that_says_where_its_outputs_are(user, hook):
    # given a command that looks at the outputs, and a webhook that fails at first
    both = 'notify = ["env:HOOK", "ls outputs > seen; cat >> notifications"]'
    write(user, both, 'count = 3\ncommand = "echo 1 > out"\nrestart = "never"\noutputs = ["out"]')
    hook.answers = [503]

    # when `up` has returned
    user("up")

    # then both have the notification, which came after the outputs
    [notification] = notifications(user)
    assert hook.got == [notification, notification]
    assert notification["text"] == f"job: 3 of 3 jobs succeeded\noutputs: {user.folder}/outputs"
    assert (notification["event"], notification["jobs"], notification["succeeded"]) == (
        "succeeded",
        3,
        3,
    )
    assert (user.folder / "seen").read_text().split() == ["w-0", "w-1", "w-2"]
    assert hook.headers[0]["Content-Type"] == "application/json"


def test_a_failure_notification_has_the_cause_but_no_secrets_or_chat_mentions(user, monkeypatch):
    # given a job that prints its secret, mentions and shell syntax
    monkeypatch.setenv("KEY", "opensesame")
    (user.folder / "said").write_text("<!channel> @everyone $(touch hit) `touch hit`\n")
    target = """--notify 'cat >> notifications; echo "$CLUSTER_RECONCILER_MESSAGE" > message'"""

    # when it fails
    user(f"run --secret KEY {target} -- sh -c 'cat said; echo key $KEY; exit 3'", 5)

    # then
    [notification] = notifications(user)
    assert (notification["event"], notification["nodes"], notification["failed"]) == (
        "failed",
        ["job-0"],
        1,
    )
    assert "job-0: exited with code 3" in notification["message"]
    assert "<!channel> @everyone" in notification["message"]
    assert "&lt;\u200b!channel&gt; @\u200beveryone" in notification["text"]
    assert "key ***" in notification["text"]
    assert "opensesame" not in str(notification)
    assert (user.folder / "message").read_text() == notification["message"] + "\n"
    assert not (user.folder / "hit").exists()


def test_a_notification_shows_a_traceback_line_by_line_and_its_error_once(user):
    (user.folder / "t.py").write_text("losses = {}\nprint(losses['val'] + 1)\n")
    script = shlex.join([sys.executable, "t.py"])
    write(user, TO_FILE, f'copy = "."\ncommand = "{script}"\nrestart = "never"')

    user("up", 5)

    [sent] = notifications(user)
    _head, cause, command, *output = sent["message"].split("\n")
    assert (sent["type"], cause) == ("notification", "w-0: exited with code 1: KeyError: 'val'")
    assert command == f"command: {script!r}"
    assert output[:2] == ["output:", "  Traceback (most recent call last):"]
    assert output[2].startswith('    File "…/')
    assert output[3:] == ["      print(losses['val'] + 1)"]


def test_a_notify_command_is_killed_at_its_timeout_even_without_a_reconciler(tmp_path):
    words = *delivery._LIMITED, "0.3", "sleep 300 & wait"
    # The pipe closes only when the child has ended too.
    ended = subprocess.run(
        words,
        cwd=tmp_path,
        start_new_session=True,
        stdout=subprocess.PIPE,
        timeout=DEADLINE_S,
        check=False,
    )
    assert ended.returncode == -signal.SIGKILL


def test_a_notify_command_killed_by_a_signal_reports_the_signal(user):
    assert tried(user, 'notify = "kill $$"') == DeliveryFailure("it was ended by signal 15")


def test_a_notify_command_runs_after_the_project_folder_was_moved(user):
    write(user, f'notify = ["cat >> {user.folder}/notifications", "cat > lost"]', QUICK)
    file = replace(load_shape("cluster.toml"), file=str(user.folder / "moved" / "cluster.toml"))
    sent = notification_of(Alert("test", ("",)), RunInfo("", "", "", "ended", 1), datetime.now(UTC))

    works, needs_folder = (deliver(target, sent, file) for target in file.notify)

    assert (works, events(user)) == (None, ["test"])
    assert "moved is gone" in needs_folder.cause


def test_a_failing_notify_command_causes_a_warning_but_does_not_fail_the_run(user):
    targets = '[{ command = "cat >> notifications", on = ["failed"] }, "echo no mail >&2; exit 7"]'
    write(user, f"notify = {targets}", QUICK)

    said = user("up")

    assert notifications(user) == []
    warning = (
        "the command of notify[1] did not receive the notification `succeeded`: "
        "it exited with code 7"
    )
    assert f"{warning}: no mail" in said
    assert warning in user("events")


def test_a_cluster_started_from_python_sends_a_notification_each_time_its_jobs_finish(user):
    write(user, TO_FILE, QUICK)
    with Cluster.from_file("cluster.toml") as cluster:
        await_notification(user, "succeeded")
        cluster.restart("w")
        until(lambda: len(notifications(user)) == 2)
    assert events(user) == ["succeeded", "succeeded"]


def test_repeated_crash_loop_alerts_are_suppressed_and_counted_in_the_runs_final_notification(user):
    # given a service that crashes, and that was told of
    write(user, TO_FILE, 'command = "echo broken; exit 1"')
    with Cluster.from_file("cluster.toml", serve=True) as cluster:
        first = await_notification(user, "crash_loop")

        # when it goes on crashing
        stored = find_run(None).path / notifier.FILE
        until(lambda: json.loads(stored.read_text())["flood"]["gates"]["crash_loop"]["held"])
        assert cluster.status().nodes[0].restarts >= 3

    # then
    assert "w-0 keeps failing" in first["message"]
    assert "broken" in first["message"]
    assert events(user) == ["crash_loop", "stopped"]
    assert notifications(user)[1]["held_back"] >= 1


def test_a_hanging_notify_command_is_killed_with_its_children(user):
    line = "sleep 300 & echo $! > child; wait"
    write(user, f'notify = "{line}"', QUICK)
    file, child = load_shape("cluster.toml"), user.folder / "child"
    notification = notification_of(
        Alert("test", ("x" * 500,) * 100), RunInfo("", "", "", "ended", 1), datetime.now(UTC)
    )

    failure = deliver(
        file.notify[0], notification, file, lambda: child.exists() and bool(child.read_text())
    )

    assert "was killed" in failure.cause
    until(lambda: is_gone(int(child.read_text())))
    late = tried(user, 'notify = { command = "sleep 300", timeout = "50ms" }')
    assert late == DeliveryFailure("it was killed, because it had not ended within 50ms")


def test_a_slowly_responding_webhook_is_disconnected_at_the_timeout(user, hook):
    hook.answers = ["drips"]
    failure = tried(user, 'notify = { url = "env:HOOK", timeout = "2s" }')
    assert failure == DeliveryFailure("it has not answered within 2s", may_pass=True)
    until(lambda: hook.hung_up.is_set() or not hook.got)


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        (302, DeliveryFailure("it answered 302 Found, and redirects are not followed")),
        (404, DeliveryFailure("it answered 404 Not Found")),
        (429, DeliveryFailure("it answered 429 Too Many Requests", may_pass=True)),
    ],
)
def test_a_webhook_http_error_is_reported_without_the_url(user, hook, monkeypatch, answer, failure):
    monkeypatch.setenv("HOOK", hook.url.replace("//", "//ada:a%20b@"))
    hook.answers = [answer]
    assert tried(user, 'notify = "env:HOOK"') == failure
    assert [one["Authorization"] for one in hook.headers] == ["Basic YWRhOmEgYg=="]


def test_doctor_command_checks_notify_targets_and_sends_a_test_only_when_asked(
    user, hook, monkeypatch
):
    write(user, 'notify = ["env:HOOK", { command = "cat >> notifications", on = ["idle"] }]', QUICK)
    assert "`doctor --notify` sends a test notification" in user("doctor")
    assert (hook.got, notifications(user)) == ([], [])

    hook.answers = [403]
    said = user("doctor --notify", 1)
    assert "the webhook env:HOOK did not receive the test notification: it answered 403" in said
    assert hook.events == events(user) == ["test"]

    monkeypatch.delenv("HOOK")
    assert user("doctor", 1).count("the variable HOOK is not set") == 1


def test_apply_command_adds_a_webhook_without_showing_or_storing_its_url(user, hook):
    # given a run without `notify`
    user.write(count=1)
    user("up -d --trace trace")
    nodes = user.commands(1)

    # when a webhook is added, and a change that cannot work follows
    top = f'name = "job"\nnotify = {{ url = "{hook.url}", on = ["stalled"] }}'
    user.write(count=1, top=top)
    said = user("apply --yes")
    assert "1 kept" in said
    assert '~ notify[0].url: nothing -> "***' in said
    assert user.commands(1) == nodes
    hook.answers = [404]
    user.write(top=top, more="max_unavailable = 1")
    user("apply --yes")
    user.write(top=top, command="exit 1", more="max_unavailable = 1")
    said += user("apply --yes --no-wait")

    # then the stall is told, and the webhook's refusal is a warning
    until(lambda: "answered 404" in str(user.json("status")["warnings"]))
    assert "the change of w is stalled" in hook.got[0]["text"]
    assert user.json("status")["differences"] == []
    said += user("status") + user("events")
    assert TOKEN not in said + stored_text() + (user.folder / "trace").read_text(errors="replace")

    # and it ends with its target
    user.write(command="exit 1", more="max_unavailable = 1")
    user("apply --yes --no-wait")
    assert "answered 404" not in str(user.json("status")["warnings"])
    user("down")


def test_a_new_reconciler_resends_only_undelivered_notifications(user, hook):
    # given a reconciler that is killed while a webhook does not answer
    write(user, 'notify = [{ url = "env:HOOK", timeout = "1m" }, "cat >> notifications"]', QUICK)
    hook.answers = ["drips"]
    user("up -d --keep")
    stored = find_run(None).path / notifier.FILE

    def waiting():
        return sum(map(len, json.loads(stored.read_text())["waiting"].values()))

    until(lambda: hook.got and waiting() == 1)
    user.kill()

    # when others take the run over, and end it
    user("up -d")
    until(lambda: waiting() == 0)
    user.kill()
    user("down")

    # then
    assert events(user) == ["succeeded"]
    assert hook.got == notifications(user) * 2


def test_down_command_notifies_the_shape_files_webhook_even_if_the_reconciler_is_dead(user, hook):
    write(user, f'notify = "{hook.url}"', JOB)
    user("up -d")
    user.kill(signal.SIGTERM)

    user("down")

    assert hook.events == ["stopped"]
    assert "the run was ended; 0 of 1 job succeeded" in hook.got[0]["text"]


def test_a_notification_is_sent_when_the_budget_runs_low_and_again_when_it_is_spent(user, shop):  # noqa: F811
    shop.knobs(price=3600)
    shop.write(JOB, count=1, budget="total = 4")
    add_notify(user)

    user("up --yes", 6)

    assert events(user) == ["budget_low", "budget_spent", "stopped"]
    assert "raise budget.total and run `apply`" in notifications(user)[0]["text"]
    assert notifications(user)[1]["spend"]["budget_total"] == 4


def test_a_run_that_gets_no_machines_sends_a_notification_with_the_cause(user, shop):  # noqa: F811
    shop.knobs(quota=0)
    add_notify(user)
    user("up --yes", 2)
    assert events(user) == ["no_machines"]
    assert "the quota is used up" in notifications(user)[0]["text"]


def test_a_notification_is_sent_when_machines_survive_shutdown_and_again_when_they_are_removed(
    user,
    shop,  # noqa: F811
):
    # given a machine that outlasts the drain
    shop.write(count=1)
    add_notify(user)
    user("up -d --yes --drain-timeout 500ms")
    shop.knobs(undeletable="w")
    user("down", 1)
    left = await_notification(user, "machines_left")
    assert "its machines bill $0.50 per hour" in left["text"]
    assert len(left["left"]) == 1

    # when it can be removed at last
    shop.knobs()

    # then
    assert "its machines are gone" in await_notification(user, "stopped")["text"]
    assert events(user) == ["machines_left", "stopped"]


def test_a_hanging_gang_scheduled_job_causes_one_idle_notification_and_keeps_running(
    user, monkeypatch
):
    monkeypatch.setattr(usage, "IDLE_AFTER", timedelta(0))
    Path("cluster.toml").write_text(
        "[groups.w]\ncount = 2\ntogether = true\nrestart = 'never'\n"
        "command = 'echo step 1; exec sleep 1000'\n"
    )
    add_notify(user)
    with Cluster.from_file("cluster.toml") as cluster:
        assert "w-1 are idle, with no output for" in await_notification(user, "idle")["text"]
        nodes = cluster.status().nodes

    assert [(node.ready, node.restarts) for node in nodes] == [(True, 0)] * 2
    assert events(user).count("idle") == 1


def test_an_idle_paid_machine_sends_a_notification_with_its_price(user, shop, monkeypatch):  # noqa: F811
    monkeypatch.setattr(usage, "IDLE_AFTER", timedelta(0))
    shop.write(SERVICE, count=1)
    add_notify(user)
    with Cluster.from_file("cluster.toml"):
        assert "w-0 is idle, at $0.50 per hour" in await_notification(user, "idle")["text"]
