"""The quote, `offers` and `doctor` cover every entry of a list of providers."""

import json
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.doctor.conformance import TIME_LIMIT, prepare_checks
from cluster_reconciler.actors.runs.manager.costs import quotes
from cluster_reconciler.actors.runs.manager.costs.needs import ExistingNode
from cluster_reconciler.actors.runs.prices.offers import ANSWER_TIMEOUT, open_providers
from cluster_reconciler.actors.store.file import Stored, StoredAttempt
from cluster_reconciler.decider.account import Account
from cluster_reconciler.decider.life import Life
from cluster_reconciler.messages.money import Spend
from cluster_reconciler.messages.shape import Pin
from tests.kits.cli import selling_plug_in
from tests.kits.trace.trace_kit import run_verb

SHOP = 'kind = "tests.kits.cli.selling_plug_in:Shop"'
FREE = '{ name = "process", parallel = 1 }'
CHEAP = '{ name = "cheap", wait = "20m", parallel = 2 }'
"""Its first two machines cost $0.40 and $0.50 per hour."""
DEAR = '{ name = "dear", wait = "40m", parallel = 2 }'
"""Each of its machines costs $2 per hour."""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    selling_plug_in.calls.clear()
    selling_plug_in.answer.clear()
    yield
    selling_plug_in.answer.set()
    assert "create" not in selling_plug_in.calls


def sweep(*entries, group="count = 9", budget="total = 30", mood="", restart="never"):
    Path("cluster.toml").write_text(
        f'name = "sweep"\nbudget = {{ {budget} }}\n[providers.cheap]\n{SHOP}\nmood = "{mood}"\n'
        f'[providers.dear]\n{SHOP}\nmood = "types"\n'
        f'[groups.w]\nprovider = [{", ".join(entries)}]\ncommand = "true"\n'
        f'restart = "{restart}"\n{group}'
    )
    return load_shape("cluster.toml")


def cheap_up_to(price):
    return CHEAP.replace(" }", f", max_price = {price} }}")


@contextmanager
def shops(loaded):
    with open_providers(loaded, ["cheap", "dear"], ANSWER_TIMEOUT) as (made, _):
        yield [*made.values()]


def start(loaded):
    with shops(loaded) as providers:
        return quotes.quote_start(loaded, providers, None, reruns=False)


def task(loaded, index, provider, *, price=None, is_done=False):
    spec = loaded.shape.specs_of(loaded.shape.groups[0].on(provider))[index]
    return ExistingNode(spec, price, is_done, is_done)


def change(old, new, *known, spent=0.0):
    with shops(new) as providers, pytest.MonkeyPatch.context() as patch:
        patch.setattr(quotes, "existing_nodes_in_state", lambda _: known)
        state = SimpleNamespace(account=Account(spent))
        cluster = SimpleNamespace(
            shape=old.shape,
            internals=SimpleNamespace(providers=providers, state=lambda: state),
            status=lambda **_: SimpleNamespace(spend=Spend(spent, 0.0, 0)),
        )
        shape = replace(new.shape.with_orders_of(old.shape), pinned=new.shape.pinned)
        return quotes.quote_change(cluster, old, shape)


def test_the_quote_names_each_paid_entry_with_its_wait_and_its_highest_cost():
    quote = start(sweep(FREE, cheap_up_to(0.6), DEAR))

    assert quote.lines == (
        "may rent 4 machines at a time; the run costs up to $4.90 per hour",
        "  w on cheap: up to 2 new machines for $0.90 per hour: 1x RTX 4090",
        "    rents once a task has waited 20m, for at most $1.20 per hour",
        "  w on dear: up to 2 new machines for $4.00 per hour",
        "    rents once a task has waited 40m, at the prices of that time, for at most $30.00 in all",
        "budget: $30.00 in total; that lasts about 6h7m",
        "if this computer is off or offline once the commands run, w on cheap, w on dear would be stopped",
        "  machines bill until `down`, and never end by themselves, so nothing limits what an absence costs",
        '  to leave sooner, set controller = "HOST"',
    )


@pytest.mark.parametrize(
    ("group", "machines", "per_hour"), [("count = 1", 1, 2), ("count = 9\nparallel = 3", 3, 4.5)]
)
def test_sums_count_only_the_dearest_machines_that_the_job_can_use(group, machines, per_hour):
    quote = start(sweep(FREE, CHEAP, DEAR, group=group))

    assert (quote.machines, quote.per_hour) == (machines, per_hour)
    assert json.loads(run_verb("offers", "--json").out)["per_hour"] == per_hour


