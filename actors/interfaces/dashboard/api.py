"""The HTTP API that the dashboard's page calls.  It is not a public interface."""

import shlex
from collections.abc import Callable
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from cluster_reconciler.actors.interfaces.dashboard.access import Refusal
from cluster_reconciler.actors.interfaces.dashboard.logs import LogRequest
from cluster_reconciler.actors.interfaces.dashboard.runs import DashboardRuns, WatchedRun
from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.client.run import Run

NAMES_MAX = 200
EVENTS_TAIL, TAIL_MAX = 200, 1000
_ACCEPTED = {"ok": True}

_Name = Annotated[str, Meta(min_length=1, max_length=1000)]


class ErrorResponseBody(Struct, frozen=True, omit_defaults=True):
    """The JSON body of an error response."""

    error: str
    quote: Quote | None = None
    """The price quote that the user must accept before the rejected request can succeed, if any."""


class _EmptyBody(Struct, frozen=True, forbid_unknown_fields=True):
    """A request's JSON body with no fields.  Other bodies extend it, to reject unknown fields."""


class _RerunBody(_EmptyBody, frozen=True):
    """The JSON body of a request to run failed jobs again.  No names means all failed jobs."""

    names: Annotated[tuple[_Name, ...], Meta(max_length=NAMES_MAX)] = ()


class _NamesBody(_EmptyBody, frozen=True):
    """The JSON body of a request to restart, cancel or start the named nodes or groups."""

    names: Annotated[tuple[_Name, ...], Meta(min_length=1, max_length=NAMES_MAX)]


class _ScaleBody(_EmptyBody, frozen=True):
    """The JSON body of a request to change the groups' node counts, or to price that change."""

    counts: Annotated[
        dict[_Name, Annotated[int, Meta(ge=0, lt=10**18)]], Meta(min_length=1, max_length=NAMES_MAX)
    ]
    quote: Quote | None = None
    """The price quote that the user has seen and accepted."""


