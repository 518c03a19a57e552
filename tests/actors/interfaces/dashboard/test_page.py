"""The page in real Chromium, with the real `dashboard` command and real runs."""

import json
import os
import re
import signal
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.costs import spend_view
from cluster_reconciler.actors.runs.control.api.jobs import failover_text
from cluster_reconciler.actors.runs.control.api.reports import UsageView
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.messages.money import KeptDisk, Spend
from cluster_reconciler.messages.provider_lists import FailoverStatus
from tests.kits.runtime import cluster_kit
from tests.kits.waiting import until
from tests.kits.web.page_kit import Desk, chromium, expect, own_network, press, tab, visit
from tests.kits.web.web_kit import Site, dashboard, simulated

pytestmark = pytest.mark.server

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
SWEEP = r"""[groups.trial]
count = 5
copy = "."
command = "sh trial.sh"
restart = "never"
[groups.best]
after = ["trial"]
command = "true"
restart = "never"
[groups.talker]
command = 'seq 200; while sleep 0.2; do printf "\033[32mtick\033[0m\n"; done'
"""
TRIAL = rf"""printf 'epoch  10%%\repoch 100%%\n\033[32msaved\033[0m\033]0;title\007\n'
echo '{MARKUP}'
[ $CLUSTER_RECONCILER_INDEX = 0 ] && exit
seq -s ' ' 200 >&2; echo "MemoryError: <i>no room</i> for batch $CLUSTER_RECONCILER_INDEX" >&2; exit 7
"""
SERVICE = """[groups.w]
count = 2
command = "echo up; exec sleep 300"
ready.output = "up"
"""
FILES = """[groups.stays]
count = 3
parallel = 2
copy = "."
command = "sh look.sh"
restart = "never"
outputs = ["ckpt"]
[groups.moves]
copy = "."
command = "sh look.sh"
restart = "always"
restart_on = "new-machine"
outputs = ["ckpt"]
[groups.job]
workdir = ".."
command = "test -e fixed"
restart = "never"
[groups.own]
workdir = ".."
command = "exec sleep 300"
"""
STEERED = """[groups.t]
matrix = { lr = [2, 0] }
restart = "never"
scalars = { loss = "loss {}" }
command = '''
echo loss 4; echo loss $((4 - lr)); until [ -e FOLDER/more ]; do sleep 0.2; done
echo loss 1; until [ -e FOLDER/end ]; do sleep 0.2; done'''
"""
LISTED = """[providers.later]
kind = "process"
[groups.t]
count = 2
provider = [{ name = "process", parallel = 1 }, { name = "later", wait = "1h" }]
command = "exec sleep 300"
restart = "never"
"""
LOOK = """found=$(ls ckpt other 2>/dev/null); touch ckpt other; echo "found: [$(echo $found)]"
exec sleep 300
"""


@pytest.fixture(scope="module", autouse=True)
def network():
    with own_network():
        yield


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture(scope="module")
def desk(tmp_path_factory):
    with closing(Desk(tmp_path_factory.mktemp("desk"))) as made:
        yield made


@pytest.fixture(scope="module")
def address(desk):
    """Of a dashboard that has begun with the run `sweep`, which no test changes."""
    desk.up("sweep", SWEEP, "--keep", files={"trial.sh": TRIAL})
    desk.run("sweep", "wait", check=False)
    return desk.dashboard("--run", "sweep").address


@pytest.fixture
def page(browser):
    with tab(browser) as made:
        yield made


def nodes_of(desk, run):
    return {one["node"]: one for one in json.loads(desk.run(run, "status", "--json"))["nodes"]}


def next_update(page):
    """Returns once the page has drawn a status that it has asked for after this call."""
    for _ in range(2):
        with page.expect_request(re.compile(r"/runs/[^/]+$")):
            page.evaluate("import('/assets/feeds.js').then((feeds) => feeds.expireFeeds())")


def test_a_list_has_a_line_for_each_entry_and_each_tasks_provider_also_on_a_phone(
    page, address, desk
):
    desk.up("listed", LISTED)
    page.set_viewport_size({"width": 375, "height": 1200})

    visit(page, address, "listed")

    entries = page.get_by_label("Providers of t").get_by_role("listitem")
    expect(entries).to_contain_text(["process1 runningworks", "lateropens in"])
    expect(page.locator(".row .provider")).to_have_text(["Provider", "process", ""])
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    page.get_by_role("link", name="Results").click()
    expect(page.locator(".results .provider")).to_have_text(["Provider", "process", ""])
    desk.run("listed", "down")


def test_the_dashboard_leads_from_the_overview_to_the_cause_of_a_failed_job(page, address):
    page.goto(address)

    expect(page.get_by_role("region", name="Health")).to_contain_text("4 jobs failed")
    expect(page.get_by_role("region", name="Jobs")).to_contain_text("1 of 6 succeeded")
    expect(page.get_by_role("region", name="Health")).to_contain_text("1 skipped")
    expect(page.locator(".problem h3")).to_have_text([re.compile("4 jobs failed .*MemoryError")])
    expect(page.locator(".row .name")).to_have_text(
        ["Node", "trial-1", "trial-2", "trial-3", "trial-4", "talker-0", "trial-0", "best-0"]
    )
    assert "token" not in page.url

    page.get_by_role("link", name="trial-2").click()
    page.reload()

    panel = page.get_by_role("complementary", name="Node trial-2")
    expect(panel.get_by_role("group", name="Last output")).to_contain_text("for batch 2")
    expect(panel.locator(".steps")).to_contain_text("failed: exited with code 7")
    page.go_back()
    expect(panel).to_have_count(0)
    page.get_by_role("link", name="Timeline").click()
    expect(page.locator("#row-trial-3 .bars")).to_have_attribute("aria-label", re.compile("code 7"))
    success = re.compile(r"s, succeeded after")
    expect(page.locator("#row-trial-0 .bars")).to_have_attribute("aria-label", success)
    assert not page.failed_loads


