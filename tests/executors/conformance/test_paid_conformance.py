"""An account's owner runs the laws under a small amount, through the real command line."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.conformance_file import anonymize
from cluster_reconciler.executors.conformance import LAWS
from cluster_reconciler.executors.conformance.meter import CostMeter
from cluster_reconciler.executors.conformance.paid_run import (
    ACCOUNT_LAWS,
    SKIPPED,
    STOPS_A_MACHINE,
    laws_in_order,
)
from cluster_reconciler.executors.node.keeper import timer
from tests.kits.cli.cli_kit import insist
from tests.kits.cli.timeouts import command_line_after
from tests.kits.clouds import ec2_kit, vast_kit
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import DEADLINE_S, until

GROUP = "image = 'pytorch/pytorch'\ngpu = 'RTX 4090:1'\ncommand = 'echo started; exec sleep 1000'"
KIT = ("doctor", "--conformance", "--spend")
SKIP_ENDPOINT_WAIT = f"""
from cluster_reconciler.executors.conformance.trial import Trial
def until(trial, look, otherwise, limit=None, until=Trial.poll_until):
    if "gives no endpoint" in otherwise:
        limit = trial.subject.time_limit - {DEADLINE_S}
    return until(trial, look, otherwise, limit)
Trial.poll_until = until
"""
"""Takes `DEADLINE_S` off the wait for an endpoint.  Renting and destroying keep their timeout."""
TIME_OUT_AT_CONSOLE = """
from cluster_reconciler.executors.conformance.paid_trial import CollectedNotices, Trial
seen = []
def waits(notices, identity, wait, waits=CollectedNotices.waits):
    waits(notices, identity, wait)
    seen.append(wait)
def until(trial, look, otherwise, limit=None, until=Trial.poll_until):
    if "gives no endpoint" in otherwise:
        until(trial, lambda: look() or "console" in str(seen), otherwise)
        limit = 0
    return until(trial, look, otherwise, limit)
CollectedNotices.waits, Trial.poll_until = waits, until
"""
"""Lets the wait for an endpoint time out once the provider waits for the machine's console."""
NO_WIND_DOWN = """
from cluster_reconciler.executors.providers.remote.machines import timers
timers.WIND_DOWN_S = 0
"""
"""Keeps a provider that notices a law's shutdown deadline late from postponing it by a minute."""
TIME_OUT_ON_REQUEST = """
from pathlib import Path
from cluster_reconciler.executors.conformance.trial import Trial
request = Path("time-out")
def until(trial, look, otherwise, limit=None, until=Trial.poll_until):
    if "after its deadline" in otherwise:
        until(trial, lambda: request.exists() or look(), otherwise)
        if not request.exists():
            return True
        request.unlink()
        limit = 2 * trial.settle  # A listing may lag by the settle time.
    return until(trial, look, otherwise, limit)
Trial.poll_until = until
"""
"""Lets the wait for a machine's shutdown time out once the project has the file `time-out`."""


@pytest.fixture
def patch_program(monkeypatch):
    """A function that makes the command line run the given code first."""

    def patch(code):
        for kit in ec2_kit, vast_kit:
            monkeypatch.setattr(kit, "PROGRAM", (sys.executable, *command_line_after(code)))

    return patch


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=100, lag=0.05) as made:
        made.write(GROUP)
        yield made


