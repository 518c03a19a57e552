"""A kill, an outage or a lost folder neither repeats a job's work nor discards it."""

import json
import re
import shutil
import signal

import pytest

from tests.kits.cli.in_process import printed_by
from tests.kits.troubles import file_cloud
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.stage import DATA
from tests.kits.troubles.table import expect, start_and_hold

pytestmark = pytest.mark.process


@pytest.fixture
def site(tmp_path):
    with PlugIn(tmp_path) as site:
        yield site


def kill_reconciler(site):
    site.process.kill()
    site.process.wait()


def is_stored(site, text):
    return any(text in file.read_text() for file in site.folder.glob("state/**/store.json"))


def reboot_without_state(site):
    home = site.folder / "cloud/m1"
    file_cloud.power_off(home)
    shutil.rmtree(home / ".local")


@pytest.mark.parametrize(
    ("group", "runs"),
    [({"retries": 0}, [1]), ({"retries": 1}, [1, 2])],
)
@pytest.mark.parametrize("is_killed", [True, False])
def test_a_command_that_its_machine_has_forgotten_uses_a_try(site, group, runs, is_killed):
    start_and_hold(site, "command", **group)
    site.until(lambda: is_stored(site, "was_seen_running"), "the start is stored")

    if is_killed:
        kill_reconciler(site)
    reboot_without_state(site)
    if is_killed:
        site.up(**group)

    expect(
        site, succeeds=len(runs) > 1, runs=runs, machines={len(runs)}, cause="folder was removed"
    )


def test_a_job_without_retries_starts_after_two_kills_during_its_upload(site):
    start_and_hold(site, "upload", retries=0)
    kill_reconciler(site)
    site.up(retries=0)
    site.until(lambda: is_stored(site, '"ready":true'), "the takeover is stored")
    kill_reconciler(site)

    site.stage.release("upload")
    site.up(retries=0)

    expect(site, succeeds=True, runs=[1], machines={1})


_DIES_ON_ARRIVAL = """
from cluster_reconciler.executors.providers.common import outputs
put_in_place = outputs._put_in_place
def put_and_die(*arguments):
    earlier = put_in_place(*arguments)
    if os.path.exists("die"):
        os.unlink("die")
        os.kill(os.getpid(), signal.SIGKILL)
    return earlier
outputs._put_in_place = put_and_die
"""


def run_until_killed_on_arrival(site):
    """Kill the reconciler when the outputs are in place, before it can store that."""
    with (site.project / "file_cloud.py").open("a") as plug_in:
        plug_in.write(_DIES_ON_ARRIVAL)
    (site.project / "die").touch()
    site.up()
    site.until(site.has_ended, "the outputs arrive")
    assert site.process.returncode == -signal.SIGKILL and site.has_result()


@pytest.mark.parametrize("loss", ["stopped", "destroyed", "silent"])
def test_outputs_that_arrived_before_a_kill_count_although_the_machine_is_lost(site, loss):
    site.group |= {"retries": 1, "fetch_timeout": "5s"}
    run_until_killed_on_arrival(site)

    if loss == "silent":
        cut_connections(site)
    else:
        (site.folder / f"cloud/{loss}-m1").touch()
        file_cloud.power_off(site.folder / "cloud/m1")
    site.up()

    expect(site, succeeds=True, runs=[1], machines={1})


def test_the_outputs_of_an_earlier_run_do_not_count_for_a_lost_machine(site):
    site.up(retries=1)
    expect(site, succeeds=True, runs=[1], machines={1})
    (site.project / "code/data").write_bytes(DATA[::-1])
    start_and_hold(site, "fetch", retries=1)

    kill_reconciler(site)
    site.take_for_good()
    site.up(retries=1)

    site.until(site.has_ended, "`up` ends")
    assert site.stage.runs() == ["try 1", "try 1", "try 2"]
    assert (site.project / "outputs/job-0/model").read_bytes() == DATA[::-1]


def ask(site, *words):
    return printed_by(*words, folder=site.project, **site.variables)[0]


def the_job(site):
    return json.loads(ask(site, "status", "--json"))["nodes"][0]


def cut_connections(site):
    """Make the machine silent, while its cloud still lists it as running."""
    (site.folder / "cloud/login").write_text("exit 255")
    file_cloud.power_off(site.folder / "cloud/m1")


def test_cancelling_a_job_on_a_silent_machine_shows_the_limit_and_the_way_out(site):
    start_and_hold(site, "command")
    site.until(lambda: is_stored(site, "was_seen_running"), "the job runs")
    cut_connections(site)

    ask(site, "cancel", "job-0", "--no-wait")

    site.until(lambda: "lower fetch_timeout" in (the_job(site)["waits_for"] or ""), "a way out")
    assert re.search(r"--abandon-outputs.*at most (59m|1h)", ask(site, "status"))