def test_the_dashboard_renders_html_and_terminal_codes_in_output_safely(page, address):
    visit(page, address, "sweep")
    expect(page.locator(".problem h3")).to_contain_text("<i>no room</i>")

    page.get_by_role("link", name="Events").click()
    expect(page.get_by_role("list", name="Events")).to_contain_text("<i>no room</i>")
    assert "queued or done" not in page.content()
    page.get_by_role("link", name="Logs").click()
    page.get_by_label("Output of").select_option("trial-0")

    expect(page.locator(".line .text")).to_have_text(["epoch 100%", "saved", MARKUP])
    page.get_by_label("Output of").select_option("")
    expect(page.locator(".line .green").last).to_have_text("tick")
    page.get_by_label("Search the output").fill("ALERT(1)><b")
    expect(page.locator(".line mark")).to_have_text(["alert(1)><b"] * 5)
    assert page.locator("main img, main b, main script").count() == 0
    shown = "async (text) => (await import('/assets/terminal.js')).plain(text)"
    assert page.evaluate(shown, "10%\r\x1b[K\x1b[38;5;31m99%\r\nab\bc\u202e\x1b") == "99%\nac"


def test_the_dashboard_shows_html_in_names_as_plain_text(page, address):
    """A shape file admits no such names, so they are put into the server's real answers."""

    def rename(route):
        text = route.fetch().text()
        for name in '"name":"', '"group":"', '"node":"', '"provider":"', '"file":"':
            text = text.replace(name, name + MARKUP)
        route.fulfill(body=text, content_type="application/json")

    page.route(re.compile(r"/api/runs(/[^/]+)?$"), rename)
    page.goto(address)
    page.get_by_role("gridcell", name=f"{MARKUP}trial-1").click()
    press(page, "Run again")

    for title in "h1", ".panel h2", "dialog h2":
        expect(page.locator(title)).to_contain_text(MARKUP)
    assert page.locator(".layout img, dialog img, :is(h1, h2, h3, p, a) b").count() == 0
    page.unroute_all(behavior="ignoreErrors")


def test_the_results_tab_shows_job_summaries_as_a_sortable_table_and_a_plot(page, desk, address):
    losses = "0.5", "NaN", "0.25", "1e-5"
    files = {f"{n}.json": f'{{"loss": {x}, "{MARKUP}": "{MARKUP}"}}' for n, x in enumerate(losses)}
    group = 'count = 4\ncopy = "."\nrestart = "never"\nsummary = "m.json"'
    command = 'command = "cp $CLUSTER_RECONCILER_INDEX.json m.json"'
    desk.up("grid", f"[groups.t]\n{group}\n{command}\n", files=files)
    desk.run("grid", "wait")
    visit(page, address, "grid")

    page.get_by_role("link", name="Results").click()
    press(page, "loss")
    expect(page.locator(".row .name")).to_have_text(["Node", "t-3", "t-2", "t-0", "t-1"])
    press(page, "loss")
    page.reload()

    expect(page.locator(".row .name")).to_have_text(["Node", "t-0", "t-2", "t-3", "t-1"])
    expect(page.locator("#row-t-1")).to_contain_text(f"NaN{MARKUP}")
    assert page.locator("main img, main b").count() == 0
    expect(page.locator(".plot circle")).to_have_count(3)
    page.locator(".plot circle", has_text="t-3").click()
    expect(page.get_by_role("complementary", name="Node t-3")).to_be_visible()


def test_the_results_tab_compares_all_runs_and_marks_the_stale_results(page, desk, address):
    # given two runs of a sweep, with an edit between them
    group = 'matrix = { lr = [1, 2] }\ncopy = "."\nrestart = "never"\nsummary = "m"'
    for loss in 5, 3:
        script = f"""echo '{{"loss": {loss}.'$lr'}}' > m"""
        desk.up("twice", f'[groups.t]\n{group}\ncommand = "sh t"\n', files={"t": script})
        desk.run("twice", "wait")
    visit(page, address, "twice")

    # when
    page.get_by_role("link", name="Results").click()
    page.get_by_label("Runs to compare").select_option(label="All runs of the project")
    expect(page.locator(".plot circle")).to_have_count(4)
    press(page, "loss")

    # then
    expect(page.locator("[role=rowgroup] .row").first).to_contain_text("3.1")
    expect(page.locator(".row", has_text="stale: t has changed")).to_contain_text(["5.1", "5.2"])
    expect(page.locator(".row", has_text="stale")).to_have_count(2)


def curve_of(page, node):
    return page.locator(f'.all [data-node="{node}"] path').first