@contextmanager
def started(project, *words, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT):
    env = {**project.env, "TMPDIR": str(project.folder)}  # A kill leaves the folder of a law.
    with subprocess.Popen(
        [*vast_kit.PROGRAM, *KIT, *words],
        cwd=project.folder,
        env=env,
        text=True,
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=stderr,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_conformance_run_on_rented_machines_schedules_every_check_exactly_once():
    assert sorted(laws_in_order()) == sorted([*LAWS, *ACCOUNT_LAWS])
    assert SKIPPED.keys() <= LAWS.keys()


def test_shutdown_timers_keep_an_abandoned_provider_test_within_its_spend_limit():
    now, ends = [0.0], []
    meter = CostMeter(1.00, 0.50, lambda: now[0])

    for machine, (at, price) in enumerate([(0, 0.4), (600, 0.5), (900, 0.5)]):
        now[0] = at
        meter.start_billing(machine, price, 9)
        ends.append(price * meter.seconds_left() / 3600)

    assert 0.8 < sum(ends) <= 1.00


def test_spend_meter_accepts_a_machines_price_rise_only_within_the_hourly_limit():
    meter = CostMeter(1.00, 0.50)
    assert meter.start_billing(0, 0.25, 1.00) and meter.start_billing(1, 0.25, 1.00)

    assert [meter.affords(0, price) for price in (0.75, 0.80)] == [True, False]


@pytest.mark.server
def test_a_conformance_run_stops_within_its_spend_limit_without_touching_other_runs(project):
    project.up()
    project.until(lambda: "| started" in project.said(), "the real node runs")
    [real] = project.fake.running()
    with_cuda(project.fake)

    code, said = project.run(*KIT, "0.06")

    assert code == 6, said
    assert "for $0.30" in said and "the test stops before it costs $0.06" in said
    assert "held     outputs_are_fetched" in said and "broken" not in said
    assert "not run  a_node_joins" in said and "no machine is left" in said
    assert project.fake.existing() == [real] and project.said().count("| started") == 1
    estimate = float(re.search(r"for about \$([\d.]+)", said)[1])
    assert project.fake.cost() - real.cost() <= estimate < 0.06


@pytest.mark.server
def test_a_conformance_run_on_ec2_runs_the_selected_checks_and_leaves_no_instance(tmp_path):
    with project_at_ec2(tmp_path) as project:
        project.write("[groups.worker]\ncommand = 'true'\ncopy = '.'")
        laws = "--law", "outputs_are_fetched", "--law", "cancel_ends_every_process"

        code, said = project.run(*KIT, "1.00", "--json", *laws)

        report = json.loads(said.splitlines()[-1])
        assert code == 0, said
        assert [one["result"] for one in report["laws"]] == ["held", "skipped"]
        assert report["machines"] == len(project.cloud.instances) == 1
        assert not project.cloud.billing()


def interrupt_after_renting(project, number):
    """Send the signal to a paid check once it has rented a machine, and return its output."""
    project.fake.load = 600
    with started(project, "0.05", "--from", "outputs_are_fetched") as process:
        until(project.fake.existing, "a machine is rented")
        process.send_signal(number)
        said = process.communicate(timeout=DEADLINE_S)[0]
    assert process.returncode == -number
    return said


@pytest.mark.server
def test_a_conformance_run_destroys_its_rented_machine_on_sigint(project):
    said = interrupt_after_renting(project, signal.SIGINT)

    assert "--from outputs_are_fetched" in said and "no machine is left" in said
    assert not project.fake.existing()


@pytest.mark.server
def test_a_machine_left_by_a_killed_conformance_run_has_a_shutdown_timer_and_is_removed_by_gc(
    project,
):
    interrupt_after_renting(project, signal.SIGKILL)

    [rental] = project.fake.existing()
    [end] = {*re.findall(r"\b\d{10}\b", rental.request["onstart"])}
    assert 0 < int(end) - time.time() < 0.05 / (3 * rental.gpu_price) * 3600
    assert project.run("gc", "cluster.toml", "--yes")[0] == 0
    assert not project.fake.existing()


@pytest.mark.server
def test_a_conformance_run_reports_a_failed_check_and_still_destroys_its_rented_machine(
    project, patch_program
):
    patch_program(SKIP_ENDPOINT_WAIT)
    project.fake.load = 600

    code, said = project.run(*KIT, "1", "--law", "a_node_joins", "--timeout", f"{DEADLINE_S + 1}s")

    assert code == 1
    assert "broken   a_node_joins" in said and "gives no endpoint" in said
    assert project.fake.rentals and not project.fake.existing()


@pytest.mark.server
def test_a_conformance_run_warns_of_further_charges_if_it_cannot_destroy_its_rented_machine(
    project,
):
    project.fake.load = 600
    with started(project, "1", "--from", "outputs_are_fetched") as process:
        until(project.fake.existing, "a machine is rented")
        project.fake.outage = "503"
        process.send_signal(signal.SIGINT)
        assert any("a second Ctrl-C" in line for line in process.stdout)
        insist(process, signal.SIGINT)
        said = process.stdout.read()
        process.wait(DEADLINE_S)

    assert process.returncode == 1
    assert re.search(
        r"these machines may still exist and be billed: .* of run \d+; run `.* gc cluster.toml`",
        said,
    )


@pytest.mark.server
def test_an_interactive_conformance_run_asks_for_confirmation_before_renting_machines(project):
    ours, theirs = pty.openpty()
    with open(ours, "wb", 0) as keys, started(project, "1", stdin=theirs, stderr=theirs) as process:
        os.close(theirs)
        keys.write(b"n\n")

        assert process.wait(DEADLINE_S) == 2
        assert b"rent them? [y/N]" in os.read(ours, 4096)
    assert not project.fake.rentals


@pytest.mark.server
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("0.001",), "give --spend 0.04 or more"),
        (("nan",), "--spend must be an amount"),
        (("1", "--law", "none"), "there is no conformance check 'none'"),
    ],
)
def test_a_conformance_run_rejects_an_invalid_spend_limit_or_check_name_before_renting(
    project, words, cause
):
    code, said = project.run(*KIT, *words)

    assert code == 2 and cause in said, said
    assert not project.fake.rentals


