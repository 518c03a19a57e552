"""Each way to start or change a run asks before an entry of a list may rent."""

import pytest

from tests.kits.control.customer import JOB, shop
from tests.kits.waiting import until

__all__ = ["shop"]

pytestmark = [pytest.mark.process, pytest.mark.proof]

ENTRY = "rents once a task has waited 1h, at the prices of that time, for at most $9.00 in all"


def write(shop, job=JOB, *, count=1, wait="1h", total=9):
    shop.write(job, count=count, budget=f"total = {total}")
    file = shop.user.folder / "cluster.toml"
    entries = (
        f'{{ name = "process", parallel = 1 }}, {{ name = "shop", wait = "{wait}", parallel = 2 }}'
    )
    file.write_text(file.read_text().replace('provider = "shop"', f"provider = [{entries}]"))


def declined(shop, line):
    code, shown = shop.asked(line, "n")
    assert (code, shop.orders) == (2, 0)
    return shown


def test_a_job_that_runs_for_free_is_quoted_at_every_start_and_change(user, shop):
    write(shop)
    assert ENTRY in declined(shop, "up")
    assert ENTRY in declined(shop, "up -d")
    user("up -d --yes")

    assert "up to 2 new machines" in declined(shop, "scale w=5")
    write(shop, wait="5m")
    assert "has waited 5m" in declined(shop, "apply")

    write(shop)
    user.kill()
    assert ENTRY in declined(shop, "up -d")
    user("down")
    assert ENTRY in declined(shop, "up --resume")


def test_a_stale_success_of_a_free_provider_is_quoted(user, shop):
    write(shop, JOB.replace("sleep 300", "echo old"))
    user("up")

    write(shop, JOB.replace("sleep 300", "echo new"))

    shown = declined(shop, "up --stale")
    assert ENTRY in shown
    assert "finished tasks" not in shown


def test_a_takeover_or_resume_with_the_total_spent_rents_nothing(user, shop):
    # given a run whose rented machine has used up the total, while a free task goes on
    shop.knobs(price=3600)
    write(shop, count=2, wait="0s", total=4)
    shop.command("up -d --yes")
    until(lambda: shop.orders and not shop.machines, "the total is spent")
    orders = shop.orders

    # when it is taken over, or resumed, then the quote has no machine to agree to
    user.kill()
    assert "rents no further machine" in user("up -d")
    user("down")
    assert "only the free providers" in user("plan --resume")
    assert "rents no further machine" in user("up -d --resume")

    # and only a higher total asks again
    write(shop, count=2, wait="0s", total=50)
    assert "may rent 2 machines" in shop.asked("apply", "n")[1]
    assert shop.orders == orders


def test_a_sweep_reuses_its_rental_also_for_the_next_up(user, shop):
    # given a sweep whose one rental has done several tasks, and is kept
    setups = shop.folder / "setups"
    keys = f'reuse = true\nidle_timeout = "10m"\nsetup = "echo >>{setups}"\nrestart = "never"'
    shop.write(f'{keys}\ncommand = "true"', count=3, budget="total = 9")
    file = user.folder / "cluster.toml"
    entries = '[{ name = "shop", parallel = 1 }, { name = "process", wait = "1h" }]'
    file.write_text(file.read_text().replace('provider = "shop"', f"provider = {entries}"))
    user("up --yes")
    assert (shop.orders, shop.machines, setups.read_text()) == (1, 1, "\n")
    assert "still pays for the machines of w.pool@shop-0" in user("status")

    # when it runs again, then nothing more is rented or set up
    file.write_text(file.read_text().replace('command = "true"', 'command = "echo again"'))
    assert "the setup of w on shop is not repeated" in user("up --yes")
    assert "again" in user("logs w-2")
    assert (shop.orders, setups.read_text()) == (1, "\n")

    # until the pool is named too
    user("restart w w.pool")
    user("wait")
    assert (shop.orders, setups.read_text()) == (1, "\n\n")
    user("down")
    assert shop.machines == 0
