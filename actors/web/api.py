"""The HTTP API that the dashboard's page calls.  It is not a public interface."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from cluster_reconciler.actors.control.api.reports import Quote
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.web.access import Refusal
from cluster_reconciler.actors.web.logs import Query
from cluster_reconciler.actors.web.runs import DashboardRuns, Watched

NAMES_MAX = 200
EVENTS_TAIL, TAIL_MAX = 200, 1000
_ACCEPTED = {"ok": True}

T = TypeVar("T")
_Name = Annotated[str, Meta(min_length=1, max_length=1000)]


class Problem(Struct, frozen=True, omit_defaults=True):
    """The JSON body of an error response."""

    error: str
    quote: Quote | None = None
    """The price quote that the user must accept before the rejected request can succeed, if any."""


class _Empty(Struct, frozen=True, forbid_unknown_fields=True):
    pass


class _Rerun(_Empty, frozen=True):
    names: Annotated[tuple[_Name, ...], Meta(max_length=NAMES_MAX)] = ()


class _Named(_Empty, frozen=True):
    names: Annotated[tuple[_Name, ...], Meta(min_length=1, max_length=NAMES_MAX)]


class _Scale(_Empty, frozen=True):
    counts: Annotated[
        dict[_Name, Annotated[int, Meta(ge=0, lt=10**18)]], Meta(min_length=1, max_length=NAMES_MAX)
    ]
    quote: Quote | None = None
    """The price quote that the user has seen and accepted."""


class _Reading(Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of a GET request."""

    node: Annotated[tuple[_Name, ...], Meta(max_length=NAMES_MAX)] = ()
    tail: Annotated[int, Meta(ge=1, le=TAIL_MAX)] | None = None
    search: Annotated[str, Meta(max_length=1000)] = ""
    after: Annotated[str, Meta(max_length=100)] = ""
    previous: bool = False
    sort: Annotated[str, Meta(max_length=1000)] = ""
    descending: bool = False
    all: bool = False
    extremes: bool = False
    number: Annotated[str, Meta(max_length=1000)] = ""


def as_response(answer: object, status: int = 200) -> web.Response:
    """Return an HTTP response with `answer` encoded as JSON."""
    body = msgspec.json.encode(answer)
    return web.Response(body=body, status=status, content_type="application/json")


def _large(request: web.Request, json: bytes, packed: bytes) -> web.Response:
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
            *(
                web.post(f"/api/runs/{{run}}/{handler.__name__[1:]}", handler)
                for handler in changers
            ),
        ]

    async def _run(self, request: web.Request) -> Watched:
        return await self._runs.find(request.match_info["run"])

    async def _list(self, _request: web.Request) -> web.Response:
        return as_response(await self._runs.listing())

    async def _status(self, request: web.Request) -> web.Response:
        seen = await (await self._run(request)).status()
        return _large(request, seen.json, seen.packed)

    async def _results(self, request: web.Request) -> web.Response:
        asked, run = _query(request), await self._run(request)
        wanted = ("*.min", "*.max") if asked.extremes else ()
        table = await run.results(asked.sort, wanted, descending=asked.descending, of_all=asked.all)
        return _large(request, *table)

    async def _curves(self, request: web.Request) -> web.Response:
        asked, run = _query(request), await self._run(request)
        return _large(request, *await run.curves(asked.node, asked.number))

    async def _timeline(self, request: web.Request) -> web.Response:
        asked, run = _query(request), await self._run(request)
        return as_response(await run.timeline(asked.node))

    async def _events(self, request: web.Request) -> web.Response:
        asked, run = _query(request), await self._run(request)
        return as_response({"events": await run.events(asked.node, asked.tail or EVENTS_TAIL)})

    async def _logs(self, request: web.Request) -> web.Response:
        asked, run = _query(request), await self._run(request)
        query = Query(asked.node, asked.search, asked.previous, asked.tail)
        return as_response(await run.logs(query, asked.after))

    async def _restart(self, request: web.Request) -> web.Response:
        names = (await _body(request, _Named)).names
        return await self._order(request, lambda run: run.restart(*names, wait=False))

    async def _rerun(self, request: web.Request) -> web.Response:
        names = (await _body(request, _Rerun)).names
        return await self._order(request, lambda run: run.rerun_failed(*names, wait=False))

    async def _cancel(self, request: web.Request) -> web.Response:
        names = (await _body(request, _Named)).names
        return await self._order(request, lambda run: run.cancel(*names, wait=False))

    async def _start(self, request: web.Request) -> web.Response:
        names = (await _body(request, _Named)).names
        return await self._order(request, lambda run: run.start(*names, wait=False))

    async def _order(self, request: web.Request, call: Callable[[Run], object]) -> web.Response:
        await (await self._run(request)).order(call)
        return as_response(_ACCEPTED)

    async def _quote(self, request: web.Request) -> web.Response:
        counts, run = (await _body(request, _Scale)).counts, await self._run(request)
        return as_response(await run.order(lambda run: run.quote(counts)))

    async def _scale(self, request: web.Request) -> web.Response:
        asked, run = await _body(request, _Scale), await self._run(request)
        if (quote := await run.order(partial(_scale_if_agreed, asked))) is None:
            return as_response(_ACCEPTED)
        cause = "the price has changed" if asked.quote else "this rents machines"
        return as_response(Problem(f"{cause}, so nothing was done; confirm the price", quote), 409)

    async def _down(self, request: web.Request) -> web.Response:
        await _body(request, _Empty)
        await (await self._run(request)).down()
        return as_response(_ACCEPTED)


def _scale_if_agreed(asked: _Scale, run: Run) -> Quote | None:
    """Change the node counts of the run's groups as `asked`, unless the user must confirm first.

    Confirmation is needed to rent machines or to repeat finished jobs.  If `asked.quote`, which the
    user has accepted, does not cover that, change nothing and return a new quote.  Otherwise return
    None.
    """
    quote = run.quote(asked.counts)
    if quote and (quote.machines or quote.repeats) and not _covers(asked.quote, quote):
        return quote
    run.scale(asked.counts, wait=False)
    return None


def _covers(agreed: Quote | None, now: Quote) -> bool:
    if agreed is None or now.machines > agreed.machines or now.repeats != agreed.repeats:
        return False
    if agreed.per_hour is None or now.per_hour is None:
        return (agreed.per_hour, agreed.lines) == (now.per_hour, now.lines)
    return now.per_hour <= agreed.per_hour


def _query(request: web.Request) -> _Reading:
    values = {**request.query, "node": request.query.getall("node", [])}
    try:
        return msgspec.convert(values, _Reading, strict=False)
    except msgspec.ValidationError as error:
        raise Refusal(400, f"the query is not valid: {error}") from None


async def _body(request: web.Request, kind: type[T]) -> T:
    if request.content_type != "application/json":  # The form of another site cannot send this.
        raise Refusal(415, "expected the content type application/json")
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise Refusal(400, f"the request is not valid: {error}") from None
