"""Prices, budgets and refusals at the command line, with a plug-in that sells this machine."""

import re
import signal
from itertools import repeat

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group, connect
from cluster_reconciler.actors.runs.control.api.leaving import managed_run_power_off_advice
from cluster_reconciler.actors.runs.control.errors import OutOfBudget
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.manager.costs import uploads
from cluster_reconciler.actors.runs.start import endings
from cluster_reconciler.actors.runtime.errors import BudgetSpent, StartFailed
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.control.customer import JOB, SERVICE, shop
from tests.kits.process.process_kit import paths_under
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

__all__ = ["shop"]


GANG = f"{JOB}\ntogether = true"
CHECKPOINTS = """restart = "never"
outputs = ["step"]
command = '''if [ -e step ]; then echo resumed >> step; else echo first > step; sleep 300; fi'''
[groups.quick]
provider = "shop"
restart = "never"
command = "echo ran >> FOLDER/quick"
"""
"""A job that ends only if it gets its outputs back, beside one that ends at once."""
DOLLAR_A_SECOND = 3600


@pytest.mark.process
def test_the_price_is_shown_before_renting_and_then_in_status_and_ps(user, shop):
    # given a budget, and machines that destroy themselves
    shop.write(budget="per_hour = 2, total = 25", timed=True)

    # when the user agrees to the price
    code, shown = shop.asked("up -d", "y")

    # then it was all said before
    assert (code, shop.machines) == (0, 2)
    assert "rents 2 machines; the run costs $1.00 per hour" in shown
    assert "$25.00 in total; that lasts about 25h" in shown
    assert "destroy themselves, at the latest within 2h; an absence costs at most $2.00" in shown
    assert "if this computer is off or offline once the commands run, w would be stopped" in shown
    assert "raise `unattended` at the top of the file rent them?" in shown
    assert "cost: $1.00 per hour (at most $2.00) for 2 machines; about $" in user("status")
    assert "$0.50 per hour" in user("status w-0")
    assert "of $25.00" in user("ps")


@pytest.mark.process
def test_the_quote_says_that_a_service_after_all_jobs_bills_until_down(user, shop):
    train = '[groups.train]\nprovider = "shop"\ncommand = "true"\nrestart = "never"'
    shop.write(f'{SERVICE}\nafter = ["train"]\n{train}', budget="total = 25", timed=True)

    _, shown = shop.asked("up -d", "n")

    assert shown.count("stays up after the jobs have ended, and bills until `down`") == 1


@pytest.mark.process
def test_scaling_up_shows_the_new_price_and_rents_nothing_if_declined(user, shop):
    shop.write(budget="per_hour = 2, total = 25", timed=True)
    user("up -d --yes")

    # when a larger count is declined, and then given without a terminal
    code, shown = shop.asked("scale w=3", "n")
    assert (code, shop.orders) == (2, 2)
    assert "rents 1 machine; the run costs $1.50 per hour" in shown
    assert "$1.50 per hour" in user("scale w=3")
    assert "rents" not in user("scale w=2")


@pytest.mark.process
def test_restart_on_a_new_machine_asks_before_it_rents(user, shop):
    shop.write(budget="per_hour = 1", timed=True)
    user("up -d --yes")

    code, shown = shop.asked("restart --new-machine w-0", "n")

    assert (code, shop.orders) == (2, 2)
    assert "lose their files" in shown
    assert "rents 1 machine; the run costs $1.00 per hour" in shown
    assert "no node or group 'x'" in user("restart --new-machine x", 2)
    assert "cannot be combined" in user("restart --new-machine --failed w", 2)
    user("restart --new-machine --yes w-0")
    assert (shop.orders, shop.machines) == (3, 2)


