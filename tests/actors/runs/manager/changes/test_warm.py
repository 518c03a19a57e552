"""When an `up` on kept machines repeats the setup, and what is told of a pool."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.control.api.costs import idle_machines_text
from cluster_reconciler.actors.runs.control.api.jobs import why_unsuccessful, with_job_counts
from cluster_reconciler.actors.runs.control.api.reports import (
    NodeView,
    RunInfo,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.runs.manager.changes.warm import (
    env_variables_digest,
    why_repeat_setup,
)
from cluster_reconciler.actors.runs.manager.notify import notifier
from cluster_reconciler.actors.runs.manager.notify.alerts import AlertBuilder
from tests.kits.control.customer import shop
from tests.kits.waiting import until

__all__ = ["shop"]

NOW = datetime(2030, 1, 1, tzinfo=UTC)
RUN = RunInfo("train", "1", "", "running", 1, spend=SpendView(0.1, 0.6, 1))
DONE = NodeView("w-0", "w", "vast", "succeeded", is_job=True, result="succeeded")
IDLE = NodeView("w.pool-0", "w.pool", "vast", "running", is_pool=True, wait_kind="pool")
IDLE = replace(IDLE, until=NOW + timedelta(minutes=10))
WARM = RunStatus(RUN, NOW, nodes=(DONE, IDLE), finished=True, ends_with_jobs=True, is_warm=True)


@pytest.mark.parametrize(
    ("setup", "edited", "is_repeated"),
    [
        ("make", "", False),
        ("pip install -r requirements.txt", "train.py conf/a.yaml", False),
        ("python3 -m venv env && env/bin/pip install torch; curl -O $URL", "train.py", False),
        ("pip install -r requirements.txt", "requirements.txt", True),
        ("pip install -r local.txt", "lib/model.py", True),
        ("pip install -r local.txt", "train.py", False),
        ("pip install torch", "pyproject.toml", True),
        ("pip install torch", "kernel.cu", True),
        ("pip install .", "train.py", True),
        ("pip install '.[dev]'", "lib/model.py", True),
        ('pip install "$PWD"', "train.py", True),
        ("pip install ./lib", "lib/model.py", True),
        ("pip install torch && make", "train.py", True),
        ("pip install torch & make", "train.py", True),
        ("python prepare.py", "lib/model.py", True),
        ("curl -d @a.json $URL", "a.json", True),
    ],
)
def test_after_a_code_edit_the_setup_command_reruns_only_if_it_may_have_read_an_edited_file(
    tmp_path, setup, edited, is_repeated
):
    (tmp_path / "requirements.txt").write_text("torch==2.5\n")
    (tmp_path / "local.txt").write_text("numpy\n./lib\n")

    assert bool(why_repeat_setup(setup, str(tmp_path), edited.split())) == is_repeated


def test_a_machine_kept_for_reuse_is_shown_with_its_price_and_time_until_release():
    assert idle_machines_text(WARM, "`down`") == (
        "1 machine stays for 10m for the next `up`, at $0.60 per hour ($0.10 in all); "
        "`down` ends it"
    )
    assert with_job_counts(RUN, WARM.nodes).spare == 1


def test_the_success_notification_is_sent_even_while_idle_machines_are_still_kept_for_reuse():
    assert [alert.event for alert in AlertBuilder().jobs_finished_alerts(WARM)] == ["succeeded"]


def test_a_failure_notification_is_sent_when_jobs_are_skipped_because_a_shared_machines_setup_failed():
    skipped = replace(DONE, state="skipped", result="skipped")
    status = RunStatus(RUN, NOW, nodes=(skipped,), finished=True, failure="w.pool-0: no pip")

    assert [alert.event for alert in AlertBuilder().final_alerts(status, None)] == ["failed"]
    assert why_unsuccessful(status) == "1 of 1 job could not run: w.pool-0: no pip"


KEPT = 'reuse = true\nidle_timeout = "10m"\nrestart = "never"\n'


@pytest.mark.process
def test_two_consecutive_up_commands_that_reuse_one_rented_machine_each_send_a_notification(
    user, shop
):
    # given a reconciler that never looks for news by itself, as if the next `up` came before that
    with (user.folder / "shop_kind.py").open("a") as plug_in:
        plug_in.write(f"import {notifier.__name__} as notifier\nnotifier.CHECK_INTERVAL_S = 3600\n")
    shop.write(f'{KEPT}command = "test -e FOLDER/mended"', count=1)
    file, told = user.folder / "cluster.toml", user.folder / "told"
    file.write_text(f'notify = "cat >> {told}"\n{file.read_text()}')

    # when a round fails, and the next one succeeds on the same machine
    user("up --yes", 5)
    (shop.folder / "mended").touch()
    user("up --yes")
    user("down")

    # then both were told
    events = [json.loads(line)["event"] for line in told.read_text().splitlines()]
    assert (events, shop.orders) == (["failed", "succeeded"], 1)


@pytest.mark.process
def test_edited_code_reruns_a_job_on_a_reused_machine_only_with_the_stale_flag(user, shop):
    (user.folder / "code").mkdir()
    script, ran = user.folder / "code/train.sh", user.folder / "ran"
    script.write_text(f"echo 1 >> {ran}")
    shop.write(f'{KEPT}copy = "code"\ncommand = "sh train.sh"', count=1)
    user("up --yes")
    script.write_text(f"echo 2 >> {ran}")

    assert "1 stale (train.sh has changed)" in user("up --yes --resume")
    assert ran.read_text().split() == ["1"]
    user("up --yes --stale")
    user("up --yes --stale")

    assert (ran.read_text().split(), shop.orders) == (["1", "2"], 1)


@pytest.mark.process
def test_the_rerun_flag_repeats_only_the_chosen_job_on_a_reused_machine(user, shop):
    (user.folder / "code").mkdir()
    script, ran = user.folder / "code/train.sh", user.folder / "ran"
    script.write_text(f"echo old-$x >> {ran}")
    job = 'copy = "code"\ncommand = "sh train.sh $x"\nmatrix.x = ["a", "b"]\nparallel = 1'
    shop.write(KEPT + job, count=2)
    user("up --yes")
    script.write_text(f"echo new-$x >> {ran}")

    user("up --yes --rerun x=c", 2)
    assert "1 stale (train.sh has changed)" in user("up --yes --rerun x=b")

    assert (ran.read_text().split(), shop.orders) == (["old-a", "old-b", "new-b"], 1)


@pytest.mark.process
def test_a_local_job_gets_the_environment_variables_of_the_latest_up_command(shop):
    local = 'inherit_env = true\nrestart = "never"\ncommand = "echo $RATE >> FOLDER/rates"'
    shop.write(f'{KEPT}command = "true"\n[groups.here]\nprovider = "process"\n{local}', count=1)

    codes = [shop.command("up --yes", RATE=rate).wait() for rate in "112"]

    assert (codes, shop.orders) == ([0, 0, 0], 2)
    assert (shop.folder / "rates").read_text().split() == ["1", "1", "2"]


@pytest.mark.parametrize(
    ("keys", "name", "counts"),
    [
        ("inherit_env = true", "RATE", True),
        ("inherit_env = true", "OLDPWD", False),
        ("", "RATE", False),
        ("", "PATH", True),
        ("provider = 'slurm'", "PATH", False),
    ],
)
def test_the_check_for_changed_environment_variables_covers_only_those_that_nodes_inherit(
    tmp_path, monkeypatch, keys, name, counts
):
    (file := tmp_path / "cluster.toml").write_text(f"[groups.t]\ncommand = 'true'\n{keys}")
    loaded = load_shape(file)
    before = env_variables_digest(loaded)

    monkeypatch.setenv(name, "other")

    assert (env_variables_digest(loaded) != before) == counts


@pytest.mark.process
def test_an_interrupted_rerun_of_all_jobs_on_reused_machines_can_be_resumed(user, shop):
    ran, hold = user.folder / "ran", user.folder / "hold"
    command = f"echo $CLUSTER_RECONCILER_INDEX >> {ran}; test ! -e {hold} || exec sleep 300"
    shop.write(f'{KEPT}parallel = 1\ncommand = "{command}"', count=3)
    user("up --yes")
    ran.unlink()
    hold.touch()
    user("up --yes -d")
    until(lambda: ran.exists() and ran.read_text())
    user("down")
    ran.unlink()
    hold.unlink()

    user("up --yes --failed")

    assert sorted(ran.read_text().split()) == ["0", "1", "2"]


@pytest.mark.process
def test_an_up_that_repeats_a_pruned_trial_starts_a_new_run(user, shop):
    command = "echo step 10: loss $x; echo step 11:; "
    command += "until [ $x -lt 3 -o -e FOLDER/end ]; do sleep 0.1; done"
    keys = 'scalars = { step = "step {}:", loss = "loss {}" }\nmatrix.x = [1, 2, 3]\nparallel = 1\n'
    keys += 'prune = { minimize = "loss", after = 10 }\n'
    shop.write(f'{KEPT}{keys}command = "{command}"', count=1)
    file = user.folder / "cluster.toml"
    file.write_text(file.read_text().replace("count = 1\n", ""))
    assert "2 of 3 jobs succeeded, 1 pruned" in user("up --yes")

    (shop.folder / "end").touch()
    file.write_text(file.read_text().replace("after = 10", "after = 20"))
    output = " ".join(user("up --yes --rerun x=3").split())

    assert "repeat trials that were pruned" in output and "3 of 3 jobs succeeded" in output


@pytest.mark.process
@pytest.mark.parametrize(("flag", "runs"), [("--stale", 1), ("--stale --rerun w", 2)])
def test_undoing_a_typo_on_a_reused_machine_repeats_only_a_chosen_job(user, shop, flag, runs):
    (user.folder / "code").mkdir()
    script, ran = user.folder / "code/train.sh", user.folder / "ran"
    script.write_text(good := f"echo 1 >> {ran}; echo 1 > out")
    shop.write(f'{KEPT}copy = "code"\ncommand = "sh train.sh"\noutputs = ["out"]', count=1)
    user("up --yes")
    script.write_text("(")
    user(f"up --yes {flag}", 5)

    script.write_text(good)
    user("up --yes --stale")

    assert len(ran.read_text().split()) == runs
