"""The start script of a rented machine, really run on machines of a rack."""

import shutil
import time

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.node.keeper import timer
from cluster_reconciler.executors.node.keeper.timer import NAME, ORDERS, OWED
from cluster_reconciler.executors.providers.remote.machines.timer_script import (
    DEADLINE,
    self_destruct_script,
)
from tests.kits.clouds.rack import Rack
from tests.kits.waiting import until

TIMERS = f"grep -ls '({NAME}) [^Z] 1 ' /proc/[0-9]*/stat | cut -d/ -f3"
"""Prints the pids of a box's timers."""
HOUR = 3600


def script(self_destruct="poweroff", *, date=10**6, most=HOUR, least=60):
    return self_destruct_script(self_destruct, date=int(time.time()) + date, most=most, least=least)


def line(*numbers):
    return f"{' '.join(map(str, numbers))} {':'.join(map(str, reversed(numbers)))}"


def left(box):
    """The seconds until its timer ends it."""
    until(lambda: box.run(f"cat {ORDERS}", check=False), "its timer runs")
    now, _, end, *_ = box.run(f"cat /proc/uptime {ORDERS}").split()
    return int(end) - float(now)


def about(seconds):
    return pytest.approx(seconds, abs=8)


def reboot_with(box, record):
    left(box)
    box.run(f"kill -9 $({TIMERS}); echo '{record}' >{DEADLINE}")
    box.reboot()


@pytest.fixture
def rack(tmp_path):
    with Rack(tmp_path) as made:
        yield made


def test_timer_script_accepts_a_long_self_destruct_command_and_rejects_an_oversized_command():
    assert len(script("x" * 1300).encode()) <= 2500, "as `Order.script` promises"

    with pytest.raises(ProviderError, match=r"shorten it by \d+ bytes"):
        script("x" * 2000)


def test_a_machines_shutdown_timer_cannot_be_extended_past_its_hard_deadline(tmp_path, monkeypatch):
    orders = tmp_path / "orders"
    orders.touch()
    monkeypatch.setattr(timer, "ORDERS", str(orders))
    monkeypatch.setattr(timer, "_uptime", lambda: 1000.0)
    timer.renew_self_destruct_timer(10, 50, 2)
    seen = []

    for seconds in (5, 20, 500):
        timer.postpone_self_destruct(seconds)
        seen.append(orders.read_text().splitlines()[0].strip())
    orders.write_text(torn := "1010 9050 2 2:1050:1010")
    timer.postpone_self_destruct(500)

    assert seen == [line(1010, 1050, 2), line(1020, 1050, 2), line(1050, 1050, 2)]
    assert orders.read_text() == torn


def test_a_finished_jobs_machine_shuts_down_early_only_if_its_outputs_survive_the_shutdown(
    tmp_path, monkeypatch
):
    orders, mark = tmp_path / "orders", tmp_path / "owed"
    orders.touch()
    monkeypatch.setattr(timer, "ORDERS", str(orders))
    monkeypatch.setattr(timer, "OWED", str(mark))
    monkeypatch.setattr(timer, "_uptime", lambda: 1000.0)

    def end_after(seconds):
        timer.renew_self_destruct_timer(HOUR, None, 2)
        timer.protect_unfetched_results(seconds)
        timer.postpone_self_destruct(HOUR)
        return int(orders.read_text().split()[0]) - 1000

    assert end_after(300) == HOUR
    mark.touch()
    assert (end_after(300), end_after(None)) == (300, HOUR)


def test_postponing_a_machines_shutdown_can_be_made_conditional_on_having_a_hard_deadline(
    tmp_path, monkeypatch
):
    (orders := tmp_path / "orders").touch()
    monkeypatch.setattr(timer, "ORDERS", str(orders))
    monkeypatch.setattr(timer, "_uptime", lambda: 1000.0)
    timer.renew_self_destruct_timer(10, None, 2)

    timer.postpone_self_destruct(500, needs_limit=True)

    assert orders.read_text().split()[0] == "1010"