REUSE = 'count = 9\nreuse = true\nidle_timeout = "5m"'


def pool_machine(loaded, index, price):
    return ExistingNode(loaded.shape.specs_of(loaded.shape.groups[0].pools[0])[index], price, False)


def test_with_reuse_the_quote_counts_idle_machines_beyond_the_jobs_parallel():
    quote = start(sweep(CHEAP.replace('"20m"', "0"), DEAR, group=f"{REUSE}\nparallel = 2"))

    assert (quote.machines, quote.per_hour) == (4, 4.9)
    assert "    pays for idle machines for 5m" in quote.lines
    assert json.loads(run_verb("offers", "--json").out)["per_hour"] == 4.9


def test_a_change_counts_a_pools_machine_once_and_at_its_price():
    old = sweep(FREE, CHEAP, group=REUSE)
    new = sweep(FREE, CHEAP.replace("= 2", "= 3"), group=REUSE)
    known = pool_machine(old, 0, 0.3), task(old, 1, "cheap")

    quote = change(old, new, *known)

    assert change(old, old, *known) is None
    assert (quote.machines, quote.per_hour) == (2, 1.2)
    assert quote.lines[1] == "  w on cheap: 1 machine rented already, for $0.30 per hour"


def test_a_change_counts_the_pool_machines_that_finish_at_a_removed_entry():
    old = sweep(FREE, CHEAP, group=REUSE)

    quote = change(old, sweep(FREE, DEAR, group=REUSE), pool_machine(old, 0, 0.3))

    assert (quote.machines, quote.per_hour) == (2, 4.3)


def test_adding_reuse_asks_again():
    assert change(sweep(FREE, CHEAP), sweep(FREE, CHEAP, group=REUSE)).machines == 2


@pytest.mark.parametrize(
    ("entry", "mood", "bound"), [(cheap_up_to(0.1), "", 0.2), (CHEAP, "hangs", None)]
)
def test_a_sold_out_or_silent_entry_needs_consent_but_refuses_no_start(
    entry, mood, bound, monkeypatch
):
    monkeypatch.setattr(quotes, "ENTRY_TIMEOUT", timedelta(milliseconds=50))

    quote = start(sweep(FREE, entry, mood=mood))

    assert (quote.machines, quote.per_hour) == (2, bound)
    assert "for at most $" in quote.lines[2]
    assert quote.warnings[0].startswith("w on cheap may get no machine")


def test_the_hourly_budget_refuses_a_start_only_if_every_entry_exceeds_it():
    budget = "total = 30, per_hour = 0.3"

    assert "one machine of w on dear costs" in start(sweep(FREE, DEAR, budget=budget)).warnings[0]
    assert run_verb("offers").code == 0
    with pytest.raises(RequestRefused, match="can never start"):
        start(sweep('{ name = "cheap", parallel = 1 }', DEAR, budget=budget))
    assert run_verb("offers").code == 1


@pytest.mark.parametrize("is_done", [False, True])
def test_adding_a_paid_entry_needs_consent_although_no_task_waits(is_done):
    old = sweep(FREE, group="count = 1")
    new = sweep(FREE, DEAR, group="count = 1")

    quote = change(old, new, task(old, 0, "process", is_done=is_done))

    assert (quote.machines, quote.per_hour) == (1, 2)
    assert ("    only if finished tasks run again" in quote.lines) == is_done


@pytest.mark.parametrize(
    ("was", "now", "asks"),
    [("40m", "1m", True), ("= 2", "= 3", True), ("40m", "1h", False), ("= 2", "= 1", False)],
)
def test_an_edit_of_a_full_entry_needs_consent_if_it_may_rent_sooner_or_more(was, now, asks):
    old = sweep(FREE, DEAR)
    rented = [task(old, index, "dear", price=2.0) for index in (0, 1)]

    quote = change(old, sweep(FREE, DEAR.replace(was, now)), *rented)

    assert bool(quote and quote.machines) == asks


def test_raising_the_jobs_parallel_needs_consent_although_each_entry_keeps_its_own():
    old = sweep(FREE, CHEAP, DEAR, group="count = 9\nparallel = 2")

    assert change(old, sweep(FREE, CHEAP, DEAR)).machines == 4


