"""A user with runs, the real `dashboard` command, and Chromium."""

import ctypes
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from urllib.parse import urlsplit

from tests.kits.cli.process_kit import MODULE, Command
from tests.kits.ssh.hosts import IP, lacks, run
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S
from tests.kits.web.web_kit import Site

OFFLINE = (
    "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)  # fmt: skip
PATIENCE_MS = 1000 * DEADLINE_S
CLONE_NEWNET = 0x40000000


@contextmanager
def own_network():
    """This thread, and all that it starts, get a loopback of their own.

    Chromium drops its open requests whenever an address of the machine changes, and other tests
    make bridges.  Where namespaces are refused, they make none.
    """
    libc = ctypes.CDLL(None)
    if not (IP and sys.platform == "linux"):
        yield
        return
    with open("/proc/thread-self/ns/net") as before:
        is_moved = libc.unshare(CLONE_NEWNET) == 0
        try:
            if is_moved:
                run(IP, "link", "set", "lo", "up")
            yield
        finally:
            assert not is_moved or libc.setns(before.fileno(), CLONE_NEWNET) == 0


@contextmanager
def chromium():
    """Headless, with a fresh profile, and without a way to look up a name."""
    try:
        from playwright.sync_api import expect, sync_playwright  # an extra
    except ImportError:
        lacks("the extra test-browser")
    starts_server("a browser")
    # The shell has the same engine, but draws no window around each page, which is most of the work.
    names = "chromium-headless-shell", "chromium", "chromium-browser"
    program = next(filter(None, map(shutil.which, names)), None) or lacks("chromium")
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as driver:
        browser = driver.chromium.launch(
            executable_path=program, args=OFFLINE, headless=True, chromium_sandbox=os.geteuid() != 0
        )
        try:
            yield browser
        finally:
            browser.close()


def expect(locator):
    """Playwright's, whose checks wait until they hold.  Collecting the tests does not need it."""
    from playwright.sync_api import expect as waiting

    return waiting(locator)


@contextmanager
def tab(browser, **options):
    """A page.  It must raise no error, break no rule of the CSP, and ask only the dashboard."""
    with browser.new_context(**{"viewport": {"width": 1280, "height": 800}, **options}) as context:
        context.set_default_timeout(PATIENCE_MS)
        page, faults = context.new_page(), []
        page.requested, page.failed_loads = [], []

        def note(message):
            if message.type in {"error", "warning"}:
                is_load = message.text.startswith("Failed to load resource")
                (page.failed_loads if is_load else faults).append(message.text)

        page.on("console", note)
        page.on("pageerror", lambda error: faults.append(error.stack))
        page.on("request", lambda request: page.requested.append(request.url))
        yield page
        assert not faults
        assert all(url.startswith("http://127.0.0.1:") for url in page.requested)
        assert not any("token" in url.partition("#")[0] for url in page.requested)


def visit(page, address, run):
    """Opens the page of the run with this name."""
    site = Site(urlsplit(address).port, address.partition("#token=")[2])
    page.goto(f"{address}&run={site.run(run).removeprefix('runs/')}")
    page.get_by_role("heading", name=run).wait_for()


def press(page, button):
    page.get_by_role("button", name=button, exact=True).click()


class Desk:
    """One state directory, and a folder for each project."""

    def __init__(self, folder):
        self.folder, self._dashboards = folder, []
        self.env = {"XDG_STATE_HOME": str(folder / "state")}

    def run(self, project, *words, check=True):
        done = subprocess.run(
            [sys.executable, *MODULE, *words], cwd=self.folder / project, env=os.environ | self.env,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert not (check and done.returncode), done.stdout + done.stderr
        return done.stdout

    def up(self, name, text, *flags, files=None, check=True):
        (self.folder / name).mkdir(exist_ok=True)
        for file, content in {"cluster.toml": f'name = "{name}"\n{text}', **(files or {})}.items():
            (self.folder / name / file).write_text(content)
        self.run(name, "up", "-d", *flags, check=check)

    def dashboard(self, *flags):
        """The command, with what it has printed as `address`."""
        command = Command(self.folder, "dashboard", *flags)
        self._dashboards.append(command)
        command.wait_for("#token=", "Ctrl-C")
        command.address = command.out.strip()
        return command

    def close(self):
        """Ends all that uses the state directory."""
        for command in self._dashboards or [Command(self.folder, "--version")]:
            command.kill()