@pytest.mark.server
def test_a_conformance_run_refuses_to_rent_from_a_provider_that_reports_no_prices(project):
    (project.folder / "mine.py").write_text(
        "class Mine:\n    create = list = address = destroy = print\n"
    )
    (project.folder / "cluster.toml").write_text(
        "[providers.mine]\nkind = 'mine:Mine'\n[groups.a]\nprovider = 'mine'\ncommand = 'true'"
    )

    code, said = project.run(*KIT, "1")

    assert code == 2 and "does not report what the machines of a cost" in said, said


def only(*laws):
    return [word for law in laws for word in ("--law", law)]


def with_cuda(fake, *, error=0):
    """Its images get a `ctypes` that finds a library with the three calls of CUDA's driver."""
    library = f"""import ctypes
class Cuda:
    def __init__(self, name): assert name == "libcuda.so.1"
    def cuInit(self, flags): return {error}
    def cuDeviceGetCount(self, count): count._obj.value = 1; return 0
    def cuDeviceGetName(self, name, size, device): name.value = b"RTX 4090"; return 0
ctypes.CDLL = Cuda"""
    fake.prepare = f"mkdir /opt/cuda; echo '{library}' > /opt/cuda/sitecustomize.py"
    fake.env = {"PYTHONPATH": "/opt/cuda"}


def report_in(said):
    return Path(re.search(r"without secrets and addresses: (.*)", said)[1]).read_text()


@pytest.mark.server
def test_a_conformance_run_on_vast_ai_verifies_cuda_and_the_machines_shutdown_timers(
    project, patch_program
):
    patch_program(NO_WIND_DOWN)
    with_cuda(project.fake)

    code, said = project.run(*KIT, "1", *only(*ACCOUNT_LAWS))

    assert code == 0 and "4 held" in said, said
    assert "CUDA finds 1x RTX 4090" in said and "reports no host key" in said
    assert "its disk is then billed until you run `gc`" in said
    _, _, destroyed, stopped = project.fake.rentals.values()
    assert destroyed.destroyed_by == "itself"
    assert re.search("running exited .*running", " ".join(str(to) for _, to in stopped.history))
    assert not project.fake.existing() and "4 held" in report_in(said)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("law", "result", "finding"),
    [
        ("a_new_machine_accepts_a_login", "held", "has checked the host key"),
        ("the_command_sees_its_gpus", "skipped", "the group does not set `gpu`"),
        ("the_timer_destroys_its_machine", "held", "the machine was gone"),
        (STOPS_A_MACHINE, "held", "gave its result after a start"),
    ],
    ids=["login", "gpus", "destroy", "stop"],
)
def test_paid_conformance_checks_on_ec2_verify_the_host_key_and_the_shutdown_timer(
    tmp_path, patch_program, law, result, finding
):
    patch_program(NO_WIND_DOWN)
    with project_at_ec2(tmp_path) as project:
        project.write("[groups.worker]\ncommand = 'true'")

        code, said = project.run(*KIT, "1", *only(law))

        assert code == 0 and f"1 {result}" in said and finding in said, said
        assert bool(project.cloud.calls["StartInstances"]) == (law == STOPS_A_MACHINE)
        assert not project.cloud.billing()


@pytest.mark.proof
def test_a_conformance_run_fails_if_the_ec2_console_output_shows_no_ssh_host_key(
    tmp_path, patch_program
):
    patch_program(TIME_OUT_AT_CONSOLE)
    with project_at_ec2(tmp_path) as project:
        project.write("[groups.worker]\ncommand = 'true'")
        project.cloud.console_delay = 600

        code, said = project.run(*KIT, "1", *only("a_new_machine_accepts_a_login"))

        assert code == 1 and "its console does not show its host key" in report_in(said), said
        assert not project.cloud.billing()