@pytest.mark.process
def test_the_spend_and_an_edited_budget_are_restored_after_the_reconciler_is_killed(user, shop):
    # given a run that has already given back one of its machines
    shop.write(count=3, budget="per_hour = 2, total = 25", timed=True)
    user("up -d --yes")
    user("scale w=2")

    # when the budget is changed, and the reconciler dies
    shop.write(budget="per_hour = 1, total = 1.5", timed=True)
    assert "$1.50 in total" in user("apply --yes")
    user.kill()

    # then the store tells the bill
    assert "bill $1.00 per hour until they destroy themselves, in 1h" in user("ps")
    before = user.json("status", 1)["run"]["spend"]
    assert (before["machines"], before["budget_total"]) == (2, 1.5)

    # and a takeover needs no offers, rents nothing, and keeps spend and budget
    shop.knobs(no_offers="the search is broken")
    assert "or when the budget is spent; an absence costs at most $1.50" in user("up -d")
    after = user.json("status")["run"]["spend"]
    assert (shop.orders, after["budget_total"]) == (3, 1.5)
    assert after["total"] > before["total"] > 0
    assert user.json("down")["spend"]["total"] > after["total"]
    assert shop.machines == 0


@pytest.mark.process
@pytest.mark.parametrize(
    ("line", "answer", "expected"), [("up", "", 2), ("up -d", "no", 2), ("up", signal.SIGINT, 130)]
)
def test_declining_to_rent_machines_creates_neither_a_machine_nor_a_run(
    shop, line, answer, expected
):
    code, shown = shop.asked(line, answer)

    assert (code, shop.orders, active_run_folders()) == (expected, 0, [])
    assert "budget: none, so nothing limits the bill while a reconciler runs" in shown
    assert "never end by themselves, so nothing limits what an absence costs" in shown


@pytest.mark.parametrize(
    ("group", "budget", "knobs", "cause"),
    [
        (SERVICE, "", {"no_offers": "the key is wrong"}, "w gets no machine: the key is wrong"),
        (SERVICE, "per_hour = 0.4", {}, "one machine of w costs $0.50 per hour, more than"),
        (GANG, "per_hour = 0.9", {}, "the gang w costs $1.00 per hour, more than"),
        (JOB, "total = 9", {"price": None}, "does not report what the machines of w cost"),
    ],
    ids=["key", "machine", "gang", "no price"],
)
def test_up_command_exits_2_before_renting_when_there_is_no_offer_within_the_budget(
    user, shop, group, budget, knobs, cause
):
    shop.write(group, budget=budget)
    shop.knobs(**knobs)

    assert cause in user("up", 2)
    assert (shop.orders, active_run_folders()) == (0, [])


@pytest.mark.process
def test_the_rent_prompt_lists_uploaded_folders_and_env_files(user, shop, monkeypatch):
    monkeypatch.setattr(uploads, "COUNT_S", NEVER_S)
    for name, text in {"code/a.py": "12", "code/.env": "A=1", "set/x": "1" * 2000}.items():
        (user.folder / name).parent.mkdir(exist_ok=True)
        (user.folder / name).write_text(text)
    shop.write(f'{JOB}\ncopy = "code"\ninputs.data = "set"\nenv_file = "code/.env"')

    shown = shop.asked("up -d", "n")[1]

    for line in (
        f"uploads {user.folder}/code: 1 file, 2 bytes",
        f"uploads {user.folder}/set as data: 1 file, 2.0 kB",
        f"passes on the variables of {user.folder}/code/.env",
    ):
        assert line in shown


def test_the_quote_counts_a_file_that_links_add_to_an_input_once(tmp_path, monkeypatch):
    monkeypatch.setattr(uploads, "COUNT_S", NEVER_S)
    (tmp_path / "set").mkdir()
    (tmp_path / "blob").write_bytes(bytes(2000))
    for name in "ab":
        (tmp_path / "set" / name).symlink_to("../blob")
    group = Group("w", command="go", inputs={"data": tmp_path / "set"})

    [line] = uploads.quote_upload_lines([group], ClusterShape(groups=[group]))["w", "process"]

    assert line.endswith("as data: 1 file, 2.0 kB")


def test_the_rental_confirmation_prompt_stops_counting_files_to_upload_after_a_time_limit(
    tmp_path, monkeypatch
):
    (tmp_path / "file").write_text("1")
    monkeypatch.setattr(uploads, "COUNT_S", 0.01)
    monkeypatch.setattr(uploads, "_paths_under_input", lambda *_: repeat(f"{tmp_path}/file"))
    group = Group("w", command="go", inputs={"data": tmp_path})

    [line] = uploads.quote_upload_lines([group], ClusterShape(groups=[group]))["w", "process"]

    assert re.search(r"as data: (at least \d+ file|not counted)", line)


