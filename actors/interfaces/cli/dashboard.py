"""The subcommand `dashboard`: serves a web page that shows the user's runs, until Ctrl-C."""

import asyncio
import errno
import html
import os
import socket
import sys
import threading
import webbrowser
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.extras import require_extra
lazy from cluster_reconciler.actors.interfaces.dashboard.server import Dashboard


class _DashboardServer(Protocol):
    """The interface of the dashboard's web server, which serves requests until `stop` is set."""

    address: str
    port: int

    async def serve(self, stop: asyncio.Event) -> None: ...


_Listen = Callable[[int, str | None], _DashboardServer]


class DashboardReport(Struct, frozen=True, tag_field="type", tag="dashboard"):
    """The report that `dashboard --json` prints once it listens."""

    url: str
    """The dashboard's address, including the access token."""
    port: int


@with_error_reporting
def dashboard(options: Options, output: Output) -> int:
    """Serve the dashboard until Ctrl-C.  Stopping it does not affect the runs."""
    return serve_dashboard(_create_local_server, options, output)


def serve_dashboard(listen: _Listen, options: Options, output: Output) -> int:
    """Serve the web dashboard until the user presses Ctrl-C, and return the exit code.

    `listen(port, run)` is called to create the server.  Raises ControlError.
    """
    asyncio.run(_announce_and_serve(_open_server(listen, options), options, output))
    return DONE


def _create_local_server(port: int, run: str | None) -> _DashboardServer:
    """Create the dashboard server for this machine's runs.  Raises OSError and ControlError."""
    if run is not None:
        find_run(run, ended=True)
    return Dashboard(port, run)


def _open_server(listen: _Listen, options: Options) -> _DashboardServer:
    """Create the dashboard's server.  Raises RequestRefused without aiohttp or a usable port."""
    if options.port > 65535:
        raise RequestRefused(f"--port: expected a number up to 65535, found {options.port}")
    try:
        require_extra("dashboard", "aiohttp")
    except ProviderError as missing:
        raise RequestRefused(str(missing)) from None
    try:
        return listen(options.port, options.run)
    except OSError as error:
        why = os.strerror(error.errno or errno.EIO).lower()
        raise RequestRefused(
            f"the dashboard cannot listen on port {options.port}: {why}; "
            "choose another port, or leave --port out to get a free one"
        ) from None


async def _announce_and_serve(server: _DashboardServer, options: Options, output: Output) -> None:
    """Print the dashboard's address, and serve the dashboard until a signal arrives."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    with on_signals(lambda *_: loop.call_soon_threadsafe(stop.set)), ExitStack() as stack:
        report = DashboardReport(server.address, server.port)
        output.data(as_json(report) if options.json else report.url)
        output.inform("whoever has this address can see and change your runs; keep it to yourself")
        if "SSH_CONNECTION" in os.environ:
            tunnel = f"ssh -N -L {server.port}:127.0.0.1:{server.port} {socket.gethostname()}"
            output.inform(f"to open the dashboard on your own computer, first run there: {tunnel}")
        output.inform("Ctrl-C ends the dashboard, and leaves the runs as they are")
        if options.open:
            try:
                page = _write_redirect_page(server.address, stack)
                threading.Thread(target=_open_in_browser, args=[page, output], daemon=True).start()
            except OSError as error:
                output.inform(f"no browser is opened: {error}; open the address yourself")
        await server.serve(stop)


def _write_redirect_page(address: str, stack: ExitStack) -> Path:
    """Write a temporary HTML page that redirects to the dashboard's `address`, and return its path.

    The address contains an access token, which other users could see on the browser's command line.
    So the browser is given this page instead, which only this user can read.  Closing `stack`
    deletes the page.
    """
    folder = stack.enter_context(TemporaryDirectory(prefix="dashboard-"))
    page = Path(folder, "open.html")
    target = html.escape(address)
    page.touch(0o600)
    page.write_text(
        f'<!doctype html><meta http-equiv="refresh" content="0;url={target}">'
        f'<a href="{target}">Open the dashboard</a>\n'
    )
    return page


def _open_in_browser(page: Path, output: Output) -> None:
    """Open `page` in a web browser, or ask the user to do so if that is not possible.

    Without a display or a `BROWSER` variable, nothing is launched, because a text-mode browser
    would take over the terminal.
    """
    has_screen = any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))
    if not ((has_screen or sys.platform == "darwin") and webbrowser.open(page.as_uri())):
        output.inform("no browser can be opened here; open the address yourself")