def test_an_edit_that_repeats_a_free_success_is_quoted():
    old = sweep(FREE, DEAR, group="count = 2")
    new = sweep(FREE, DEAR, group='count = 2\nenv.A = "1"')
    success = task(old, 0, "process", is_done=True)

    assert change(old, old, success) is None
    assert change(old, new, success).machines == 2


def test_a_machine_of_a_removed_entry_counts_while_it_works():
    old = sweep(FREE, DEAR)
    rented = task(old, 0, "dear", price=2.0)

    assert change(old, sweep(FREE), rented) is None
    assert change(old, sweep(FREE, CHEAP), rented).per_hour == 2.9


def test_an_entry_that_is_full_of_begun_tasks_is_quoted_with_its_old_and_its_new_price():
    old = sweep(FREE, cheap_up_to(3), group="count = 2\nshape.disk_gb = 99")
    new = sweep(FREE, cheap_up_to(0.6), group="count = 2")
    pinned = (Pin(("w-0", "w-1"), old.shape.groups[0]),)
    spared = replace(new, shape=replace(new.shape, pinned=pinned))
    rented = [task(old, index, "cheap", price=1.0) for index in (0, 1)]

    quote = change(old, spared, *rented)

    assert quote.lines[1:4] == (
        "  w on cheap: 2 machines rented already, for $2.00 per hour",
        "  w on cheap: up to 2 new machines for $0.90 per hour: 1x RTX 4090",
        "    rents once a task has waited 20m, for at most $6.00 per hour",
    )
    assert "w-0, w-1 rents by the earlier settings, for up to $3.00 per hour" in quote.warnings[0]
    assert change(spared, spared, *rented) is None


@pytest.mark.parametrize("count", [2, 5])
def test_a_single_provider_that_is_full_of_begun_tasks_is_quoted_with_the_new_machines(count):
    def on_dear(keys):
        sweep('"dear"', group=f"count = {count}\nparallel = 2\n{keys}")
        file = Path("cluster.toml")
        file.write_text(file.read_text().replace('["dear"]', '"dear"'))
        return load_shape(file)

    old = on_dear("")
    new = on_dear("shape.disk_gb = 99")
    pinned = (Pin(("w-0", "w-1"), old.shape.groups[0]),)
    spared = replace(new, shape=replace(new.shape, pinned=pinned))
    rented = [task(old, index, "dear", price=0.5) for index in (0, 1)]

    quote = change(old, spared, *rented)

    assert quote.lines[:3] == (
        "may rent 2 machines at a time; the run costs up to $4.00 per hour",
        "  w: 2 machines rented already, for $1.00 per hour",
        "  w: up to 2 new machines for $4.00 per hour",
    )
    assert change(spared, spared, *rented) is None


def test_a_takeover_is_quoted_with_the_earlier_price_of_a_begun_task():
    old = sweep(FREE, cheap_up_to(3), group="count = 2\nshape.disk_gb = 99")
    new = sweep(FREE, cheap_up_to(0.6), group="count = 2\nenv.A = '1'")
    pinned = (Pin(("w-0",), old.shape.canonical().groups[0]),)
    spec = old.shape.expand()["w-0"]
    begun = StoredAttempt("w-0", 1, 0, life=Life(number=1, size=2))
    shape = replace(new.shape.canonical(), pinned=pinned)
    stored = Stored(shape, attempts=(begun,), specs={0: spec})

    with shops(new) as providers:
        quote = quotes.quote_start(new, providers, stored, reruns=False)

    assert "w-0 rents by the earlier settings, for up to $3.00 per hour" in quote.warnings[0]


def test_with_the_total_spent_only_a_higher_total_needs_consent():
    old = sweep(FREE, CHEAP)

    assert change(old, sweep(FREE, CHEAP, DEAR), spent=30).machines == 0
    assert change(old, sweep(FREE, CHEAP, budget="total = 40"), spent=30).machines == 2


