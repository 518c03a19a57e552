"""A dashboard in a thread of the test, and runs for it to show."""

import asyncio
import http.client
import json
import threading
from contextlib import contextmanager
from urllib.parse import urlencode

from cluster_reconciler.actors.interfaces.dashboard.server import Dashboard
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S, until


class Site:
    """`address` is what `dashboard` prints."""

    def __init__(self, port, token):
        self.port, self.token = port, token
        self.address = f"http://127.0.0.1:{port}/#token={token}"

    def request(self, method, path, body=None, **headers):
        """The response, with its body as `data`.  A header that is None is left out."""
        usual = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        given = usual | {name.replace("_", "-"): value for name, value in headers.items()}
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_S)
        try:
            connection.request(
                method, path, body, {k: v for k, v in given.items() if v is not None}
            )
            response = connection.getresponse()
            response.data = response.read()
            return response
        finally:
            connection.close()

    def get(self, path, status=200, **query):
        return self._json(status, "GET", f"/api/{path}?{urlencode(query, doseq=True)}")

    def post(self, path, status=200, **body):
        return self._json(status, "POST", f"/api/{path}", json.dumps(body))

    def _json(self, status, *request):
        response = self.request(*request)
        assert response.status == status, response.data
        return json.loads(response.data)

    def run(self, name):
        """The path of the run of this name."""
        return next(f"runs/{run['id']}" for run in self.get("runs")["runs"] if run["name"] == name)

    def until(self, path, holds, **query):
        """The first answer for which it holds."""
        seen = []
        until(lambda: seen.append(self.get(path, **query)) or holds(seen[-1]), lambda: seen[-1])
        return seen[-1]


@contextmanager
def dashboard(run=None, port=0):
    server, stop, loop = Dashboard(port, run), asyncio.Event(), asyncio.new_event_loop()

    def serve():
        loop.run_until_complete(server.serve(stop))
        # The test's own thread cannot do this, because Playwright's loop may be running there.
        for task in (tasks := asyncio.all_tasks(loop)):
            task.cancel()
        if tasks:
            loop.run_until_complete(asyncio.wait(tasks))

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield Site(server.port, server.token)
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()


def simulated(count, name="sim", provider=None):
    """A served cluster of the nodes `g-0`, `g-1`, ..., in memory and all ready.  Use `with`."""
    return started(provider, count, serve=name)
