"""A user's whole tasks at the fake Vast.ai, through the real command line."""

import re
import shutil

import pytest

from cluster_reconciler.executors.providers.remote.machines.timers import LOGIN_S
from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.shutdown_timers import expire_timers
from tests.kits.clouds.vast_container import IMAGES, MappedPort
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.service_addresses import http_status, service_addresses
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S

pytestmark = pytest.mark.server

TORCH = 'image = "pytorch/pytorch"\ngpu = "RTX 4090:1"\nmax_price = 0.60\n'
SERVICE = f"{TORCH}command = 'echo started; exec sleep 1000'"
LIFETIME_S = NEVER_S + 1 + LOGIN_S
"""The latest shutdown deadline with `unattended = '1h'` and `stop_time = '1s'`."""
TRAIN = """import os, subprocess
can_unshare = subprocess.run(["unshare", "--user", "true"]).returncode == 0
print(os.environ["CUDA_HOME"], can_unshare, "CONTAINER_API_KEY" in os.environ, file=open("model", "w"))
"""


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.3, lag=0.2) as made:
        yield made


@pytest.mark.real_start
def test_up_command_runs_jobs_to_completion_on_the_cheapest_available_vast_offers(
    project,
):
    fake = project.fake
    fake.taken, fake.onstart_delay, fake.env = 1, 1, {"CUDA_HOME": "/opt/the cuda's"}
    (project.folder / "train.py").write_text(TRAIN)
    job = 'command = "python train.py"\ncopy = "."\nrestart = "on-failure"\noutputs = ["model"]'
    project.write(f"count = 2\n{TORCH}{job}", "budget = { per_hour = 2.00, total = 25.00 }")

    code, said = project.run("up", "--logs")

    assert code == 0, said
    models = [path.read_text() for path in project.folder.glob("outputs/worker-*/model")]
    assert models == ["/opt/the cuda's False False\n"] * 2
    assert sorted(rental.offer["id"] for rental in fake.rentals.values()) == [1001, 1002]
    assert not fake.existing()
    assert not any(key in said for key in (KEY, *(one.key for one in fake.rentals.values())))


def test_vast_nodes_connect_through_mapped_ports_and_never_see_the_account_key(project):
    fetch = "import os, urllib.request as r; print(r.urlopen('http://' + os.environ['AT']).status)"
    project.write(
        f"{TORCH}ports = [8000]\ncommand = 'python -m http.server 8000'\nready.port = 8000\n"
        f"[groups.client]\nprovider = 'vast'\n{TORCH}env.AT = 'address:worker-0:8000'\n"
        f"command = '''echo got $(python -c \"{fetch}\"); sleep 1000'''"
    )
    project.up()
    project.until(lambda: "got 200" in project.said(), "the client has an answer")
    places = "/root /tmp /run /var/lib /var/log /etc/rack /proc/[0-9]*/environ /proc/[0-9]*/cmdline"
    for rental in project.fake.running():
        search = f"find {places} -xdev -type f | xargs grep -ls '%s[%s]'"  # Not its own words.
        assert rental.box.run(search % (rental.key[:-1], rental.key[-1]), check=False)
        assert not rental.box.run(search % (KEY[:-1], KEY[-1]), check=False)

    code, said = project.run("down")

    assert code == 0, said
    assert [rental.destroyed_by for rental in project.fake.rentals.values()] == ["account"] * 2


def test_a_vast_service_is_reached_at_its_service_address_only_if_its_port_is_mapped(project):
    # Given a service that maps its port, and one that maps none
    serve = f"{TORCH}command = 'python -m http.server 8000'\nready.port = 8000\n"
    project.write(f"{serve}ports = [8000]\n[groups.closed]\nprovider = 'vast'\n{serve}")

    # when both run
    project.up()
    project.until(lambda: "converged: " in project.said(), "the services run")

    # then
    found = service_addresses(project.run("status", "--json")[1])
    assert found["closed-0"] is None
    assert not found["worker-0"].endswith(":8000") and http_status(found["worker-0"]) == 200


def test_a_single_node_vast_gang_uses_loopback_as_its_master_address(project):
    project.write(f"{TORCH}together = true\ncommand = 'echo at $PET_MASTER_ADDR; sleep 1000'")

    project.up()

    project.until(lambda: "| at " in project.said(), "the node runs")
    assert "| at 127.0.0.1" in project.said()