def test_a_running_trial_is_cancelled_from_its_curve(page, desk, address):
    # given two running trials, of which the second does not learn
    desk.up("steer", STEERED.replace("FOLDER", str(desk.folder)))
    visit(page, address, "steer")
    page.get_by_role("link", name="Results").click()
    page.get_by_label("Min and max").check()
    expect(page.locator("#row-t-0 .amount")).to_contain_text(["ago", "2", "2", "4"])
    for node in "t-0", "t-1":
        expect(curve_of(page, node)).to_have_attribute("d", re.compile("L"))

    # when the user clicks on the flat curve, and cancels its job
    box = curve_of(page, "t-1").bounding_box()
    page.mouse.click(box["x"] + 0.8 * box["width"], box["y"] + box["height"] / 2)
    expect(page.get_by_role("tooltip")).to_contain_text("t-1lr=0loss 4 at step 1")
    expect(page.locator(".row.current .name")).to_have_text("t-1")
    press(page, "Cancel job")
    expect(page.get_by_role("button", name="Go back")).to_be_focused()
    expect(page.get_by_role("dialog")).to_contain_text("a job has made are kept for up to 7 days")
    press(page, "Cancel t-1")

    # then it keeps its curve, and the other curve goes on growing
    expect(curve_of(page, "t-1")).to_have_class("cancelled")
    expect(page.locator("#row-t-1 .state")).to_have_text("cancelled")
    assert [node["state"] for node in nodes_of(desk, "steer").values()] == ["running", "cancelled"]
    (desk.folder / "more").touch()
    page.get_by_role("application").press("ArrowUp")
    expect(page.locator("#selection")).to_contain_text("t-0lr=2loss 1 at step 2running")

    # and its panel can undo and repeat the cancellation
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.locator(".panel .steps")).to_contain_text("cancelled")
    page.locator(".panel").get_by_role("button", name="Undo cancel").click()
    press(page, "Take up t-1")
    expect(page.locator(".panel header .badge")).to_have_text("running")
    page.locator(".panel").get_by_role("button", name="Cancel job").click()
    press(page, "Cancel t-1")
    expect(page.locator(".panel header .badge")).to_have_text("cancelled")

    # and the run succeeds without it
    (desk.folder / "end").touch()
    desk.run("steer", "wait")
    expect(page.locator(".notices")).to_contain_text("Its results and logs remain")
    expect(page.locator(".cards")).to_contain_text("1 of 2 succeeded, 1 cancelled")
    expect(page.locator(".verdict")).to_have_text("Succeeded")
    expect(page.locator(".action")).to_have_count(0)