@pytest.mark.process
def test_the_cloud_api_key_is_stripped_from_env_files_and_input_files_before_they_reach_a_job(
    user, shop
):
    shop.knobs(account_keys=[key := "0123456789abcdef0123"])
    (user.folder / ".env").write_text(f"SHOP={key}\nOTHER=b")
    job = 'command = "echo [$SHOP] [$OTHER]; cat e"\nrestart = "never"\nenv_file = ".env"'
    shop.write(f'{job}\ninputs.e = ".env"', count=1)

    shown = " ".join(user("up --yes").split())

    assert f"[] [b]\nSHOP={'*' * len(key)}\n" in user("logs w-0")
    assert "SHOP in `env_file` holds the cloud account's key" in shown
    assert "e in the inputs contains the cloud account's key" in shown


@pytest.mark.process
def test_the_prompt_to_rent_spot_machines_says_how_long_the_budget_lasts_and_how_to_keep_job_results(
    shop,
):
    shop.write(f"{JOB}\nspot = true", budget="total = 10", timed=True)

    _, shown = shop.asked("up -d", "n")

    assert "that lasts about 10h at the bid limit of the spot machines, and longer" in shown
    assert 'to leave sooner, set controller = "HOST"' in shown


@pytest.mark.process
def test_the_price_shown_before_renting_reflects_the_parallel_limit_job_dependencies_and_hourly_budget(
    shop,
):
    later = f'[groups.later]\nprovider = "shop"\ncount = 4\nafter = ["w"]\n{JOB}'
    shop.write(f"{JOB}\nparallel = 3\n{later}", count=10, budget="per_hour = 1.75")

    _, shown = shop.asked("up", "n")

    assert "w: 3 new machines for $1.50 per hour, for 10 jobs in turn: 1x Abacus" in shown
    assert "later: 4 new machines for $2.00 per hour, after w" in shown
    assert "would cost $2.00 per hour, but budget.per_hour is $1.75, so some jobs wait" in shown


@pytest.mark.process
@pytest.mark.parametrize("is_killed", [False, True], ids=["in a terminal", "killed in its drain"])
def test_a_job_stopped_by_a_spent_budget_resumes_from_its_outputs_after_the_budget_is_increased(
    user, shop, is_killed
):
    # given a job that has succeeded, and one that has written a checkpoint
    shop.write(CHECKPOINTS, count=1, budget="total = 1000")
    shop.knobs(price=DOLLAR_A_SECOND, undeletable="quick" * is_killed)
    step, command = user.folder / "outputs/w-0/step", shop.command("up -d" if is_killed else "up")
    until(lambda: paths_under(shop.folder, "step") and "succeeded" in user("events quick"))

    # when the total is reached, and perhaps the reconciler dies after that job's machine is gone
    shop.write(CHECKPOINTS, count=1, budget='total = 0.01, margin = "1m"')
    user("apply --yes --no-wait")
    if is_killed:
        until(lambda: "w-0 stopped" in user("events"))
        user.kill()
        shop.knobs(price=DOLLAR_A_SECOND)
        said = user("up --service", 6)
    else:
        assert command.wait() == 6
        said = command.errors

    # then the run has ended, and says how to go on
    assert "the budget has stopped the run: about $" in said
    assert "1 job had not finished: w-0" in said
    assert "raise budget.total; `up --resume` then" in said
    assert "1 of 2 jobs succeeded, 1 stopped" in user("wait", 6)
    assert (shop.machines, step.read_text()) == (0, "first\n")

    # and no start spends the same total unasked
    assert "would be refused: --resume continues counting" in user("plan --resume")
    for line in "up --service", "up --service --yes", "up", "up --failed", "up -d --failed":
        assert "budget.total" in user(line, 6)
    assert shop.orders == 2

    # and with a higher one only the stopped job goes on
    spent = user.json("status")["run"]["spend"]["total"]
    shop.write(CHECKPOINTS, count=1, budget="total = 1000")
    assert "would be refused" not in user("plan --resume")
    assert user.json("up --failed")["spend"]["total"] > spent
    assert (step.read_text(), (shop.folder / "quick").read_text()) == ("first\nresumed\n", "ran\n")


