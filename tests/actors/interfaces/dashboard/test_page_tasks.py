"""Everyday tasks in real Chromium: old results, long logs, new tabs, small screens and costs."""

import json
import os
import re
import signal
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import to_builtins

from cluster_reconciler.actors.runs.control.api.costs import cost_line
from cluster_reconciler.actors.runs.control.api.reports import SpendView
from tests.kits.waiting import until
from tests.kits.web.page_kit import Desk, chromium, expect, own_network, press, tab, visit

pytestmark = pytest.mark.server

CAUSE = "RuntimeError: CUDA out of memory"
TUNING = """[groups.trial]
matrix = { seed = [1, 2], learning_rate = [0.1, 0.01], model = ["organisation/a-pretrained-model"] }
copy = "."
command = "sh train.sh $learning_rate $seed $model"
restart = "never"
outputs = ["model"]
scalars = { epoch = "epoch {}", tokens_per_second = "speed {}", a_long_name_of_a_number = "other {}", gradient_norm = "norm {}", val_loss = "loss {}" }
[groups.talker]
command = "seq 2500; exec sleep 300"
"""
TRAIN = f"""for epoch in 1 2; do printf '%s\\n' "epoch $epoch" "speed 1234.56" "other 1" "norm 0.5" "loss LOSS$2$epoch"; done
echo LOSS > model
if [ $1-$2 = 0.1-2 ]; then echo '{CAUSE}' >&2; exit 1; fi
"""
FAILED = "trial-2"
RENTED = """budget = { per_hour = 15.00, total = 20.00 }
[providers.cloud]
kind = "tests.kits.clouds.measured_gpus:rented"
folder = "FOLDER"
[groups.rank]
count = 2
provider = "cloud"
command = "while echo step; do sleep 1; done"
[groups.notebook]
provider = "cloud"
command = "exec sleep 300"
[groups.trial]
matrix = { lr = [0.1] }
command = "echo CAUSE at $lr >&2; exit 1"
restart = "never"
"""


@pytest.fixture(scope="module")
def browser():
    with own_network(), chromium() as made:
        yield made


@pytest.fixture(scope="module")
def desk(browser, tmp_path_factory):
    with closing(Desk(tmp_path_factory.mktemp("desk"))) as made:
        yield made


@pytest.fixture(scope="module")
def address(desk):
    """Of a dashboard with the live runs `other` and `tuning`.  An earlier `tuning` has ended."""
    for name, loss in ("tuning", "5."), ("tuning", "3."), ("other", "7."):
        desk.up(
            name, TUNING, "--keep", files={"train.sh": TRAIN.replace("LOSS", loss)}, check=False
        )
        desk.run(name, "wait", check=False)
        if loss == "5.":
            desk.run(name, "down")
    return desk.dashboard("--run", "tuning").address


@pytest.fixture
def page(browser):
    with tab(browser) as made:
        yield made


def open_results(page, address, run="tuning"):
    visit(page, address, run)
    page.get_by_role("link", name="Results").click()
    expect(page.locator(".curves")).to_be_visible()


def fact(page, title):
    return (
        page.locator(".panel dl div").filter(has=page.get_by_text(title, exact=True)).locator("dd")
    )


def expect_readable(cell, text):
    """Wait until the characters of `text` are on the screen, and nothing cuts or covers them."""
    expect(cell).to_contain_text(text)
    cell.evaluate("cell => scrollBy(0, cell.getBoundingClientRect().top - innerHeight / 2)")
    is_readable = """(cell, text) => {
        const walker = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT), range = new Range();
        while (!walker.nextNode().data.includes(text));
        const node = walker.currentNode, start = node.data.indexOf(text);
        range.setStart(node, start);
        range.setEnd(node, start + text.length);
        const { left, right, top, height } = range.getBoundingClientRect();
        return [left + 1, right - 1].every((x) => document.elementFromPoint(x, top + height / 2) === node.parentElement);
    }"""
    until(lambda: cell.evaluate(is_readable, text), lambda: f"{text} is cut or out of view")