def test_curves_show_nan_divergence_single_points_and_stale_results(page, desk, address):
    # given stale results, whose number and setting have markup
    losses = "4 2 0", "4 3 NaN", "4 50 1e300", "3", "NaN NaN"
    files = {
        str(index): "".join(f'{{"loss{MARKUP}": {loss}}}\n' for loss in text.split())
        for index, text in enumerate(losses)
    }
    group = f'matrix = {{ kind = ["{MARKUP}", "b", "c", "d", "e"] }}\ncopy = "."\nrestart = "never"'
    command = 'command = "cp $CLUSTER_RECONCILER_INDEX m.jsonl"\nsummary = "m.jsonl"'
    desk.up("odd", f"[groups.t]\n{group}\n{command}\n", files=files)
    desk.run("odd", "wait")
    (desk.folder / "odd/0").write_text("edited")
    visit(page, address, "odd")

    # when
    page.get_by_role("link", name="Results").click()

    # then
    expect(page.locator(".curves .up")).to_have_text(["0", "1", "2", "3", "4"])
    expect(page.locator(".all .mark")).to_have_text(["▲", "◆"])
    expect(page.locator('.all [data-node="t-3"] .dots')).to_be_attached()
    expect(page.locator(".marks")).to_contain_text("No finite value: t-4")
    expect(curve_of(page, "t-0")).to_have_class("outdated")
    page.locator("#row-t-0 .name").hover()
    expect(page.get_by_role("tooltip")).to_contain_text(f"kind=<img sr…bold</b>loss{MARKUP} 0")
    expect(page.locator(".tip .icon")).to_have_css("width", "14px")
    assert page.locator("main img, main b").count() == 0
    page.get_by_label("Show outliers").check()
    page.get_by_label("Log scale").check()
    expect(page.locator(".curves .up").last).to_have_text("1e+300")
    expect(page.locator(".marks")).to_contain_text("0 or less are left out: t-0")
    page.set_viewport_size({"width": 375, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 375


def test_kept_results_have_their_own_provider_and_the_colours_of_their_group(page, desk, address):
    # given two groups with different settings, which are resumed on another provider
    shape = (
        '[providers.lab]\nkind = "process"\n'
        '[groups.a]\nmatrix.part = [1, 2]\ncommand = "true"\n'
        '[groups.t]\nmatrix = { lr = [1, 2], seed = [1, 2, 3, 4] }\nscalars.loss = "loss {}"\n'
        'command = "echo loss 3; echo loss $lr"\n'
    )
    desk.up("mixed", shape + 'provider = "lab"')
    desk.run("mixed", "wait")
    [file] = (desk.folder / "mixed").glob("*.toml")
    file.write_text(file.read_text().replace('"lab"', '"process"').replace("2]\n", "2, 3]\n"))
    desk.run("mixed", "up", "-d", "--keep", "--resume")

    visit(page, address, "mixed")

    expect(page.get_by_text("8 jobs · lab")).to_be_visible()
    page.get_by_role("link", name="Results").click()
    expect(page.locator(".all g[data-node]")).to_have_count(8)
    expect(page.get_by_label("colour of the plot")).to_have_value("lr")
    expect(page.locator(".all g.faint")).to_have_count(0)
    desk.run("mixed", "down")
    nodes = json.loads(desk.run("mixed", "status", "--json"))["nodes"]
    assert {node["provider"] for node in nodes if node["group"] == "t"} == {"lab"}


def test_of_ten_thousand_jobs_the_plot_has_the_running_the_selected_and_the_first(page, address):
    # given the server's real answers, with a job repeated
    jobs = [{"node": f"trial-{n}", "state": "succeeded", "loss": n} for n in range(10_000)]
    jobs[5000]["state"] = "running"
    site = Site(urlsplit(address).port, address.partition("#token=")[2])
    status, table = (site.get(site.run("sweep") + path) for path in ("", "/results"))
    done = next(node for node in status["nodes"] if node["node"] == "trial-0")
    status["nodes"] = [done | job for job in jobs]
    table |= {"rows": jobs, "numbers": ["loss"], "columns": [*table["columns"], "loss"]}

    def curves(route):
        asked = re.findall(r"node=([\w-]+)", route.request.url)
        lines = [{"node": node, "steps": [0, 1], "values": [2, 1]} for node in asked]
        route.fulfill(json={"number": "loss", "names": ["loss"], "curves": lines})

    page.route(re.compile(r"/api/runs/[^/]+$"), lambda route: route.fulfill(json=status))
    page.route(re.compile(r"/results$"), lambda route: route.fulfill(json=table))
    page.route(re.compile(r"/curves\?"), curves)

    # when
    visit(page, address, "sweep")
    page.keyboard.press("5")
    page.get_by_role("grid").press("End")

    # then
    for node in "trial-9999", "trial-5000", "trial-0":
        expect(curve_of(page, node)).to_be_attached()
    expect(page.locator(".marks")).to_contain_text("200 of 10 000 jobs")
    assert page.locator("*").count() < 2000
    page.unroute_all(behavior="ignoreErrors")


def test_the_list_of_nodes_tags_a_stale_job_with_the_reason(page, desk, address):
    group = '[groups.t]\ncopy = "."\nrestart = "never"\ncommand = "sh t"\n'
    desk.up("edited", group, files={"t": "true"})
    desk.run("edited", "wait")
    (desk.folder / "edited/t").write_text("false")

    visit(page, address, "edited")

    expect(page.locator("#row-t-0").get_by_title("t has changed")).to_have_text("stale")


def test_a_wide_results_table_keeps_settings_and_failures_in_view(page, desk, address):
    # given many numbers, of which the first is a constant, and a job that has failed
    many = "".join(f', "a_long_name_of_a_number_{n}": $seed' for n in range(9))
    script = f"""[ $lr$seed = 22 ] && {{ echo out of memory; exit 3; }}
cat > m <<END\n{{"epoch": 1, "runtime": $seed, "eval_loss": $lr.$seed{many}}}\nEND"""
    group = 'matrix = { seed = [1, 2], lr = [1, 2] }\ncopy = "."\nrestart = "never"\nsummary = "m"'
    desk.up("wide", f'[groups.t]\n{group}\ncommand = "sh t"\n', files={"t": script})
    desk.run("wide", "wait", check=False)
    visit(page, address, "wide")

    # when
    page.get_by_role("link", name="Results").click()

    # then
    expect(page.get_by_role("img", name="eval_loss against lr")).to_be_visible()
    expect(page.locator(".plot .mean")).to_have_count(1)
    expect(page.locator("#row-t-3").get_by_text("code 3")).to_be_in_viewport()
    page.get_by_role("button", name="more columns").click()
    expect(page.get_by_role("button", name="epoch")).not_to_be_in_viewport()
    expect(page.get_by_role("button", name="lr", exact=True)).to_be_in_viewport()


def answer_with(page, address, jobs, **table):
    """Make the sweep's page show these jobs, and these fields in its table of results."""
    site = Site(urlsplit(address).port, address.partition("#token=")[2])
    status, results = (site.get(site.run("sweep") + path) for path in ("", "/results"))
    done = next(node for node in status["nodes"] if node["node"] == "trial-0")
    status["nodes"] = [done | job for job in jobs]

    def curves(route):
        lines = [{"node": job["node"], "steps": [0, 1], "values": [2, 1]} for job in jobs]
        route.fulfill(json={"number": "loss", "names": ["loss"], "curves": lines})

    page.route(re.compile(r"/api/runs/[^/]+$"), lambda route: route.fulfill(json=status))
    page.route(re.compile(r"/results(\?|$)"), lambda route: route.fulfill(json=results | table))
    page.route(re.compile(r"/curves\?"), curves)
    return status


def test_six_long_settings_leave_the_numbers_and_the_marks_in_view(page, address):
    # given a sweep with a stale result, a failure, and a first step without settings
    numbers = ["loss", "val_loss", "val_accuracy", "tokens_per_second"]
    rows = [
        {
            "node": f"trial-{n}", "data": "/datasets/wikitext-103/train.bin", "decay": "0.1",
            "lr": ["0.00031622776601683794", "0.0031622776601683794"][n % 2],
            "dropout": str(n / 70), "seed": str(1234567890 + n),
            "model": f"organisation/a-long-name-{n % 3}-of-a-pretrained-model",
            "state": "succeeded", "duration": 25, "cost": 0.5, **dict.fromkeys(numbers, 1 / 7),
            "note": None, "folder": f"outputs/earlier/a-long-name/trial-{n}",
        }
        for n in range(8)
    ]  # fmt: skip
    columns = [*rows[0]]
    rows[1]["note"] = "the summary has a line that is no JSON; stale: train.py has changed"
    rows[2] |= {"state": "failed", "note": "out of memory " * 20, **dict.fromkeys(numbers)}
    rows.append(dict.fromkeys(columns) | {"node": "prepare-0", "state": "succeeded"})
    table = {"columns": columns, "settings": columns[1:7], "numbers": numbers, "rows": rows}
    answer_with(page, address, [{"node": row["node"]} for row in rows], **table, stale=["trial-1"])
    visit(page, address, "sweep")

    # when
    page.get_by_role("link", name="Results").click()

    # then
    expect(page.locator(".toolbar .legend > span")).to_have_text(["0.000316", "0.00316"])
    expect(page.locator(".unseen")).to_contain_text("Hidden: data=/datase…rain.bin, decay=0.1")
    expect(page.locator(".head .amount")).to_contain_text(numbers)
    assert page.get_by_role("grid").evaluate("(list) => list.scrollWidth - list.clientWidth") == 0
    expect(page.locator("#row-trial-0").get_by_title(rows[0]["lr"])).to_have_text("0.000316")
    expect(page.locator("#row-trial-0")).to_contain_text("1234567890")
    expect(page.locator("#row-trial-1 .note")).to_have_text(re.compile("^stale"))
    expect(page.locator("#row-trial-2 .note")).to_contain_text("out of memory")
    page.locator("#row-trial-1 .name").hover()
    expect(page.get_by_role("tooltip")).to_contain_text("lr=0.00316 dropout=0.0143 seed=1234567891")
    press(page, "Show all columns")
    expect(page.locator(".head .setting")).to_have_text(columns[1:7])
    page.unroute_all(behavior="ignoreErrors")


def test_different_values_of_a_setting_never_get_the_same_label(page, address):
    cases = [
        {"1e-3": "1e-3", "3.1622776601683795e-05": "3.16e-5", "123456.789012": "123457"},
        {"0.123412345": "0.12341", "0.123442345": "0.12344"},
        {"3.16e-4": "3.16e-4", "0.00031622776601683794": "0.0003162"},
        {"0.3": "0.3", "0.30000000000000004": "0.30000000000000004"},
        {"18446744073709551615": "18446744073709551615", "none": "none"},
        {"/data/sets/one/tokens/train.bin": "…one/tokens/tra…",
         "/data/sets/two/tokens/train.bin": "…two/tokens/tra…"},
    ]  # fmt: skip
    visit(page, address, "sweep")

    labels = page.evaluate(
        """(cases) => import('/assets/settings.js').then(({ labelsOf }) =>
            cases.map((values) => Object.fromEntries(labelsOf(values))))""",
        [[*case] for case in cases],
    )

    assert labels == cases


def test_the_failover_of_a_service_is_described_as_in_status(page, monkeypatch, tmp_path):
    failover, real = FailoverStatus(("my lab",), capped_on=("spot",)), Connection.status

    def failing_over(self, **options):
        status = real(self, **options)
        return replace(status, nodes=(replace(status.nodes[0], failover=failover),))

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(Connection, "status", failing_over)
    with simulated(1), dashboard() as site:
        visit(page, site.address, "sim")

        expect(page.locator("#row-g-0 .why")).to_have_text(failover_text(failover, is_job=False))


def test_the_median_is_that_of_the_sweep_and_not_of_a_step_before_or_after_it(page, address):
    def jobs(group, count, duration=None, state="succeeded"):
        job = {"group": group, "state": state, "duration": duration}
        job |= {"result": state if duration else None, "started_at": status["at"]}
        return [done | job | {"node": f"{group}-{state}-{n}"} for n in range(count)]

    status = answer_with(page, address, [{}])
    (done,) = status["nodes"]
    trials = jobs("trial", 17, 25)
    open_trials = jobs("trial", 2, state="running") + jobs("trial", 6, state="queued")
    median = "median 25s a job in trial"
    cases = [
        (jobs("prepare", 1, 2) + trials, [median]),
        (jobs("prepare", 1, 2) + open_trials, []),
        (jobs("prepare", 1, 900) + trials + jobs("evaluate", 34, 1), [median]),
        (jobs("prepare", 1, 2) + trials + open_trials, [f"{median} · about 1m 40s left"]),
        (jobs("best", 1, state="queued") + trials + open_trials, [median]),
    ]
    visit(page, address, "sweep")

    for status["nodes"], notes in cases:
        next_update(page)
        expect(page.get_by_role("region", name="Jobs").locator(".note")).to_have_text(notes)
    page.unroute_all(behavior="ignoreErrors")


def test_only_a_trial_that_was_not_pruned_is_said_to_lack_outputs(page, address):
    def cancelled(route):
        status = route.fetch().json()
        for node in status["nodes"]:
            node |= {"state": "cancelled", "result": "cancelled", "missing_outputs": ["model"]}
            if node["node"] == "trial-0":
                node["pruned"] = {"number": "loss", "step": 1, "value": 1, "rank": 2, "among": 2}
        route.fulfill(json=status)

    page.route(re.compile(r"/api/runs/[^/]+$"), cancelled)
    visit(page, address, "sweep")
    page.get_by_role("link", name="Nodes").click()

    page.locator("#row-trial-1 .name").click()
    expect(page.get_by_text("Missing outputs", exact=True)).to_be_visible()
    page.locator("#row-trial-0 .name").click()
    expect(page.get_by_text("Missing outputs", exact=True)).to_have_count(0)
    expect(page.locator("#row-trial-0")).not_to_contain_text("missing outputs")
    page.unroute_all(behavior="ignoreErrors")


def test_the_dashboard_says_that_succeeded_jobs_lack_outputs(page, address):
    def incomplete(route):
        status = route.fetch().json()
        status["nodes"] = [node for node in status["nodes"] if node["state"] == "succeeded"]
        status["run"] |= {"incomplete": 1}
        route.fulfill(json=status)

    page.route(re.compile(r"/api/runs/[^/]+$"), incomplete)
    visit(page, address, "sweep")

    expect(page.locator(".verdict")).to_contain_text("Outputs missing")
    page.unroute_all(behavior="ignoreErrors")


def test_the_dashboard_names_a_stopped_machine_that_still_bills(page, address):
    disks = KeptDisk("trial-0", "i-7", 0.12, is_stranded=True), KeptDisk("trial-1", "i-8", 0.12)

    def stranded(route):
        status = route.fetch().json()
        status["run"] |= {"spend": to_builtins(spend_view(Spend(1.0, 0.4, 2, disks=disks)))}
        route.fulfill(json=status)

    page.route(re.compile(r"/api/runs/[^/]+$"), stranded)
    visit(page, address, "sweep")

    expect(page.locator(".notices")).to_contain_text("trial-0 (machine i-7): $0.12 a day")
    expect(page.locator(".notices")).not_to_contain_text("i-8")
    page.unroute_all(behavior="ignoreErrors")


def test_the_dashboard_shows_how_long_an_idle_machine_is_kept_for_reuse(page, address):
    def warm(route):
        status = route.fetch().json()
        until = datetime.fromisoformat(status["at"]) + timedelta(minutes=10)
        status["nodes"][0] |= {"is_pool": True, "until": until.isoformat()}
        status["run"] |= {"state": "running", "spare": 1}
        route.fulfill(json=status | {"is_warm": True, "finished": True})

    page.route(re.compile(r"/api/runs/[^/]+$"), warm)
    visit(page, address, "sweep")

    expect(page.locator(".notices")).to_contain_text("keeps 1 idle machine for 10m")
    page.unroute_all(behavior="ignoreErrors")


def test_dashboard_scripts_use_no_html_injection_sinks(repository):
    scripts = [
        path.read_text()
        for path in (repository / "actors/interfaces/dashboard/assets").glob("*.js")
    ]
    sinks = r"(inner|outer|Adjacent|set)HTML|document\.write|DOMParser|srcdoc|\beval\("

    assert scripts
    assert not [script for script in scripts if re.search(sinks, script)]


def test_the_dashboard_shows_only_an_error_without_a_valid_token(page, address):
    for end, says in ("", "has no token"), ("#token=é", "token is wrong"):
        page.goto(address.partition("#")[0] + end)

        expect(page.get_by_role("alert")).to_contain_text(says)
        assert "sweep" not in page.content()
        assert page.evaluate("fetch('/api/runs').then((answer) => answer.status)") == 401

    page.goto(address)
    expect(page.get_by_role("heading", name="sweep")).to_be_visible()


def test_scrolling_up_pauses_the_log_until_it_is_resumed(page, address):
    visit(page, address, "sweep")
    page.get_by_role("link", name="Logs").click()
    log, lines = page.get_by_role("log"), page.locator(".line")
    expect(lines.last).to_be_in_viewport()

    def has_scrolled_up():
        """A redraw before the browser has reported the scrolling returns to the last line."""
        log.press("Home")
        next_update(page)
        return log.evaluate("log => log.scrollTop") == 0

    until(has_scrolled_up)

    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    count = lines.count()
    expect(page.locator(".toolbar")).to_contain_text("new line")
    expect(lines.first).to_be_in_viewport()
    assert lines.count() == count
    press(page, "Resume")
    expect(lines).not_to_have_count(count)
    expect(lines.last).to_be_in_viewport()


def test_dashboard_refreshes_preserve_focus_and_selected_text_during_keyboard_navigation(
    page, address
):
    visit(page, address, "sweep")

    page.keyboard.press("/")
    page.keyboard.type("batch")
    for key in "Enter", "j", "ArrowDown", "Enter":
        page.keyboard.press(key)
    expect(page.locator(".panel h2")).to_have_text("trial-2")
    page.keyboard.press("End")
    expect(page.locator(".panel .excerpt")).to_contain_text("batch 4")
    page.evaluate("getSelection().selectAllChildren(document.querySelector('.panel .notice p'))")
    next_update(page)

    assert "for batch 4" in page.evaluate("getSelection().toString()")
    expect(page.get_by_role("grid")).to_be_focused()
    expect(page.get_by_role("grid")).to_have_attribute("aria-activedescendant", "row-trial-4")
    page.keyboard.press("Escape")
    expect(page.locator(".panel")).to_have_count(0)
    page.keyboard.press("3")
    expect(page.get_by_role("log")).to_be_visible()


def test_switching_dashboard_tabs_with_the_keyboard_keeps_the_node_filter(page, address):
    visit(page, address, "sweep")
    page.keyboard.press("/")
    page.keyboard.type("batch")
    page.keyboard.press("Enter")
    page.keyboard.press("3")
    expect(page.get_by_role("log")).to_be_visible()

    for key in "/", "x", "Escape", "1", "/", "x", "Enter", "4":  # Nothing matches the filter.
        page.keyboard.press(key)
    expect(page.get_by_role("list", name="Events")).to_be_visible()
    assert "search=" not in page.url
    assert re.search(r"find=(batchx|xbatch)(&|$)", page.url)


def test_the_dashboard_stops_polling_while_its_browser_tab_is_hidden(page, address):
    def hide(is_hidden):
        """Returns what the page says at once."""
        return page.evaluate(
            """async (value) => {
                Object.defineProperty(document, "hidden", { value, configurable: true });
                document.dispatchEvent(new Event("visibilitychange"));
                await null;
                return document.querySelector(".liveness").textContent;
            }""",
            is_hidden,
        )

    page.clock.install()
    visit(page, address, "sweep")
    hide(True)
    page.evaluate(
        "window.asked = 0; const ask = fetch; fetch = (...all) => (asked++, ask(...all)); 0"
    )
    until(lambda: page.clock.run_for(20_000) or hide(True).startswith("As of"))

    assert page.evaluate("asked") == 0
    assert hide(False).startswith("As of")
    expect(page.locator(".liveness")).to_have_text("Live")


@pytest.fixture
def phone_page(browser, address):
    """Open the sweep's page on a narrow screen that prefers the dark theme."""
    with tab(browser, viewport={"width": 375, "height": 800}, color_scheme="dark") as page:
        visit(page, address, "sweep")
        yield page


def test_the_dashboard_fits_a_phone_screen(phone_page):
    expect(phone_page.locator(".problem .excerpt div div").last).to_be_in_viewport(ratio=1)
    assert phone_page.evaluate("document.documentElement.scrollWidth") == 375


def test_the_node_panel_on_a_phone_takes_the_focus_and_returns_it_when_closed(phone_page):
    link = phone_page.get_by_role("link", name="trial-1")

    link.click()
    expect(phone_page.locator(".panel")).to_be_focused()

    press(phone_page, "Close")
    expect(link).to_be_focused()


def test_the_chosen_theme_survives_a_reload(phone_page):
    expect(phone_page.locator("body")).to_have_css("background-color", "rgb(15, 18, 22)")

    press(phone_page, "Switch to the light theme")
    phone_page.reload()

    expect(phone_page.locator("body")).to_have_css("background-color", "rgb(246, 247, 249)")


def test_pressing_enter_in_the_confirmation_dialog_for_ending_a_run_chooses_cancel(page, address):
    visit(page, address, "sweep")

    press(page, "End run")
    expect(page.get_by_role("dialog").get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Enter")

    expect(page.get_by_role("button", name="End run")).to_be_focused()
    assert not [url for url in page.requested if url.endswith("/down")]


def test_dashboard_actions_ask_for_confirmation_in_a_dialog_that_correctly_says_which_files_are_kept(
    page, address, desk
):
    desk.up("files", FILES, files={"look.sh": LOOK})
    (desk.folder / "files/edited").touch()
    visit(page, address, "files")
    dialog, outputs = page.get_by_role("dialog"), desk.folder / "files/outputs"

    def shows(node, text):
        expect(page.locator(f"#row-{node}")).to_contain_text(text)

    shows("stays-0", re.compile(r"found: \[\].*older code"))
    shows("moves-0", "found: []")
    expect(page.locator(".planned")).to_have_text("· waits for its turn (parallel = 2)")
    expect(page.locator(".problem .count")).to_have_text(["1 job failed"])

    (desk.folder / "fixed").touch()
    press(page, "Rerun failed jobs")
    expect(dialog).to_contain_text(re.compile("runs job-0 again.*finds its files in"))
    press(page, "Run again")

    press(page, "Restart own")
    expect(dialog).to_contain_text(f"The files in {desk.folder} stay.")
    press(page, "Cancel")
    page.locator("#row-moves-0").click()
    press(page, "Restart")
    expect(dialog).to_contain_text("new machine, which gets the outputs (ckpt). All other files")
    press(page, "Restart 1 node")
    press(page, "Restart stays")
    expect(dialog).to_contain_text("on the same machine, with all its files")
    press(page, "Restart 3 nodes")
    shows("moves-0", "found: [ckpt]")
    shows("stays-1", "found: [ckpt other]")
    shows("job-0", "succeeded")
    assert nodes_of(desk, "files")["own-0"]["restarts"] == 0

    press(page, "Scale stays")
    page.keyboard.type("1")
    expect(dialog).to_contain_text(f"1 node. First the outputs (ckpt) are fetched to {outputs}.")
    press(page, "Scale to 1")
    expect(page.locator("#row-stays-1")).to_have_count(0)
    assert [path.name for path in (outputs / "stays-1").iterdir()] == ["ckpt"]

    press(page, "Scale stays")
    page.keyboard.type("2")
    expect(dialog).to_contain_text("Each starts without its earlier files.")
    press(page, "Scale to 2")
    shows("stays-1", "found: []")

    press(page, "End run")
    expect(dialog).to_contain_text("stops and removes 4 nodes")
    fetched = f"First the outputs (ckpt) are fetched to {outputs}. All other files"
    expect(dialog).to_contain_text(f"moves: {fetched} in a node's folder are lost.")
    expect(dialog).to_contain_text(f"stays: {fetched} that a job has made are kept")
    press(page, "End the run")
    expect(page.locator(".notices code")).to_have_text(
        f"cluster-reconciler up -d --resume {desk.folder}/files/cluster.toml"
    )
    expect(page.locator(".action, .tag")).to_have_count(0)


def test_restart_and_scale_dialogs_explain_the_effect_on_finished_jobs(page, address):
    visit(page, address, "sweep")
    dialog = page.get_by_role("dialog")

    press(page, "Restart trial")
    expect(dialog).to_contain_text("A job that failed starts without its files")
    expect(dialog).to_contain_text("1 job that succeeded will run again. Each starts without")
    expect(dialog).not_to_contain_text("is stopped")
    press(page, "Cancel")
    press(page, "Scale trial")
    page.keyboard.type("0")
    expect(dialog).to_contain_text("forgets that 1 job succeeded, so scaling up again repeats")
    expect(dialog).not_to_contain_text("stops")


def test_the_run_list_and_run_page_both_flag_idle_and_failing_nodes(page, monkeypatch, tmp_path):
    """A node is idle only after minutes, so the signs are put into the reconciler's real status."""
    now, real = datetime.now(UTC), Connection.status
    signs = (
        {"error": "exited with code 1"}, {"state": "unreachable"}, {"last_failure_at": now},
        {"is_idle": True, "price": 1.5, "checkpoint_at": now - timedelta(minutes=7)},
        {"is_idle": True, "price": 2.0, "usage": UsageView(idle_for=600, silent_for=720)},
        {"last_failure_at": now - timedelta(minutes=2)}, {"state": "queued", "error": "no room"},
    )  # fmt: skip

    def marked(*args, **options):
        status = real(*args, **options)
        if status.run.name == "calm":
            return status
        nodes = (
            replace(node, last_failure="killed", **sign)
            for node, sign in zip(status.nodes, signs, strict=True)
        )
        return replace(status, at=now, nodes=tuple(nodes))

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(Connection, "status", marked)
    one = cluster_kit.nodes(1)
    other = replace(one, run_id=8, groups=(replace(one.groups[0], run_id=8),))
    calm = cluster_kit.started(shape=other, serve="calm")
    with calm, simulated(len(signs), "waste"), dashboard("waste") as site:
        page.goto(site.address)
        expect(page.locator(".card .legend > span")).to_have_text(
            ["2 failing", "1 restarted", "2 idle", "1 running", "1 queued"]
        )
        expect(page.get_by_text("no work for 10m, no output for 12m")).to_be_visible()
        expect(page.get_by_role("columnheader", name="Checkpoint")).to_be_visible()
        expect(page.get_by_text("7m ago")).to_be_visible()

        page.keyboard.press("r")

        expect(page.locator(".runs .badge")).to_have_text(
            ["2 nodes failing", "1 node restarted", "2 nodes idle at $3.50/h", "running"]
        )
        page.get_by_role("link", name="calm").click()
        expect(page.get_by_role("region", name="Health")).to_contain_text("Healthy")


def test_the_scale_dialog_asks_again_when_the_price_has_changed(page, address, desk):
    (shop := desk.folder / "shop").mkdir()
    (shop / "knobs").write_text('{"price": 0.5}')
    desk.env["PYTHONPATH"] = str(Path(__file__).parents[4])
    provider = f'[providers.shop]\nkind = "tests.kits.control.shop:timed"\nfolder = "{shop}"\n'
    group = SERVICE.replace("count = 2", 'provider = "shop"')
    desk.up("paid", f"budget.total = 25\n{provider}{group}", "--yes")
    visit(page, address, "paid")
    spend, dialog = page.get_by_role("region", name="Estimated spend"), page.get_by_role("dialog")
    expect(spend).to_contain_text(re.compile(r"of \$25.00.*\$0.50/h"))

    press(page, "Scale w")
    page.keyboard.type("2")
    expect(dialog).to_contain_text(re.compile(r"adds 1 node: w-1.*costs \$1.00 per hour"))
    (shop / "knobs").write_text('{"price": 2}')
    press(page, "Scale to 2")

    expect(dialog).to_contain_text("the price has changed")
    expect(dialog).to_contain_text("costs $2.50 per hour")
    assert len([*shop.glob("*.machine")]) == 1
    press(page, "Scale to 2")
    expect(page.get_by_role("region", name="Nodes")).to_contain_text("2 of 2 running")


def test_the_dashboard_reports_a_dead_reconciler_and_a_stopped_dashboard_server(page, desk):
    desk.up("alone", SERVICE)
    server = desk.dashboard("--run", "alone")
    page.goto(server.address)
    health, liveness = page.get_by_role("region", name="Health"), page.locator(".liveness")
    expect(health).to_contain_text("Healthy")
    expect(page.locator(".notices")).to_contain_text("must stay on while the run is up")

    os.kill(json.loads(desk.run("alone", "status", "--json"))["run"]["pid"], signal.SIGKILL)

    expect(page.locator(".notices")).to_contain_text("The reconciler is gone.")
    expect(liveness).to_have_text("Not live")
    expect(health).to_contain_text("Not known")
    expect(page.get_by_role("gridcell", name="unknown")).to_have_count(2)
    expect(page.locator(".action")).to_have_text(["End run"])

    server.send(signal.SIGINT)

    expect(page.get_by_role("alert")).to_contain_text("The dashboard's server does not answer.")
    expect(page.get_by_role("button", name="End run")).to_be_hidden()


def test_the_node_table_renders_only_visible_rows_of_a_thousand_nodes(
    page, address, desk, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", desk.env["XDG_STATE_HOME"])
    with simulated(1000, "many"):
        visit(page, address, "many")
        expect(page.get_by_role("grid")).to_have_attribute("aria-rowcount", "1001")

        page.get_by_role("grid").press("End")

        expect(page.locator("#row-g-999")).to_be_in_viewport()
        assert page.get_by_role("row").count() < 50
        page.locator(".map svg").click(position={"x": 2, "y": 2})
        expect(page.locator(".panel h2")).to_have_text("g-0")