@pytest.mark.process
def test_starting_a_run_again_after_it_spent_its_budget_requires_the_yes_flag(user, shop):
    shop.write(JOB, count=1, budget="total = 2")
    shop.knobs(price=DOLLAR_A_SECOND)

    with Cluster.from_file("cluster.toml", serve=True) as cluster:
        with pytest.raises(OutOfBudget, match=r"of \$2.00 spent"):
            connect().wait(DEADLINE_S)
        with pytest.raises(BudgetSpent):
            cluster.wait_finished(DEADLINE_S)

    assert (shop.machines, active_run_folders()) == (0, [])
    with pytest.raises(StartFailed, match="would spend that again"):
        Cluster.from_file("cluster.toml", serve=True)
    shop.write(count=1, budget="total = 2")
    assert "would spend that again" in user("up -d", 6)
    shop.command("up -d --yes").wait()
    until(lambda: shop.orders == 2 and not active_run_folders())
    assert "raise budget.total and start the run again" in user("wait", 6)


@pytest.mark.process
@pytest.mark.parametrize(("line", "group", "quota"), [("up", SERVICE, 0), ("up -d", GANG, 1)])
def test_up_command_exits_2_and_leaves_no_machine_or_stored_run_when_the_cloud_quota_is_used_up(
    user, shop, line, group, quota
):
    shop.write(group)
    shop.knobs(quota=quota)

    assert "no machine: the quota is used up; ask for more" in user(line, 2)
    assert (shop.orders, shop.machines, active_run_folders()) == (quota, 0, [])


@pytest.mark.slow
def test_up_command_exits_2_and_leaves_no_machine_or_stored_run_when_rented_machines_cannot_boot(
    user, shop
):
    shop.knobs(never_starts="no such image")

    assert "no machine: its machine cannot start: no such image" in user("up", 2)
    assert (shop.orders, shop.machines, active_run_folders()) == (2, 0, [])


@pytest.mark.process
def test_watch_mode_reports_the_price_of_an_edit_and_refuses_an_edit_over_budget(user, shop):
    user("up -d --watch")

    shop.write(count=3, budget="per_hour = 0.4")
    until(
        lambda: "the edit was not applied: one machine of w costs $0.50 per hour" in user("events")
    )
    shop.write(count=3, budget="per_hour = 1.50")
    until(lambda: shop.machines == 3)

    until(lambda: "rents 1 machine; the run costs $1.50 per hour" in user("events"))
    user("down")


@pytest.mark.process
def test_up_command_takes_over_a_run_whose_shutdown_is_stuck_on_machines_that_cannot_be_destroyed(
    user, shop, monkeypatch
):
    monkeypatch.setattr(endings, "RETRY_TIMEOUT_S", 1.0)
    user("up -d --drain-timeout 1s")
    shop.knobs(undeletable="w")
    user("down", 1)

    assert "this start takes over what is left" in user("up -d --timeout 1ms", 4)

    shop.knobs()
    until(lambda: connect().status(details=False).converged)
    user("down")
    assert (shop.orders, shop.machines) == (4, 0)


@pytest.mark.process
def test_a_cluster_partly_blocked_by_a_cloud_quota_keeps_running_and_converges_once_the_quota_grows(
    user, shop
):
    shop.knobs(quota=1)

    said = user("up -d", 4)

    assert "no machine: the quota is used up" in said
    assert " of 2 nodes are running" in said  # The other node may still be starting.
    until(lambda: [node for node in connect().status().nodes if node.state == "running"])
    [refused] = until(lambda: [node for node in connect().status().nodes if node.needs_user])
    assert (refused.wait_kind, refused.error) == ("poll", "the quota is used up; ask for more")
    assert refused.waits_for.startswith("the next try")
    assert managed_run_power_off_advice("the controller", [refused]).safe == "later"
    shop.knobs()
    until(lambda: connect().status(details=False).converged)
    user("down")


@pytest.mark.process
def test_a_gang_scheduled_job_that_cannot_get_enough_machines_releases_those_it_rented(user, shop):
    shop.write(f'{GANG}\ngather_timeout = "100ms"')
    shop.knobs(quota=1)

    command = shop.command("up --service")

    command.wait_for("it rents no more until `restart w`")
    until(lambda: shop.machines == 0)
    assert "its gang has repeatedly failed to get all its machines" in user("status")
    user("down")