class _QueryParameters(Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of a GET request."""

    node: Annotated[tuple[_Name, ...], Meta(max_length=NAMES_MAX)] = ()
    select: Annotated[str, Meta(max_length=4000)] = ""
    tail: Annotated[int, Meta(ge=1, le=TAIL_MAX)] | None = None
    offset: Annotated[int, Meta(ge=0, lt=10**9)] | None = None
    backwards: bool = False
    search: Annotated[str, Meta(max_length=1000)] = ""
    after: Annotated[str, Meta(max_length=100)] = ""
    previous: bool = False
    sort: Annotated[str, Meta(max_length=1000)] = ""
    descending: bool = False
    all: bool = False
    extremes: bool = False
    number: Annotated[str, Meta(max_length=1000)] = ""


def as_json_response(answer: object, status: int = 200) -> web.Response:
    """Return an HTTP response with `answer` encoded as JSON."""
    body = msgspec.json.encode(answer)
    return web.Response(body=body, status=status, content_type="application/json")


def _compressible_response(request: web.Request, json: bytes, packed: bytes) -> web.Response:
    """Return a response with the body `json`, or its gzipped form `packed` if the client accepts
    gzip.

    Compression matters because the status of thousands of nodes takes megabytes, and may travel
    through an SSH tunnel.
    """
    if "gzip" not in request.headers.get("Accept-Encoding", ""):
        return web.Response(body=json, content_type="application/json")
    headers = {"Content-Encoding": "gzip"}
    return web.Response(body=packed, content_type="application/json", headers=headers)


class DashboardApi:
    """The request handlers of the dashboard.  They raise Refusal or ControlError on failure."""

    def __init__(self, runs: DashboardRuns) -> None:
        self._runs = runs

    def routes(self) -> list[web.RouteDef]:
        """Return the API's routes, which all begin with /api/."""
        readers = self._timeline, self._events, self._logs, self._results, self._curves
        orders = self._restart, self._rerun, self._cancel, self._start
        changers = *orders, self._quote, self._scale, self._down
        return [
            web.get("/api/runs", self._list),
            web.get("/api/runs/{run}", self._status),
            *(web.get(f"/api/runs/{{run}}/{handler.__name__[1:]}", handler) for handler in readers),
            web.get("/api/runs/{run}/selected", self._selected),
            *(
                web.post(f"/api/runs/{{run}}/{handler.__name__[1:]}", handler)
                for handler in changers
            ),
        ]

    async def _find_run(self, request: web.Request) -> WatchedRun:
        return await self._runs.find(request.match_info["run"])

    async def _list(self, _request: web.Request) -> web.Response:
        """Handle `GET /api/runs`, which lists the active and ended runs."""
        return as_json_response(await self._runs.listing())

    async def _status(self, request: web.Request) -> web.Response:
        """Respond with the status of the run and its nodes, as JSON."""
        seen = await (await self._find_run(request)).status()
        return _compressible_response(request, seen.json, seen.packed)

    async def _results(self, request: web.Request) -> web.Response:
        """Respond with the table of the jobs' results, filtered and sorted as the query asks."""
        asked, run = _parse_query(request), await self._find_run(request)
        wanted = ("*.min", "*.max") if asked.extremes else ()
        table = await run.results(
            _split(asked.select), asked.sort, wanted, descending=asked.descending, of_all=asked.all
        )
        return _compressible_response(request, *table)

    async def _selected(self, request: web.Request) -> web.Response:
        """Respond with the names of the jobs that words such as `lr=0.1` select."""
        asked, run = _parse_query(request), await self._find_run(request)
        return as_json_response(await run.selected(_split(asked.select)))

    async def _curves(self, request: web.Request) -> web.Response:
        """Respond with the points for plotting one metric, such as the loss, of the given jobs."""
        asked, run = _parse_query(request), await self._find_run(request)
        return _compressible_response(request, *await run.curves(asked.node, asked.number))

    async def _timeline(self, request: web.Request) -> web.Response:
        """Respond with the requested nodes' phases over time, such as booting and running."""
        asked, run = _parse_query(request), await self._find_run(request)
        return as_json_response(await run.timeline(asked.node))

    async def _events(self, request: web.Request) -> web.Response:
        """Respond with the latest events of the requested nodes, or of the whole run."""
        asked, run = _parse_query(request), await self._find_run(request)
        return as_json_response({"events": await run.events(asked.node, asked.tail or EVENTS_TAIL)})

    async def _logs(self, request: web.Request) -> web.Response:
        """Respond with the requested nodes' log lines, filtered as the query asks."""
        asked, run = _parse_query(request), await self._find_run(request)
        query = LogRequest(
            asked.node, asked.search, asked.previous, asked.tail, asked.offset, asked.backwards
        )
        return as_json_response(await run.logs(query, asked.after))

    async def _restart(self, request: web.Request) -> web.Response:
        """Handle a request to restart the named nodes or groups, without waiting for them."""
        names = (await _parse_body(request, _NamesBody)).names
        return await self._send_command(request, lambda run: run.restart(*names, wait=False))

    async def _rerun(self, request: web.Request) -> web.Response:
        """Handle a request to run failed jobs again, without waiting for them."""
        names = (await _parse_body(request, _RerunBody)).names
        return await self._send_command(request, lambda run: run.rerun_failed(*names, wait=False))

    async def _cancel(self, request: web.Request) -> web.Response:
        """Handle a request to cancel the named jobs, without waiting for them to stop."""
        names = (await _parse_body(request, _NamesBody)).names
        return await self._send_command(request, lambda run: run.cancel(*names, wait=False))

    async def _start(self, request: web.Request) -> web.Response:
        """Handle a request to start stopped nodes again."""
        names = (await _parse_body(request, _NamesBody)).names
        return await self._send_command(request, lambda run: run.start(*names, wait=False))

    async def _send_command(
        self, request: web.Request, call: Callable[[Run], object]
    ) -> web.Response:
        """Apply `call` to the run that the URL names, and respond that it was accepted."""
        await (await self._find_run(request)).send_command(call)
        return as_json_response(_ACCEPTED)

    async def _quote(self, request: web.Request) -> web.Response:
        """Respond with the expected hourly cost of the requested node counts, without scaling."""
        counts, run = (await _parse_body(request, _ScaleBody)).counts, await self._find_run(request)
        return as_json_response(await run.send_command(lambda run: run.quote(counts)))

    async def _scale(self, request: web.Request) -> web.Response:
        """Handle a request to change node counts.  Respond 409 if the price must be confirmed."""
        asked, run = await _parse_body(request, _ScaleBody), await self._find_run(request)
        if (quote := await run.send_command(partial(_scale_if_agreed, asked))) is None:
            return as_json_response(_ACCEPTED)
        cause = "the price has changed" if asked.quote else "this rents machines"
        return as_json_response(
            ErrorResponseBody(f"{cause}, so nothing was done; confirm the price", quote), 409
        )

    async def _down(self, request: web.Request) -> web.Response:
        """Handle a request to end the run, like the subcommand `down`."""
        await _parse_body(request, _EmptyBody)
        await (await self._find_run(request)).down()
        return as_json_response(_ACCEPTED)


def _scale_if_agreed(asked: _ScaleBody, run: Run) -> Quote | None:
    """Change the node counts of the run's groups as `asked`, unless the user must confirm first.

    Confirmation is needed to rent machines or to repeat finished jobs.  If `asked.quote`, which the
    user has accepted, does not cover that, change nothing and return a new quote.  Otherwise return
    None.
    """
    quote = run.quote(asked.counts)
    if (
        quote
        and (quote.machines or quote.repeats)
        and not _is_within_accepted_quote(asked.quote, quote)
    ):
        return quote
    run.scale(asked.counts, wait=False)
    return None


def _is_within_accepted_quote(agreed: Quote | None, now: Quote) -> bool:
    """Return whether the current quote `now` asks for no more than the user has `agreed` to."""
    if agreed is None or now.machines > agreed.machines or now.repeats != agreed.repeats:
        return False
    if agreed.per_hour is None or now.per_hour is None:
        return (agreed.per_hour, agreed.lines) == (now.per_hour, now.lines)
    return now.per_hour <= agreed.per_hour


def _parse_query(request: web.Request) -> _QueryParameters:
    query = {**request.query, "node": request.query.getall("node", [])}
    try:
        return msgspec.convert(query, _QueryParameters, strict=False)
    except msgspec.ValidationError as error:
        raise Refusal(400, f"the query is not valid: {error}") from None


def _split(arguments: str) -> list[str]:
    """Split a filter into words, as a shell does.  Raises Refusal."""
    try:
        return shlex.split(arguments)
    except ValueError:
        raise Refusal(400, "the filter has an open quote or ends with a backslash") from None


async def _parse_body[T](request: web.Request, kind: type[T]) -> T:
    # Require JSON to block cross-site request forgery: another site's HTML form cannot send this
    # content type.
    if request.content_type != "application/json":
        raise Refusal(415, "the request's Content-Type must be application/json")
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise Refusal(400, f"the request is not valid: {error}") from None
