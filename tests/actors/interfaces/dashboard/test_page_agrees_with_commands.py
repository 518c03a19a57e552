"""The page in real Chromium shows the paths, runs, rows and causes that the commands print."""

import json
import re
import shlex
import shutil
from contextlib import closing

import pytest

from tests.kits.cli.process_kit import Command
from tests.kits.web.page_kit import Desk, chromium, expect, own_network, tab

pytestmark = pytest.mark.server

MODELS = """[groups.trial]
command = "echo {model} > model"
outputs = ["model"]
restart = "never"
"""
SWEEP = """[groups.trial]
matrix = { wd = [0, 0.01, 0.1], model = ["small", "very large"] }
command = "true"
restart = "never"
"""
DOWNLOADS = """[groups.trial]
matrix = { status = [403, 503], step = [1, 20] }
command = 'echo "HTTP Error $status at step $((step * 7)) in $PWD/data" >&2; exit 1'
restart = "never"
"""


@pytest.fixture(scope="module")
def browser():
    with own_network(), chromium() as made:
        yield made


@pytest.fixture
def page(browser):
    with tab(browser) as made:
        yield made


@pytest.fixture
def desk(tmp_path):
    with closing(Desk(tmp_path)) as made:
        yield made


@pytest.fixture
def address_in(desk):
    """Starts `dashboard` in a project's folder, and returns what it prints."""
    started = []

    def start(project):
        started.append(Command(desk.folder / project, "dashboard", **desk.env))
        started[-1].wait_for("#token=", "Ctrl-C")
        return started[-1].out.strip()

    yield start
    for command in started:
        command.kill()


def status_of(desk, project, *flags):
    return json.loads(desk.run(project, "status", "--json", *flags))


def test_the_panel_names_the_folder_to_which_another_live_run_has_moved_the_outputs(
    page, desk, address_in
):
    # given a page that shows the outputs of a live run
    second = 'name = "second"\n' + MODELS.format(model="second")
    desk.up("first", MODELS.format(model="first"), "--keep", files={"second.toml": second})
    desk.run("first", "wait")
    page.goto(address_in("first"))
    page.locator("#row-trial-0").click()
    shown = page.locator("dt:text-is('Outputs') + dd")
    usual = status_of(desk, "first")["nodes"][0]["outputs"]
    expect(shown).to_have_text(usual)

    # when another run in that folder has a group of the same name
    desk.run("first", "up", "-d", "--keep", "second.toml")
    desk.run("first", "wait", "-r", "second")

    # then the page follows `status` to the first run's model
    moved = status_of(desk, "first", "-r", "first")["nodes"][0]["outputs"]
    assert moved != usual and (desk.folder / moved / "model").read_text() == "first\n"
    expect(shown).to_have_text(moved)


def test_the_dashboard_opens_this_projects_run_and_never_ends_the_run_of_a_copy(
    page, desk, address_in
):
    # given the page of a live run, which asks whether to end that run
    desk.up("mine", MODELS.format(model="mine"), "--keep")
    desk.run("mine", "wait")
    address = address_in("mine")
    page.goto(address)
    page.get_by_role("button", name="End run").click()
    confirm = page.get_by_role("dialog").locator("button.danger")
    held = []
    page.route(re.compile("/down$"), lambda route, _: held.append(route))
    with page.expect_request(re.compile("/down$")):
        confirm.click()

    # when the request arrives only after a copy of the project has taken the name
    desk.run("mine", "down")
    shutil.copytree(desk.folder / "mine", desk.folder / "copy")
    desk.run("copy", "up", "-d", "--keep")
    page.wait_for_function("true")  # Playwright calls the route's handler only during its calls.
    with page.expect_response(re.compile("/down$")):
        held[0].continue_()

    sent = held[0].request
    cancel = page.request.post(
        sent.url.replace("/down", "/cancel"), headers=sent.headers, data={"names": ["trial-0"]}
    )

    # then a cancel is refused too
    assert "a newer run of mine has replaced it" in cancel.json()["error"]

    # and the copy's run goes on, and the dashboard opens the run that `status` shows
    mine, copy = (status_of(desk, project)["run"] for project in ("mine", "copy"))
    assert (mine["state"], copy["state"], mine["id"]) == ("ended", "running", copy["id"])
    page.goto("about:blank")
    page.goto(address)
    expect(page.locator(".heading .note")).to_contain_text(re.compile("ended.*mine/cluster.toml"))
    expect(page.get_by_role("button", name="End run")).to_have_count(0)

    # and the list leads to both
    page.get_by_role("link", name="Runs", exact=True).click()
    expect(page.locator(".runs li")).to_contain_text([copy["file"], mine["file"]])
    page.get_by_role("link", name=copy["file"]).click()
    expect(page.locator(".heading .note")).to_contain_text(re.compile("running.*copy/cluster"))