def test_a_vast_spot_machine_lost_to_a_higher_bid_is_destroyed_and_replaced_on_another_host(
    project,
):
    project.write(f"{SERVICE}\nspot = true")
    project.up()
    project.until(lambda: "started" in project.said(), "the node runs")
    [first] = project.fake.running()

    project.fake.outbid(first.id)

    project.until(lambda: project.said().count("| started") == 2, "it runs again")
    [second] = project.fake.existing()
    assert second.offer["machine_id"] != first.offer["machine_id"]
    assert "outbid" in project.said()


def test_a_new_reconciler_regains_access_to_a_vast_machine_after_the_ssh_keys_are_lost(
    project, tmp_path
):
    project.write(SERVICE, "unattended = '5m'")
    project.up()
    project.until(lambda: "| started" in project.said(), "the node runs")
    project.kill()
    [rental] = project.fake.running()
    project.fake.rewrite_keys(rental.id)
    shutil.move(tmp_path / "state/cluster-reconciler/vast-key", tmp_path / "lost")
    logins = rental.box.run("grep -c Accepted /var/log/sshd.log")

    project.up()

    project.until(lambda: rental.box.run("grep -c Accepted /var/log/sshd.log") != logins, "a login")
    code, said = project.run("down")
    assert code == 0, said
    assert [*project.fake.rentals.values()] == [rental]
    assert rental.ended


CHECKPOINTS = (
    f"{TORCH}restart = 'on-failure'\noutputs = ['step']\ncommand = "
    "'test -e step && echo second >>step && exit; echo first >step; echo saved; exec sleep 1000'"
)


def saved(project):
    return (project.folder / "outputs/worker-0/step").read_text().split()


def with_checkpoint(project, top="unattended = '5m'"):
    project.write(CHECKPOINTS, top)
    project.up()
    project.until(lambda: "| saved" in project.said(), "the job has a checkpoint")
    project.until(lambda: "running at" in project.said(), "it counts as running")
    return project.fake.running()[0]


def test_a_vast_job_resumes_from_its_checkpoint_after_credit_is_added(project):
    project.fake.credit = 3
    first = with_checkpoint(project, "budget = { total = 25 }")
    assert "has $3.00 of credit, less than the $25.00" in project.said()

    project.fake.credit = 0
    project.fake.stop(first.id)
    project.until(lambda: "cannot be started now" in project.said(), "it says why it waits")
    assert "has no credit; add credit" in project.run("status")[1]
    assert not first.ended
    project.fake.credit = 10

    assert project.process.wait(DEADLINE_S) == 0
    assert saved(project) == ["first", "second"]
    assert not project.fake.existing()


OFFLINE_JOB = f"{CHECKPOINTS}\nstop_time = '1s'"
OFFLINE_SETTINGS = "unattended = '5m'", "lost_after = '2s'"


def kept_offline_rental(project, *, takeover=False):
    """Take a job's host offline for longer than `lost_after`, and return its kept rental."""
    fake = project.fake
    project.write(OFFLINE_JOB, *OFFLINE_SETTINGS)
    project.up()
    project.until(lambda: "| saved" in project.said(), "the job has a checkpoint")
    project.until(lambda: "running at" in project.said(), "it counts as running")
    [rental] = fake.running()
    fake.offline(rental.id)
    if takeover:
        project.kill()
        project.up()
    project.until(lambda: "It is kept for" in project.said() or rental.ended, "it is noticed")
    listings = len(fake.calls("list"))
    project.until(lambda: len(fake.calls("list")) > listings + 2 or rental.ended, "time passes")

    assert not rental.ended
    status = " ".join(project.run("status")[1].split())
    assert re.search(r"although its host is offline\W+at most (59m|1h)", status), status
    assert "`down --abandon-outputs`" in status
    return rental


@pytest.mark.parametrize("then", ["returns", "takeover", *proofs("new ports", "stopped")])
def test_a_job_continues_from_its_checkpoint_when_its_offline_vast_host_returns(project, then):
    fake = project.fake
    rental = kept_offline_rental(project, takeover=then == "takeover")

    if then == "new ports":
        rental.ports[22].close()
        rental.ports[22] = MappedPort(fake.host, 22, lambda: rental.box)
    (fake.stop if then == "stopped" else fake.wake)(rental.id)

    assert project.process.wait(DEADLINE_S) == 0
    assert saved(project) == ["first", "second"]
    assert not fake.existing()


