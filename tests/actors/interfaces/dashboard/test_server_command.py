"""The subcommand `dashboard`, as a process beside a real run."""

import json
import os
import signal
import socket
import stat
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.kits.cli.process_kit import command
from tests.kits.waiting import until
from tests.kits.web.web_kit import Site

__all__ = ["command"]


@pytest.mark.process
def test_dashboard_with_the_open_flag_keeps_the_token_out_of_the_browsers_command_line(
    user, command
):
    # given two runs, and a browser that notes its command line
    user("up -d")
    user.write("other/cluster.toml", top='name = "other"', count=0)
    user("up -d other/cluster.toml")
    browser, noted = user.folder / "browser", user.folder / "noted"
    browser.write_text(f'#!/bin/sh\necho "$@" > {noted}.new; mv {noted}.new {noted}\n')
    browser.chmod(0o700)
    environment = {"XDG_STATE_HOME": os.environ["XDG_STATE_HOME"], "BROWSER": str(browser)}

    # when the dashboard is opened
    server = command("dashboard", "--open", "--json", "-r", "other", **environment)
    until(noted.exists, lambda: server.errors)
    report = json.loads(server.out)
    site = Site(report["port"], report["url"].partition("#token=")[2])

    # then only a private file has the address
    page = Path(urlsplit(noted.read_text().strip()).path)
    assert report == {"type": "dashboard", "url": site.address, "port": site.port}
    assert site.address in page.read_text() and site.token not in noted.read_text() + server.errors
    assert [stat.S_IMODE(one.stat().st_mode) for one in (page, page.parent)] == [0o600, 0o700]
    assert f"runs/{site.get('runs')['chosen']}" == site.run("other")

    # and Ctrl-C ends the dashboard alone
    server.send(signal.SIGINT)
    assert (server.wait(), page.exists()) == (0, False)
    assert user.json("status")["run"]["running"] == 2


def test_dashboard_exits_2_for_a_bad_port_an_unknown_run_or_missing_aiohttp(user, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        said = user(f"dashboard --port {taken.getsockname()[1]}", 2)
    assert "address already in use" in said and "leave --port out" in said
    assert "up to 65535" in user.json("dashboard --port 70000", 2)["error"]
    assert "there is no run nope" in user("dashboard -r nope", 2)

    monkeypatch.setitem(sys.modules, "aiohttp", None)
    assert "aiohttp is not installed (the extra [dashboard]); run: " in user("dashboard", 2)
