"""The user's Python programs.  Each runs in a fork, and uses only documented names."""

import threading
from multiprocessing import Pipe
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    ClusterClosed,
    ClusterExecutor,
    ClusterShape,
    Group,
    JobsFailed,
    ProcessProvider,
    load_shape,
    up,
)
from cluster_reconciler.messages import NEXT_GENERATION
from tests.kits.waiting import DEADLINE_S
from tests.proofs.days import calls
from tests.proofs.days.computer import Fork
from tests.proofs.days.project import NAME

RESUME = {"": False, "--resume": True, "--stale": "stale"}
"""The value of `resume` for each flag of `up`."""
STORE = Path(NAME)


def shape_of(project):
    if project.has_file:
        return replace(load_shape("cluster.toml").shape, generation=NEXT_GENERATION)
    return ClusterShape(groups=[Group(name, **project.keys_of(name)) for name in project.groups])


def call_up(flag, *, takes_over):
    up(resume=RESUME[flag], apply=takes_over, wait=False)
    return 0


def submit_rows(project, flag):
    keys = project.keys_of("trial")
    for key in ("command", "matrix", "after"):
        del keys[key]
    # For calls, "keep" is the mode that repeats no success, as `--resume` does for jobs.
    resume = "keep" if flag == "--resume" else RESUME[flag]
    with ClusterExecutor(NAME, resume=resume, **keys) as pool:
        futures = [
            pool.submit(getattr(calls, row), project.words_of("trial", row)) for row in project.rows
        ]
    return 5 if any(future.exception() for future in futures) else 0


def from_file(_project, flag, **arguments):
    return Cluster.from_file("cluster.toml", resume=RESUME[flag], **arguments)


def from_code(project, flag, **arguments):
    providers = [ProcessProvider(unattended=3600)]
    return Cluster.start(shape_of(project), providers=providers, resume=RESUME[flag], **arguments)


class Program(Fork):
    """Keeps the cluster that `start` returns until its jobs have ended, and works on it on request.

    Its exit code is that of `up`.
    """

    def __init__(self, title, start):
        self._ours, self._theirs = Pipe()
        super().__init__(title, lambda: self._keep(start))
        self._theirs.close()

    def call(self, function, *arguments):
        """Return `function(cluster, *arguments)` as JSON values, or None if the program ends."""
        try:
            self._ours.send((function, arguments))
            assert self._ours.poll(DEADLINE_S), f"no answer to {function.__name__} from {self}"
            error, answer = self._ours.recv()
        except EOFError, OSError:
            return None
        assert not error, f"{function.__name__} has raised {error} in {self}"
        return answer

    def _keep(self, start):
        with start() as cluster:
            threading.Thread(target=self._answer, args=[cluster], daemon=True).start()
            try:
                cluster.wait_finished()
            except JobsFailed, ClusterClosed:
                return 5
        return 0

    def _answer(self, cluster):
        while True:
            function, arguments = self._theirs.recv()
            try:
                answer = msgspec.json.encode(function(cluster, *arguments))
                self._theirs.send(("", msgspec.json.decode(answer)))
            except ClusterClosed:
                self._theirs.send(("", None))
            except Exception as error:  # `call` fails with it.
                self._theirs.send((repr(error), None))


def update(cluster, project):
    cluster.update_desired(shape_of(project))
    cluster.update_code()


def nodes_of(cluster):
    """Return the nodes of `cluster.status()`, each with the `state` that `status` would show."""
    nodes = msgspec.to_builtins(cluster.status(details=False).nodes)
    for node in nodes:
        node["state"] = node["result"] or node["phase"] or ("running" if node["ready"] else "busy")
    return nodes