def test_a_row_of_an_earlier_run_shows_its_own_details_and_folder(page, desk, address):
    # given an earlier trial-0, whose name a job of the live run has too
    rows = json.loads(desk.run("tuning", "results", "--all", "--json"))["rows"]
    old, new = (next(row for row in rows if row["val_loss"] == loss) for loss in (5.12, 3.12))
    assert old["node"] == new["node"] == "trial-0"
    open_results(page, address)
    page.get_by_label("Runs to compare").select_option(label="All runs of the project")

    # when
    page.locator(f'[id="row-{old["run"]}/trial-0"]').click()

    # then
    expect(fact(page, "Folder")).to_have_text(old["folder"])
    assert Path(old["folder"], "model").read_text() == "5.\n"
    expect(fact(page, "run")).to_have_text(old["run"])
    expect(fact(page, "val_loss")).to_have_text("5.12")
    expect(page.locator(".panel").get_by_role("button")).to_have_text(["Close"])

    # and the details stay with that job in a new order and after a reload
    press(page, "val_loss")
    expect(page.locator("[aria-sort]")).to_have_text("val_loss")
    page.reload()
    expect(fact(page, "Folder")).to_have_text(old["folder"])

    # and Enter opens the best row
    page.get_by_role("grid").press("Enter")
    expect(fact(page, "Folder")).to_have_text(new["folder"])


def test_nothing_is_selected_after_switching_to_another_run(page, address):
    open_results(page, address)
    page.locator(f"#row-{FAILED} .name").click()
    expect(page.locator(".selection").get_by_role("button", name="Cancel job")).to_be_visible()

    page.get_by_role("link", name="Runs").click()
    page.get_by_role("link", name="other").click()
    page.get_by_role("link", name="Results").click()

    expect(page.locator(".selection")).to_have_text(
        "Select a curve with a click or the arrow keys."
    )
    expect(page.locator(".current, .panel")).to_have_count(0)


def test_going_back_to_another_run_closes_the_dialog(page, address):
    visit(page, address, "other")
    visit(page, address, "tuning")
    press(page, "End run")
    expect(page.get_by_role("dialog")).to_contain_text("End the run tuning?")

    page.go_back()

    expect(page.get_by_role("heading", name="other")).to_be_visible()
    expect(page.locator("dialog")).to_have_count(0)


def test_every_line_of_a_long_log_can_be_reached(page, address):
    def expect_lines(first, last):
        expect(lines.first).to_have_text(str(first))
        assert lines.all_text_contents() == [str(n) for n in range(first, last + 1)]

    visit(page, address, "tuning")
    page.get_by_role("link", name="Logs").click()
    page.get_by_label("Output of").select_option("talker-0")
    lines = page.locator(".single .line .text")
    expect_lines(1501, 2500)

    page.get_by_role("button", name="500 earlier lines").dispatch_event("click")
    expect_lines(501, 1500)
    expect(lines.last).to_be_in_viewport()

    press(page, "Go to the start")
    expect_lines(1, 1000)
    expect(lines.first).to_be_in_viewport()

    for first, last in (1001, 2000), (2001, 2500):
        page.get_by_role("button", name="later lines").click()
        expect_lines(first, last)
    expect(page.get_by_role("button", name="later lines")).to_have_count(0)
    press(page, "Resume")
    expect_lines(1501, 2500)


def test_a_link_works_in_a_new_tab_and_from_there_in_the_next(page, address):
    visit(page, address, "tuning")

    with page.context.expect_page() as opened:
        page.get_by_role("link", name=FAILED).click(button="middle")
    second = opened.value
    expect(second.locator(".panel h2")).to_have_text(FAILED)

    page.goto("about:blank")
    third = page.context.new_page()
    third.goto(second.url)
    expect(third.locator(".panel h2")).to_have_text(FAILED)


def test_a_copied_link_and_the_browsers_storage_do_not_give_the_token_away(page, browser, address):
    token = address.partition("#token=")[2]
    visit(page, address, "tuning")
    expect(page.locator(".problem")).to_be_visible()

    assert token not in page.url + page.content()
    assert page.context.storage_state() == {"cookies": [], "origins": []}
    with tab(browser) as other_user:
        other_user.goto(page.url)
        expect(other_user.get_by_role("alert")).to_contain_text("has no token")

    # A tab with another channel gets nothing, although it has asked before one that gets the token.
    without, invited = page.context.new_page(), page.context.new_page()
    without.goto(re.sub(r"channel=[^&]+", "channel=another", page.url))
    expect(without.get_by_role("alert")).to_contain_text("has no token")
    invited.goto(page.url)
    expect(invited.get_by_role("heading", name="tuning")).to_be_visible()
    assert without.evaluate("sessionStorage.length") == 0


@pytest.mark.parametrize("view", ["Nodes", "Results"])
def test_the_cause_of_a_failed_trial_is_readable_on_a_laptop(page, address, view):
    visit(page, address, "tuning")

    page.get_by_role("link", name=view).click()

    expect(page.get_by_role("grid", name=view)).to_be_visible()
    expect_readable(page.locator(f"#row-{FAILED}"), CAUSE)