@pytest.mark.process
def test_offers_and_doctor_show_each_entry_and_pass_if_one_is_sold_out():
    sweep(FREE, cheap_up_to(0.1), DEAR)

    rows = json.loads(run_verb("offers", "w", "--json").out)["groups"]
    offers = run_verb("offers")
    doctor = run_verb("doctor")

    assert [(row["group"], row["provider"], row["wait"]) for row in rows] == [
        ("w", "process", 0),
        ("w", "cheap", 1200),
        ("w", "dear", 2400),
    ]
    assert (offers.code, doctor.code) == (0, 0)
    assert "w: up to 2 machines from dear once a task has waited 40m, for $4.00" in offers.out
    assert "warning  offers: w: no offer costs at most 0.1" in doctor.out
    assert "w: 2 offers, from $1.00 an hour" in doctor.out


def test_the_conformance_checks_use_the_settings_of_the_chosen_entry():
    loaded = sweep(FREE, cheap_up_to(0.45), DEAR)

    with pytest.raises(RequestRefused, match="choose one with --provider: cheap, dear"):
        prepare_checks(loaded, None, 5, [], TIME_LIMIT)
    assert (
        "$0.45 at most"
        in prepare_checks(loaded, None, 5, [], TIME_LIMIT, entry="cheap").quote.lines[1]
    )
    said = run_verb("doctor", "--conformance", "--spend", "0.01", "--provider", "dear")
    assert "too little to run the tests on machines that cost $2.00" in said.err


def test_failed_tasks_are_quoted_while_another_task_may_still_earn_them_a_try():
    old = sweep(FREE, group="count = 3")
    failed = [
        ExistingNode(task(old, index, "process").spec, None, is_done=True) for index in (0, 1)
    ]

    quote = change(old, sweep(FREE, DEAR, group="count = 3"), *failed)

    assert quote.machines == 2


TAKES_FAILED = DEAR.replace(" }", ", failover = true }")


@pytest.mark.parametrize(
    ("group", "words"),
    [
        ("count = 9", "3 of those, with 4 tries each: 3 rentals, or 12 if the machines are lost"),
        ('count = 9\nrestart_on = "new-machine"', "4 tries each: 12 rentals"),
        ("count = 1\nretries = 1", "2 tries each: 1 rental, or 2 if the machines are lost"),
    ],
)
def test_the_quote_says_what_a_command_that_fails_everywhere_rents(group, words):
    quote = start(sweep(FREE, TAKES_FAILED, group=group, restart="on-failure"))

    [line] = (line for line in quote.lines if "failed elsewhere" in line)
    assert line.endswith(words)
    assert "failed elsewhere" not in str(start(sweep(FREE, TAKES_FAILED)).lines)


def test_adding_failover_to_a_service_needs_consent_to_what_a_typo_rents():
    old = sweep(FREE, DEAR, restart="always")
    new = sweep(FREE, TAKES_FAILED, restart="always")

    assert "at most 3 of those, with 3 starts each: up to 9 rentals" in str(change(old, new).lines)


def test_adding_failover_needs_consent_and_counts_the_failed_tasks():
    old = sweep(FREE, DEAR, group="count = 2", restart="on-failure")
    new = sweep(FREE, TAKES_FAILED, group="count = 2", restart="on-failure")
    done = task(old, 0, "process", is_done=True)
    failed = ExistingNode(task(old, 1, "process").spec, None, is_done=True)

    quote = change(old, new, done, failed)

    assert (quote.machines, quote.per_hour) == (1, 2)
    assert "only if finished" not in str(quote.lines)
    assert change(old, new).machines == 2
    assert change(new, old) is None


def test_the_quote_of_a_service_has_each_paid_entry_within_per_hour():
    quote = start(sweep(FREE, CHEAP, DEAR, budget="per_hour = 3", restart="always"))

    assert (quote.machines, quote.per_hour) == (4, 3)
    assert sum("for at most $3.00 per hour" in line for line in quote.lines) == 2


def test_a_larger_count_of_a_service_is_quoted_if_it_may_rent_more():
    keys = {"budget": "per_hour = 6", "restart": "always"}
    old = sweep(FREE, DEAR, group="count = 1", **keys)

    quote = change(old, sweep(FREE, DEAR, group="count = 3", **keys), task(old, 0, "process"))

    assert quote.machines == 2


def test_a_job_is_not_refused_for_the_rentals_that_a_listed_service_may_never_need():
    job = '[groups.j]\nprovider = "cheap"\ncommand = "true"\nrestart = "never"'
    loaded = sweep(FREE, DEAR, group=f"count = 2\n{job}", budget="per_hour = 3", restart="always")

    assert start(loaded).per_hour == 3