def test_lowering_the_output_download_timeout_ends_the_wait_for_an_offline_machine(
    project,
):
    rental = kept_offline_rental(project)

    project.write(f"{OFFLINE_JOB}\nfetch_timeout = '3s'", *OFFLINE_SETTINGS)
    project.run("apply", "--yes")

    project.until(lambda: project.said().count("| saved") == 2, "it starts anew")
    assert rental.ended
    # The last fetch must succeed, so it gets the default timeout again.
    project.write(OFFLINE_JOB, *OFFLINE_SETTINGS)
    assert project.run("apply", "--yes")[0] == 0
    assert project.run("down")[0] == 0
    assert not project.fake.existing()


def test_down_command_with_the_abandon_outputs_flag_destroys_an_offline_vast_machine(project):
    kept_offline_rental(project)

    assert project.run("down", "--abandon-outputs")[0] == 0

    assert not project.fake.existing()


@pytest.mark.parametrize("fault", ["stopped", "unlisted", "lost key", "offline"])
def test_down_command_fetches_outputs_from_a_faulty_vast_machine_after_a_reconciler_kill(
    project, tmp_path, fault
):
    rental = with_checkpoint(project)
    project.kill()
    if fault == "stopped":
        project.fake.stop(rental.id)
    elif fault == "unlisted":
        project.fake.outage = "empty"
    elif fault == "offline":
        rental.becomes("offline")
    else:
        (tmp_path / "state/cluster-reconciler/vast-key").write_text("")

    code, said = project.run("down")

    assert code == 0, said
    assert saved(project) == ["first"]
    assert rental.ended
    assert not [*tmp_path.glob("state/**/address-*")]


def test_down_command_fails_and_names_the_cause_while_the_vast_api_key_is_expired(project):
    # given a machine whose reconciler has died, and logins that have expired
    fake = project.fake
    fake.rack.pauses_uptime = True
    project.write(f"{SERVICE}\nstop_time = '1s'", "unattended = '1h'")
    project.up()
    project.until(lambda: "| started" in project.said(), "the node runs")
    [rental] = fake.running()
    fake.expired = [KEY, rental.key]
    project.kill()
    expire_timers([rental.box], lambda: fake.calls("destroy"), within=LIFETIME_S)

    # when `down` is refused, then it says what to do, and fails once its time is up
    project.log.write_text("")
    project.start("down", "--timeout", "1h")
    project.until(lambda: "for a key that lasts" in project.said(), "`down` names the cause")
    project.kill()
    code, said = project.run("down", "--timeout", "1ms")
    assert code != 0, said

    assert not rental.ended
    fake.expired = [KEY]
    expire_timers([rental.box], lambda: rental.ended, within=LIFETIME_S)
    fake.expired = []
    assert project.run("down")[0] == 0


def test_a_private_vast_image_with_python_in_a_venv_runs_and_its_registry_password_stays_secret(
    project, tmp_path
):
    token = "the-token-of-the-registry"
    project.env["LOGIN"] = project.fake.image_login = f"-u me -p {token} docker.io"
    project.fake.prepare = IMAGES["vastai/pytorch"]
    job = "restart = 'never'\ncommand = 'python -V && command -v python'"
    project.write(f"image = 'private/a'\n{job}", provider="image_login = 'env:LOGIN'")

    code, said = project.run("up", "--logs")

    assert code == 0 and "| /venv/main/bin/python" in said, said
    files = [path for path in tmp_path.glob("state/**/*") if path.is_file()]
    assert files and token not in said
    assert not [path for path in files if token.encode() in path.read_bytes()]


def test_up_command_with_a_wrong_registry_password_fails_after_renting_only_one_machine(project):
    project.env["LOGIN"], project.fake.image_login = "-u me -p wrong-token", "-u me -p right-token"
    job = "image = 'private/a'\nrestart = 'never'\ncommand = 'true'"
    project.write(job, provider="image_login = 'env:LOGIN'")

    code, said = project.run("up")

    assert (code, len(project.fake.rentals), project.fake.existing()) == (2, 1, []), said
    assert "pull access denied" in said and "`image_login`" in said