def await_failed_shutdown(fake, index):
    """Wait until the timer of the machine with this index has failed to shut the machine down."""
    box = until(lambda: fake.rack.boxes[index:], "the machine boots")[0]
    until(lambda: box.read(timer.TRY).endswith(timer.FAILED), "its timer is refused")


@pytest.mark.proof
def test_the_conformance_report_lists_cuda_and_shutdown_timer_failures_without_leaking_secrets(
    project, patch_program
):
    patch_program(NO_WIND_DOWN + TIME_OUT_ON_REQUEST)
    with_cuda(project.fake, error=803)
    project.fake.env["CONTAINER_API_KEY"] = "not-its-key"
    laws = "the_command_sees_its_gpus", "the_timer_destroys_its_machine", STOPS_A_MACHINE

    with started(project, "1", *only(*laws)) as process:
        for index in 1, 2:
            await_failed_shutdown(project.fake, index)
            (project.folder / "time-out").touch()
        said = process.communicate(timeout=DEADLINE_S)[0]

    report = report_in(said)
    assert process.returncode == 1, said
    assert "3 broken" in report and "CUDA answers error 803" in report, said
    assert "still exists after its deadline" in report and "still runs after its" in report
    assert KEY not in report and project.fake.rack.network not in report
    assert not project.fake.existing()


@pytest.mark.server
def test_a_broken_shutdown_timer_fails_conformance_even_if_the_provider_lists_no_machines(
    project, patch_program
):
    patch_program(NO_WIND_DOWN + TIME_OUT_ON_REQUEST)
    project.fake.env["CONTAINER_API_KEY"] = "not-its-key"
    with started(project, "1", *only("the_timer_destroys_its_machine")) as process:
        await_failed_shutdown(project.fake, 0)
        project.fake.outage = "empty"
        (project.folder / "time-out").touch()
        said = process.communicate(timeout=DEADLINE_S)[0]

    assert "broken   the_timer_destroys_its_machine" in said, said
    assert "still exists after its deadline" in said


@pytest.mark.server
def test_a_conformance_run_ended_by_ctrl_c_destroys_its_powered_off_machine_and_writes_a_report(
    project, patch_program
):
    patch_program(NO_WIND_DOWN)

    def is_stopped():
        project.fake.gpus_taken |= project.fake.rentals.keys()
        return any(one.status == "scheduling" for one in project.fake.existing())

    with started(project, "1", *only(STOPS_A_MACHINE)) as process:
        until(is_stopped, "a machine has stopped, and cannot start")
        process.send_signal(signal.SIGINT)
        said = process.communicate(timeout=DEADLINE_S)[0]

    assert "ended by SIGINT" in report_in(said) and "no machine is left" in said
    assert not project.fake.existing()


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("root@203.0.113.9:4022 is silent", "[address]:4022 is silent"),
        ("connect to host ssh5.example.net port 22", "connect to host [address] port 22"),
        ("GPU1.Example.COM or gpu1.Example.com", "[address] or [address]"),
        ("libcuda.so.1 is missing; budget.total", "libcuda.so.1 is missing; budget.total"),
        ("at 203.0.113.9, or [2001:db8::9]:22", "at [address], or [[address]]:22"),
        ("ip-10-0-3-7.eu-west-1.compute.internal", "[address]"),
        ("User: arn:aws:iam::123456789012:user/ada is not", "User: [account] is not"),
        ("of the account 123456789012", "of the account [account]"),
        ("mail to ada@example.org", "mail to [address]"),
        ("GET https://example.org/v0/?api_key=abc failed", "GET [url] failed"),
        ("the key /users/ada/.ssh/id is lost", "the key [path] is lost"),
        (f"it refuses {'3fa9' * 16} now", "it refuses [key] now"),
    ],
)
def test_conformance_report_redacts_addresses_accounts_paths_and_keys(line, shown):
    assert anonymize(line) == shown


def test_redacting_a_conformance_report_leaves_check_names_times_and_prices_unchanged():
    line = (
        "  held  outputs_are_fetched (12 s, $0.01) at 10:20:30; Ec2Machines.list; budget.per_hour"
    )

    assert anonymize(line) == line