@pytest.mark.parametrize("scope", ["This run", "All runs of the project"])
def test_a_phone_shows_a_setting_and_the_metric_together(page, address, scope):
    page.set_viewport_size({"width": 375, "height": 800})
    open_results(page, address)

    page.get_by_label("Runs to compare").select_option(label=scope)

    expect(
        page.get_by_role("grid", name="of 4 jobs" if scope == "This run" else "of 8 jobs")
    ).to_be_visible()
    row = page.get_by_role("row").filter(has_text="3.22", has_not_text=CAUSE)
    for text in "trial-3", "0.01", "3.22":
        expect_readable(row, text)
    expect_readable(page.get_by_role("row").filter(has_text="3.22").first, "RuntimeError")


def test_enter_after_sorting_opens_the_row(page, address):
    open_results(page, address)
    press(page, "learning_rate")
    expect(page.locator(".row .name")).to_have_text(["Node", *(f"trial-{n}" for n in (1, 3, 0, 2))])

    page.keyboard.press("Enter")

    expect(page.locator(".panel h2")).to_have_text("trial-1")
    expect(page.locator("[aria-sort]")).to_have_attribute("aria-sort", "ascending")


def test_prices_budgets_and_gpu_figures_are_those_of_status(page, desk, address):
    # given two busy machines and an idle one on a simulated cloud, and a failed local job
    (shop := desk.folder / "shop").mkdir()
    (shop / "knobs").write_text('{"price": 1.89}')
    desk.env["PYTHONPATH"] = str(Path(__file__).parents[4])
    desk.up(
        "rented",
        RENTED.replace("FOLDER", str(shop)).replace("CAUSE", CAUSE),
        "--yes",
        "--keep",
        check=False,
    )

    # when
    visit(page, address, "rented")
    expect(page.get_by_role("region", name="Health")).to_contain_text("1 idle")
    expect(page.locator(".row .gpu")).to_have_text(["GPU", "", "0%", "96%", "96%"])
    expect_readable(page.locator("#row-trial-0"), f"{CAUSE} at 0.1")
    page.locator("#row-rank-0").click()

    # then
    status, spend = (
        desk.run("rented", "status", check=False),
        page.get_by_role("region", name="Estimated spend"),
    )
    assert "$5.67 per hour (at most $15.00) for 3 machines" in status
    expect(spend).to_contain_text(re.compile(r"of \$20.00\$5.67/h \(limit \$15.00\)"))
    assert "the budget stops the run in 3h" in status
    expect(spend).to_contain_text("budget lasts 3h")
    expect(page.locator(".group .rate")).to_have_text(["$1.89 per hour", "$3.78 per hour"])
    expect(page.get_by_role("region", name="Use", exact=True)).to_contain_text("64% GPU on average")
    of_node = dict(
        re.findall(r"^([a-z ]+): +(.*)", desk.run("rented", "status", "rank-0"), re.MULTILINE)
    )
    for title in "Price", "GPU use", "GPU memory", "Memory":
        expect(fact(page, title)).to_have_text(of_node[title.lower()])

    # and without a reconciler, the cost is an upper bound
    os.kill(
        json.loads(desk.run("rented", "status", "--json", check=False))["run"]["pid"],
        signal.SIGKILL,
    )
    expect(spend.locator(".figure")).to_have_text(re.compile(r"up to \$\S+ of \$20.00"))
    assert re.search(r"up to \$\S+ of \$20.00 spent", desk.run("rented", "status", check=False))

    # and the final cost is the same too
    desk.run("rented", "down")
    spent = re.search(r"about (\$\S+ of \$20.00) spent", desk.run("rented", "status", check=False))[
        1
    ]
    expect(spend.locator(".figure")).to_have_text(spent)


@pytest.mark.parametrize(
    ("cost", "in_status", "on_page"),
    [
        (
            SpendView(0, 0, 0, unpriced=2),
            "cost: 2 machines of unknown price",
            "Not known2 machines",
        ),
        (SpendView(1, 2, 1, keep_disks=1, disks_per_day=0.12), "$0.12 a day", "$0.12 a day"),
    ],
)
def test_unknown_prices_and_the_cost_of_disks_show_as_in_status(
    page, address, cost, in_status, on_page
):
    def with_cost(route):
        status = route.fetch().json()
        status["run"]["spend"] = to_builtins(cost)
        route.fulfill(json=status)

    page.route(re.compile(r"/api/runs/[^/]+$"), with_cost)
    visit(page, address, "tuning")

    assert in_status in cost_line(cost)
    expect(page.get_by_role("region", name="Estimated spend")).to_contain_text(on_page)
    page.unroute_all(behavior="ignoreErrors")