@pytest.mark.process
def test_a_background_run_retries_refused_destroy_calls_until_its_machines_are_gone(user, shop):
    # given a service that refuses every destroy
    user("up -d --drain-timeout 1s")
    shop.knobs(undeletable="w")

    # when the drain's time is up, then the reconciler goes on
    assert "the reconciler keeps trying" in user("down", 1)
    assert "2 left, retrying" in user("ps")

    # and so does the one that a second `down` starts
    assert "not all nodes have ended within 1s" in user("down --timeout 1s", 1)
    shop.knobs()
    said = user("down --timeout 1h")  # The reconciler's next try may end the run first.
    assert "nothing is left; about $" in said or "there is no run of this project" in said
    until(lambda: (shop.machines, active_run_folders()) == (0, []))


@pytest.mark.process
def test_a_foreground_run_reports_the_cost_of_machines_it_could_not_destroy(user, shop):
    shop.write(timed=True)
    shop.knobs(undeletable="w")

    said = user("up --once --drain-timeout 1s", 1)

    assert "bill $1.00 per hour until they destroy themselves, in 2h at the latest" in said
    assert "`down -r job` removes them" in said
    shop.knobs()
    user("down --timeout 1h")
    assert shop.machines == 0


@pytest.mark.process
def test_after_the_state_directory_is_lost_gc_destroys_the_old_machines_only_if_given_their_ids(
    user, shop, monkeypatch
):
    # given two machines whose state directory is lost
    user("up -d --unattended 1s")
    user.kill()
    lost = sorted(file.stem for file in shop.folder.glob("*.machine"))
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "new state"))

    # when the run is started and ended again, then it warns and leaves them alone
    user("up -d")
    until(lambda: "2 machines of a run like this one under another owner" in user("events"))
    assert "under another owner" in user("status")
    assert "under another owner" in user("down")
    said = user("gc cluster.toml --yes")
    assert said.count("alive, another owner") == shop.machines == 2

    # when they are named, then they go
    assert "has a machine nonsense" in user("gc cluster.toml --machine nonsense", 1)
    found = user.json(f"gc cluster.toml --machine {' '.join(lost)}")["of_other_owners"]
    assert ([one["machine"] for one in found if one["removed"]], shop.machines) == (lost, 0)


@pytest.mark.process
@pytest.mark.parametrize(
    ("owner", "warning"), [("", "under another owner"), ('owner = "me"', "that no node has")]
)
def test_a_machine_rented_with_the_provider_option_is_found_after_the_state_directory_is_lost(
    user, shop, monkeypatch, owner, warning
):
    # given a machine at a provider that no group of the file names
    shop.write(count=1)
    file = user.folder / "cluster.toml"
    file.write_text(f"{owner}\n" + file.read_text().replace('provider = "shop"', ""))
    user("up -d --unattended 1s --provider shop")
    user.kill()
    [lost] = (file.stem for file in shop.folder.glob("*.machine"))

    # when the state directory, which remembers the option, is lost
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "new state"))

    # then both `gc` and a local start name the machine
    assert lost in user("gc cluster.toml")
    user("up -d")
    until(lambda: warning in user("status"))
    (shop.folder / f"{lost}.machine").unlink()
    user("down")


@pytest.mark.process
@pytest.mark.parametrize("lifecycle", ['restart = "never"', ""], ids=["job", "service"])
@pytest.mark.parametrize("rest", ["", "; exec sleep 300"], ids=["ended", "running"])
def test_down_command_saves_output_printed_while_no_reconciler_ran(user, shop, lifecycle, rest):
    # given a command that has printed its last lines while no reconciler ran
    last = "echo accuracy 0.93; echo careful >&2; touch FOLDER/printed"
    line = f"echo up; until [ -e FOLDER/go ]; do sleep 0.1; done; {last}{rest}"
    shop.write(f'{lifecycle}\ncommand = "{line}"', count=1)
    user("up -d")
    until(lambda: user("logs w-0") == "up\n")
    user.kill()
    (shop.folder / "go").touch()
    until((shop.folder / "printed").exists)

    # when its machine is destroyed, then each line is kept, and once
    user("down")
    assert shop.machines == 0
    assert sorted(user("logs w-0").splitlines()) == ["accuracy 0.93", "careful", "up"]