def test_a_copied_account_key_is_refused_before_renting_and_masked_if_it_is_allowed(project):
    (project.folder / ".env").write_text(f"KEY={KEY}\n")
    group = f"{TORCH}copy = '.'\nrestart = 'never'\ncommand = 'cat .env'"
    project.write(group)
    code, said = project.run("up")
    assert code == 2 and '".env" sets KEY' in said and KEY not in said
    assert not project.fake.rentals

    project.write(group, top="allow = ['exposed-secret']")
    code, said = project.run("up", "--logs")

    assert code == 0, said
    assert f"| KEY={'*' * len(KEY)}\n" in said


def test_up_command_rents_nothing_if_the_budgets_safety_margin_exceeds_the_budget(
    project,
):
    project.write(SERVICE, "budget = { total = 0.05, margin = '1h' }")

    code, said = project.run("up")

    assert (code, project.fake.rentals) == (2, {})
    assert "shorten margin, or raise total" in said


def test_machines_destroy_themselves_when_the_reconciler_never_returns(project):
    project.fake.rack.pauses_uptime = True
    project.write(
        f"{SERVICE}\nstop_time = '1s'\n"  # This image has neither curl nor wget.
        f"[groups.bare]\nprovider = 'vast'\nimage = 'ubuntu'\ncommand = 'true'\nstop_time = '1s'",
        "unattended = '1h'",
    )
    project.up()
    project.until(lambda: "| started" in project.said(), "the node runs")
    project.until(lambda: "its image has no python3" in project.said(), "the cause is named")

    project.kill()

    expire_timers(project.fake.rack.boxes, lambda: not project.fake.existing(), within=LIFETIME_S)
    assert {rental.destroyed_by for rental in project.fake.rentals.values()} == {"itself"}


@pytest.mark.parametrize(
    ("key", "credit", "gpu", "cause"),
    [
        ("wrong", 5, "RTX 4090", "does not accept the API key"),
        (KEY, 0, "RTX 4090", "has no credit"),
        (KEY, 5, "RTX 4090:8", "the number of GPUs (8) excludes 60 of 60"),
    ],
)
def test_up_command_fails_before_renting_on_a_wrong_key_no_credit_or_no_matching_offer(
    project, key, credit, gpu, cause
):
    project.env["VAST_API_KEY"], project.fake.credit = key, credit
    project.write(f"image = 'a'\ngpu = '{gpu}'\ncommand = 'true'")

    code, said = project.run("up")

    assert code != 0
    assert cause in said
    assert not project.fake.rentals


def test_a_vast_host_on_which_tasks_keep_failing_is_avoided_even_though_it_is_the_cheapest(project):
    project.fake.host_env = {500: {"IS_BROKEN": "yes"}}
    job = "command = 'test -z \"$IS_BROKEN\"'\nrestart = 'on-failure'\ncount = 6\nparallel = 2"
    project.write(f"{TORCH}{job}", "retry = { initial_delay = '20ms' }")
    project.run("up", "-d", "--keep")

    code, said = project.run("wait")

    try:
        assert code == 0, said
        hosts = [rental.offer["machine_id"] for rental in project.fake.rentals.values()]
        assert 1 <= hosts.count(500) <= 3
        assert "host 500 gets no more jobs of worker" in project.run("status")[1]
        assert "has not blocked 501" in project.run("hosts", "resume", "501")[1]
        assert project.run("hosts", "resume", "500") == (0, "500 is in use\n")
        assert "host 500" not in project.run("status")[1]
    finally:
        project.run("down")


@pytest.mark.parametrize(
    ("group", "top", "limit"),
    [("max_price = 0.4", "", "max_price"), ("", "budget = { per_hour = 0.4 }", "budget.per_hour")],
)
def test_a_vast_machine_is_replaced_if_its_price_rose_above_a_limit_between_offer_and_rental(
    project, group, top, limit
):
    project.fake.rises = [1.67, 1.1]
    project.write(f"image = 'pytorch/pytorch'\ncommand = 'true'\nrestart = 'never'\n{group}", top)

    code, said = project.run("up")

    assert code == 0, said
    assert f"to $0.506 per hour since its offer, which is more than {limit}" in said, said
    assert "so the machine is released; if that repeats, raise the limit or try later" in said, said
    assert (len(project.fake.rentals), project.fake.existing()) == (2, [])


def test_up_command_reports_an_exhausted_vast_search_quota(project):
    project.fake.quota = 0
    project.write(SERVICE)

    code, said = project.run("up")

    assert (code, "daily quota" in said, "network" in said) == (2, True, False), said
