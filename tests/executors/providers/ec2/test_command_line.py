"""A user's whole tasks at the fake EC2, through the real command line."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest

from cluster_reconciler.executors.providers.remote.machines.timers import LOGIN_S
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.fake_ec2 import KEY_ID, SECRET
from tests.kits.clouds.shutdown_timers import expire_timers
from tests.kits.service_addresses import service_addresses
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.server

SERVICE = "[groups.worker]\ncommand = 'echo started; exec sleep 1000'\nstop_time = '1s'"
MEET = """import os, socket, time
master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    socket.create_server(master).accept()
else:
    while socket.socket().connect_ex(master):
        time.sleep(0.05)
print(master[0], os.getuid(), file=open("met", "w"))
"""
BUSY_APT = """import fcntl, subprocess, sys
lock = open("/var/lib/dpkg/lock-frontend", "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
apt = subprocess.Popen(["apt-get", "install"], stdout=subprocess.PIPE, text=True)
waits = any("Waiting for cache lock" in line for line in apt.stdout)
lock.close()
sys.exit(apt.wait() or not waits)
"""


@pytest.fixture
def project(tmp_path):
    with project_at_ec2(tmp_path) as made:
        yield made


@pytest.mark.real_start
def test_an_ec2_gang_starts_in_a_zone_with_capacity_and_connects_over_private_addresses(project):
    cloud = project.cloud
    cloud.lag, cloud.no_capacity = 0.5, {"us-east-1a"}
    (project.folder / "meet.py").write_text(MEET)
    project.write(
        "budget = { per_hour = 1.00, total = 5.00 }\n[groups.rank]\ncount = 2\ncopy = '.'\n"
        "command = 'python3 meet.py'\nrestart = 'on-failure'\ntogether = true\noutputs = ['met']"
    )

    project.up()

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    first, second = sorted(cloud.instances.values(), key=lambda one: one.tags["Name"])
    met = [path.read_text() for path in project.folder.glob("outputs/rank-*/met")]
    assert met == [f"{first.private} 1000\n"] * 2
    assert first.zone == second.zone == "us-east-1b"
    assert not cloud.billing()


def test_a_launch_that_ec2_ends_for_lack_of_capacity_moves_to_another_zone_and_costs_no_try(
    project,
):
    cloud, full = project.cloud, {"us-east-1a", "us-east-1b", "us-east-1c"}
    cloud.launch_failure = lambda one: "Server.InsufficientInstanceCapacity" * (one.zone in full)
    project.write("[groups.w]\nrestart = 'on-failure'\nretries = 0\ncommand = 'true'")

    project.up()

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert [one.zone[-1] for one in cloud.instances.values()] == ["a", "b", "c", "d"]
    assert "did not start: EC2 had no capacity for m5.large in us-east-1a" in project.said()
    assert not re.search("(?<!once it )has stopped", project.said())


@pytest.mark.parametrize("keys", ["restart = 'on-failure'", "restart = 'always'"])
def test_a_node_waits_and_says_why_once_ec2_has_ended_a_launch_in_every_zone(project, keys):
    project.cloud.launch_failure = lambda _one: "Server.InsufficientInstanceCapacity"
    project.write(f"[groups.w]\n{keys}\ncommand = 'true'")

    project.up()

    waits = "every offer that fits is unavailable (EC2 had no capacity for m5.large"
    project.until(lambda: waits in project.said(), "it waits")
    assert waits in " ".join(project.run("status")[1].split())
    zones = [one.zone for one in project.cloud.instances.values()]
    assert len(zones) == len({*zones}) > 3 and "unusable" not in project.said()
    assert project.run("down")[0] == 0


def test_a_stopped_ec2_instance_is_restarted_to_recover_the_jobs_checkpoint(project):
    project.write(
        "[groups.w]\nrestart = 'on-failure'\noutputs = ['step']\ncommand = "
        "'test -e step && echo second >>step && exit; echo first >step; echo saved; sleep 1000'"
    )
    project.up()
    project.until(lambda: "| saved" in project.said(), "the job has a checkpoint")

    project.cloud.stop(*project.cloud.instances)

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert (project.folder / "outputs/w-0/step").read_text() == "first\nsecond\n"
    assert not project.cloud.billing()


@pytest.mark.parametrize(("key", "tries"), [("outputs", 1), ("checkpoints", 0)])
def test_a_spot_job_saves_on_the_preemption_notice_and_resumes_on_a_new_instance(
    project, key, tries
):
    cloud = project.cloud
    cloud.on_boot = cloud.serve_metadata
    project.write(
        f"[groups.w]\nspot = true\nrestart = 'on-failure'\nretries = {tries}\n{key} = ['step']\n"
        "command = '''test -e step && echo \"resumed from $(cat step)\" && exit\n"
        + "echo begun >step\n" * (key == "checkpoints")
        + "trap 'sleep 1; echo saved >step; exit 0' TERM; echo started; sleep 1000 & wait'''"
    )
    project.up()
    project.until(lambda: "| started" in project.said(), "the job runs")
    [first] = cloud.billing()
    project.until(lambda: " 404 " in first.box.run("cat /run/metadata.log"), "it has asked")
    if key == "checkpoints":
        project.until(lambda: "copied its checkpoints" in project.said(), "a copy")
    assert "taken back" not in project.said()

    cloud.announce(first.id)

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert "taken back" in project.said() and "| resumed from saved" in project.said()
    assert len(cloud.instances) == 2 and not cloud.billing()


def test_a_preemption_notice_during_setup_does_not_use_up_a_retry(project):
    cloud = project.cloud
    cloud.on_boot = cloud.serve_metadata
    project.write(
        "[groups.w]\nspot = true\nrestart = 'never'\ncommand = 'echo ran'\n"
        "setup = 'echo setting; test -e /run/go || sleep 1000'"
    )
    project.up()
    project.until(lambda: "| setting" in project.said(), "the setup runs")
    cloud.on_boot = lambda one: one.box.run("touch /run/go")

    cloud.announce(*cloud.instances)

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert "`setup` was stopped because its machine is being taken back" in project.said()
    assert project.said().count("| ran") == 1 and not cloud.billing()


def test_spot_instances_keep_running_when_their_price_rises_but_stays_within_the_hourly_budget(
    project,
):
    cloud = project.cloud
    project.write(f"budget.per_hour = 0.16\n{SERVICE}\ncount = 2\nspot = true")
    project.up()
    project.until(lambda: project.said().count("| started") == 2, "the nodes run")
    first, second = cloud.billing()
    price = cloud.spot_price(first.type, first.zone)

    cloud.move_spot_price(first.id, 1.5 * price)

    assert cloud.billing() == [first, second]
    assert first.limit + second.limit + 2 * (first.price - price) == pytest.approx(0.16, abs=1e-5)
    assert "2 new machines for $0.16 per hour" in project.said()
    assert project.run("down")[0] == 0


def test_offers_command_shows_the_on_demand_price_for_a_spot_instance_if_no_budget_is_set(project):
    def per_hour(spot):
        project.write(f"{SERVICE}\nspot = {spot}")
        said = project.run("offers", "--json")[1]  # A slow answer is announced on stderr.
        return json.loads(said.splitlines()[-1])["per_hour"]

    assert per_hour("true") == per_hour("false") > 0


def test_an_instance_with_a_preemption_notice_gets_no_further_task(project):
    cloud = project.cloud
    cloud.on_boot = cloud.serve_metadata
    project.write(
        "[groups.w]\nspot = true\ncount = 2\nparallel = 1\nreuse = true\nrestart = 'never'\n"
        "command = 'echo started; until test -e /run/go; do sleep 0.1; done'"
    )
    project.up()
    project.until(lambda: "| started" in project.said(), "a task runs")
    cloud.on_boot = lambda one: one.box.run("touch /run/go")

    cloud.announce(*cloud.instances)

    assert project.process.wait(DEADLINE_S) == 5, project.said()
    assert project.said().count("| started") == 2 and "1 succeeded" in project.said()
    assert len(cloud.instances) == 2 and not cloud.billing()


@pytest.mark.skipif(not shutil.which("apt-get"), reason="a box has this machine's programs")
def test_the_users_setup_command_can_use_apt_while_a_new_ec2_instance_holds_the_apt_lock(project):
    project.cloud.on_boot = lambda one: one.box.run(
        "mkdir -p /var/lib/dpkg /var/lib/apt/lists; touch /var/lib/dpkg/status; "
        "echo 'APT::Periodic::Enable \"1\";' >/etc/apt/apt.conf.d/20auto-upgrades; "
        "cd /etc/apt/apt.conf.d; rm -f docker*"
    )
    (project.folder / "busy.py").write_text(BUSY_APT)
    project.write(
        "[groups.w]\nuser = 'root'\ncopy = '.'\nrestart = 'never'\nsetup = 'python3 busy.py'\n"
        "command = 'apt-config dump APT::Periodic::Enable'"
    )

    project.up()

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert 'APT::Periodic::Enable "0"' in project.said()


def test_an_ec2_service_is_reached_at_its_private_service_address(project):
    project.write("[groups.w]\ncommand = 'python3 -m http.server 8000'\nready.port = 8000")

    project.up()
    project.until(lambda: "converged: " in project.said(), "the service runs")

    [instance] = project.cloud.billing()
    address = service_addresses(project.run("status", "--json")[1])["w-0"]
    assert address == f"{instance.private}:8000"
    instance.box.run(f"python3 -c 'import urllib.request as r; r.urlopen(\"http://{address}\")'")


def start_spot_service(project):
    """Start a service, and return the spot instance on which it runs."""
    project.write(f"unattended = '1h'\n{SERVICE}\nspot = true")
    project.up()
    project.until(lambda: "| started" in project.said(), "the node runs")
    [instance] = project.cloud.billing()
    return instance


def test_an_ec2_instance_receives_no_aws_credentials_or_private_key(project):
    instance = start_spot_service(project)

    places = "~root/.aws /home /tmp /run /var/lib /var/log /etc/rack /proc/[0-9]*/environ"
    for secret in (KEY_ID, SECRET, "OPENSSH PRIVATE KEY"):
        assert instance.box.run(f"grep -rls '{secret}' {places}", check=False) == ""
        assert secret not in str(instance.user_data)


def test_a_service_on_a_preempted_spot_instance_restarts_on_a_new_instance(project):
    cloud, first = project.cloud, start_spot_service(project)

    cloud.preempt(first.id)

    project.until(lambda: project.said().count("| started") == 2, "it runs again")
    assert "it was preempted" in project.said()
    assert project.run("down")[0] == 0
    assert len(cloud.instances) == 2 and not cloud.billing()


def test_down_command_terminates_instances_after_the_aws_region_and_profile_change(project):
    start_spot_service(project)
    project.kill()
    os.environ |= {"AWS_REGION": "eu-west-1", "AWS_DEFAULT_REGION": "eu-west-1", "AWS_PROFILE": "x"}

    code, said = project.run("down")

    assert code == 0, said
    assert len(project.cloud.instances) == 1 and not project.cloud.billing()


def test_with_expired_credentials_down_fails_and_says_that_the_instance_still_bills(project):
    start_spot_service(project)
    project.kill()
    os.environ["AWS_CREDENTIAL_EXPIRATION"] = "2020-01-01T00:00:00Z"

    code, said = project.run("down", "--timeout", "3s")

    assert code != 0 and "machines may be left" in said
    until(lambda: "credentials have expired" in project.run("status")[1], "the cause")
    assert "per hour for 1 machine" in project.run("status")[1]
    del os.environ["AWS_CREDENTIAL_EXPIRATION"]
    assert project.run("down")[0] == 0 and not project.cloud.billing()


def test_abandoned_ec2_instances_terminate_themselves_even_after_a_reboot(project):
    rack = project.cloud.rack
    rack.pauses_uptime = True
    project.write(f"unattended = '1h'\n{SERVICE}\ncount = 2")
    project.up()
    project.until(lambda: project.said().count("| started") == 2, "the nodes run")

    project.kill()
    project.cloud.billing()[0].box.reboot()

    expire_timers(rack.boxes, lambda: not project.cloud.billing(), within=NEVER_S + 1 + LOGIN_S)
    reasons = [one.reason for one in project.cloud.instances.values()]
    assert reasons == ["Client.InstanceInitiatedShutdown"] * 2


def copy_example(project):
    example = Path(__file__).resolve().parents[4] / "examples" / "ec2.toml"
    shutil.copy(example, project.folder / "cluster.toml")


def test_doctor_command_finds_no_problem_in_the_ec2_example(project):
    copy_example(project)

    code, said = project.run("doctor")

    assert code == 0, said
    assert not project.cloud.instances


def test_up_command_reports_missing_aws_credentials(project):
    copy_example(project)
    del os.environ["AWS_ACCESS_KEY_ID"]

    code, said = project.run("up")

    assert code != 0 and "there are no AWS credentials" in said and "Traceback" not in said
    assert not project.cloud.instances