def test_a_live_run_is_listed_once_after_its_project_has_moved_and_its_id_opens_it(
    page, desk, address_in
):
    desk.up("old", MODELS.format(model="old"), "--keep")
    desk.run("old", "wait")
    run_id = status_of(desk, "old")["run"]["id"]
    (desk.folder / "old").rename(desk.folder / "new")

    page.goto(address_in("new"))

    expect(page.locator(".runs li")).to_have_text([re.compile("running")])
    page.goto(f"{page.url}&run={run_id}")
    expect(page.locator("#row-trial-0")).to_be_visible()


def test_a_followed_log_leads_back_to_the_lines_that_the_page_has_dropped(page, desk, address_in):
    # given a page that has followed more lines than it keeps
    batch = f"until [ -e {desk.folder}/$n ]; do sleep 0.1; done; seq $((800*n+1)) $((800*n+800))"
    desk.up("log", f'[groups.talker]\ncommand = "for n in 0 1 2 3; do {batch}; done; sleep 300"')
    page.goto(address_in("log"))
    page.get_by_role("link", name="Logs").click()
    lines = page.locator(".log .text")
    for n in range(4):
        (desk.folder / str(n)).touch()
        expect(lines.last).to_have_text(str(800 * n + 800))
    expect(lines.first).to_have_text("201")

    page.get_by_role("button", name="200 earlier lines").dispatch_event("click")

    expect(lines).to_have_text([str(n) for n in range(1, 201)])


def test_a_filter_gives_the_rows_or_the_error_of_results_on_both_tabs(page, desk, address_in):
    desk.up("sweep", SWEEP, "--keep")
    desk.run("sweep", "wait")
    page.goto(address_in("sweep"))
    box, names = page.get_by_role("searchbox"), page.locator(".row:not(.head) .name")
    filters = {"wd=0": 2, "wd=1e-2 wd=.1": 4, "wd=0 model='very large'": 1, "trial-2 wd=0.01": 1}
    filters[r"model=very\ large"] = 3

    def answer(text, *flags):
        words = "results", "--json", *flags, *shlex.split(text)
        return json.loads(desk.run("sweep", *words, check=False))

    def check_filters(*flags):
        for text, count in filters.items():
            rows = answer(text, *flags)["rows"]
            assert len(rows) == count
            box.fill(text)
            expect(names).to_have_text([row["node"] for row in rows])
        for text in "wd=5", "lr=0", "wd=0 trial-99":
            box.fill(text)
            expect(page.locator(".empty")).to_have_text(answer(text, *flags)["error"])
        box.fill("model='very")
        expect(page.locator(".empty")).to_contain_text("open quote")
        # Without a setting, the words are searched for as text.
        box.fill("LARG 0.1")
        expect(names).to_have_text(["trial-5"])
        box.fill("smal")
        expect(names).to_have_text(["trial-0", "trial-2", "trial-4"])
        expect(box).to_be_focused()

    check_filters()
    page.get_by_role("link", name="Results").click()
    check_filters()
    page.get_by_label("Runs to compare").select_option("true")
    check_filters("--all")

    # A run's name does not select a run whose name only contains it.
    (desk.folder / "sweep/large.toml").write_text(f'name = "sweep-www"\n{SWEEP}')
    desk.run("sweep", "up", "large.toml")
    box.fill("sweep wd=0")
    expect(names).to_have_count(2)
    box.fill("wd=0")
    expect(names).to_have_count(4)
    # The longer label is not cut.
    label = page.locator(".row .setting", has_text="sweep-www@").first
    assert label.evaluate("(cell) => cell.scrollWidth <= cell.clientWidth")


def test_two_http_statuses_are_two_causes_whatever_the_step_and_the_folder(page, desk, address_in):
    desk.up("downloads", DOWNLOADS, "--keep")
    desk.run("downloads", "wait", check=False)
    errors = {job["node"]: job["error"] for job in status_of(desk, "downloads")["nodes"]}
    assert len({*errors.values()}) == 4

    page.goto(address_in("downloads"))

    expect(page.locator(".problem .count")).to_have_text(["2 jobs failed"] * 2)
    for status in "Error 403", "Error 503":
        names = page.locator(".problem", has_text=status).locator(".names a")
        expect(names).to_have_text([node for node, error in errors.items() if status in error])