@pytest.mark.process
def test_commands_suggest_the_resume_flag_when_starting_the_run_again_would_repeat_succeeded_jobs(
    user, shop
):
    # given a run that has ended with one of its two jobs done
    shop.write(CHECKPOINTS, count=1)
    user("up -d")
    until(lambda: "succeeded" in user("events quick"))
    user("down")

    # then all that leads to a new start says how to keep that job
    way = "`up -d --resume` keeps the job that has succeeded in the last run"
    assert way in user("status")
    assert way in user("apply --yes", 2)
    assert f"warning: this start runs all jobs again; {way}" in shop.asked("up -d", "n")[1]
    assert "all jobs again" not in shop.asked("up -d --failed", "n")[1]


@pytest.mark.process
@pytest.mark.parametrize("is_late", [False, True], ids=["in its drain", "after its drain"])
def test_a_down_command_that_failed_for_lack_of_credentials_succeeds_when_repeated_with_them_set(
    user, shop, monkeypatch, is_late
):
    # given a reconciler whose environment lacks the key
    user("up -d" + " --drain-timeout 1s" * is_late)
    shop.knobs(key="SHOP_KEY")
    said = user("down" + " --timeout 1s" * (not is_late), 1)
    assert ("`down` tries again, with the credentials of the terminal" in said) == is_late
    until(lambda: "there is no key" in user("events"))

    # when `down` is given where the key is set, then the machines go
    monkeypatch.setenv("SHOP_KEY", "fake")
    assert "nothing is left" in user("down --timeout 1h")
    assert (shop.machines, active_run_folders()) == (0, [])


@pytest.mark.process
def test_repeating_a_failed_down_command_does_not_restart_a_reconciler_that_runs_as_a_service(
    user, shop
):
    service = shop.command("up --service --drain-timeout 1s")
    until(lambda: shop.machines == 2 and connect().status(details=False).converged)
    shop.knobs(undeletable="w")
    assert "restart its service" in user("down", 1)

    user("down --timeout 1s", 1)

    assert active_run_folders()[0].pid() == service.process.pid
    shop.knobs()
    user("down --timeout 1h")


@pytest.mark.process
def test_up_command_asks_before_renting_replacements_for_machines_lost_while_no_reconciler_ran(
    user, shop
):
    shop.write(timed=True)
    user("up -d")
    user.kill()
    next(shop.folder.glob("*.machine")).unlink()

    code, shown = shop.asked("up -d", "n")

    assert "w: 1 machine rented already, for $0.50 per hour w: 1 new machine" in shown
    assert (code, shop.orders) == (2, 2)
    user("down")


@pytest.mark.process
def test_ps_command_caps_the_estimated_spend_at_the_budget_when_the_reconciler_is_dead(user, shop):
    # given a total that lasts for far less than `unattended`
    shop.write(JOB, count=1, budget='total = 6, margin = "1s"', timed=True)
    shop.knobs(price=DOLLAR_A_SECOND)
    user("up -d")
    user.kill()
    assert user.json("ps")["runs"][0]["unattended_left"] <= 6

    # when the timers have ended the machine
    until(lambda: user.json("ps")["runs"][0]["spend"]["ends_in"] == 0)

    # then all figures and words agree
    run = user.json("ps")["runs"][0]
    assert (run["spend"]["total"], run["unattended_left"]) == (pytest.approx(6), 0)
    said = user("status", 1)
    assert "should have destroyed themselves by now" in said
    assert "its nodes" not in said
    assert "up to $6.00 of $6.00" in said and "up to $6.00 of $6.00" in user("ps")


@pytest.mark.process
def test_down_command_reports_the_total_cost_even_if_the_reconciler_died_late_in_its_shutdown(
    user, shop
):
    shop.write(JOB, count=0, budget="total = 25")
    user("up -d --keep --yes")
    user.kill()
    store = RunStore(active_run_folders()[0].store)
    drained = replace(store.read(), draining=True, spent=1.25)
    store.write(replace(drained, shape=replace(drained.shape, groups=())))

    assert "nothing is left; about $1.25" in user("down")


@pytest.mark.process
def test_down_command_reports_no_spend_when_the_state_file_is_lost(user, shop):
    shop.write(JOB, count=1, budget="total = 25")
    user("up -d --yes")
    user.kill()
    active_run_folders()[0].store.unlink()

    assert (user.json("down")["spend"], shop.machines) == (None, 0)