@pytest.mark.server
@pytest.mark.parametrize("is_owed", [True, False])
def test_the_shutdown_timer_powers_off_a_machine_with_unfetched_results_instead_of_destroying_it(
    rack, is_owed
):
    ends = {"self_stop": "echo stop >~/end; poweroff", "login": 60, "most": HOUR, "least": 0}
    box = rack.boot(self_destruct_script("echo destroy >~/end; poweroff", date=2**40, **ends))

    for _ in range(2):
        left(box)
        box.run(f"echo 5 >{OWED}" * is_owed + f"\necho {line(1, 1, 0)} >{ORDERS}")
        until(lambda: not box.is_on, "it ends")
        box.power_on()

        assert left(box) == about(60)
        assert box.run("cat ~/end") == ("stop\n" if is_owed else "destroy\n")


@pytest.mark.server
@pytest.mark.parametrize(
    ("date", "expected"), [(10**6, HOUR), (600, 600), (-HOUR, 60)],
    ids=["no budget", "a near end of the budget", "an image that took an hour"],
)  # fmt: skip
def test_a_rented_machines_first_shutdown_deadline_is_clamped_to_the_allowed_range(
    rack, date, expected
):
    assert left(rack.boot(script(date=date))) == about(expected)


@pytest.mark.server
def test_running_the_shutdown_timer_script_twice_starts_only_one_timer_and_does_not_block(rack):
    box = rack.boot(env={"SCRIPT": script()}, script='echo "$SCRIPT" >~/start')
    until(lambda: box.run("cat ~/start", check=False), "it is written")

    box.run("sh -e ~/start | cat")
    left(box)
    box.run("sh -e ~/start | cat")

    assert len(box.run(TIMERS).split()) == 1


@pytest.mark.server
@pytest.mark.parametrize(
    ("date", "seconds", "expected"), [(600, 900, 600), (10**8, 900, 900), (-(10**8), 900, 30)],
    ids=["a right clock", "a clock that is behind", "a clock that is ahead"],
)  # fmt: skip
def test_a_reboot_does_not_extend_the_shutdown_deadline(rack, date, seconds, expected):
    box = rack.boot(script())

    reboot_with(box, line(int(time.time()) + date, seconds, 30))

    assert left(box) == about(expected)
    # The margin is given once, so a machine that keeps rebooting ends too.
    until(lambda: box.run(f"cat {DEADLINE}").split()[2] == "0", "no margin is left")


@pytest.mark.server
@pytest.mark.parametrize("record", ["", "17", "1 2 3 3:2:9", line("x", "-", "*")])
def test_a_corrupt_deadline_file_resets_the_shutdown_timer_as_on_first_boot(rack, record):
    box = rack.boot(script())

    reboot_with(box, record)

    assert left(box) == about(HOUR)


@pytest.mark.server
def test_a_machines_shutdown_timer_restores_its_corrupt_or_deleted_deadline_file(rack):
    box = rack.boot(script())
    left(box)

    for damage in (f"echo 1 2 3 3:2:9 >{ORDERS}", f"rm {ORDERS}"):
        box.run(damage)
        until(lambda: len(box.run(f"cat {ORDERS}", check=False)) > 20, "they are restored")

    assert left(box) == about(HOUR)


@pytest.mark.server
def test_a_failed_self_destruct_command_is_retried_on_a_full_disk_under_dash_bash_and_busybox(rack):
    # The command fails, has quotes, and needs the script's environment.
    command = """[ "$KEY" = 'a b' ] && echo >>/run/tries; false"""
    start = f"cat /dev/zero >~/all; {script(command, most=1, least=1)}"
    shells = filter(None, map(shutil.which, ("dash", "bash", "busybox")))

    boxes = [
        rack.boot(f"ln -sf {shell} /bin/sh; {start}", {"KEY": "a b"}, disk="1m") for shell in shells
    ]

    until(
        lambda: all(len(box.run("cat /run/tries", check=False)) > 1 for box in boxes), "two tries"
    )
