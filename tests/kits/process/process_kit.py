"""A process provider with a swarm listener, and a record of what its nodes reported.

It does not import pytest: a test starts a reconciler process that imports this file.
"""

import contextlib
import json
import os
import signal
import threading
from datetime import timedelta
from pathlib import Path

from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.node.machine import child_pids
from cluster_reconciler.executors.provider import BootstrapContext, Stream
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.providers.process.processes import pids_of_node
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapFailed,
    BootstrapObserved,
    BootstrapSessionSpec,
    CommandEnded,
    DesiredNodeShape,
    DestroyHandle,
    LocalEndpoint,
    LogicalNodeSpec,
    SwactorJoined,
    SwarmJoinSpec,
)
from tests.kits.waiting import DEADLINE, DEADLINE_S, NEVER, until

KIND = "process"
SLEEP = "exec sleep 1000"

STUBBORN = "(setsid sh -c \"trap '' TERM HUP INT; echo stubborn; sleep 1000\" & ) ; "
"""Starts a grandchild that has a session of its own and ignores TERM."""


def paths_under(folder, name):
    """As `folder.rglob(name)`, which in Python 3.11 fails if a folder is removed meanwhile."""
    found = (Path(top, one) for top, folders, files in os.walk(folder) for one in folders + files)
    return [path for path in found if path.match(name)]


def command_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().strip("\0").replace("\0", " ")
    except OSError:
        return None


def fork_servers(parent):
    return {pid for pid in child_pids(parent) if (command_line(pid) or "").endswith(" fork-server")}


class Node:
    """One attempt, and everything that was reported of it."""

    def __init__(self, name, attempt, session):
        self.identity = AttemptIdentity(7, name, attempt)
        self.session_id = session
        self.observed, self.losses, self.lines, self.left = [], [], [], []
        self.joined = threading.Event()
        self.lease_id = "none"
        self.directory = Path()

    @property
    def stages(self):
        return [str(seen.stage) for seen in self.observed if isinstance(seen, BootstrapObserved)]

    @property
    def failures(self):
        return [seen.reason for seen in self.observed if isinstance(seen, BootstrapFailed)]

    @property
    def said(self):
        return [text for stream, _, text in self.lines if stream is Stream.STDOUT]

    def observe(self, report):
        self.observed.append(report)
        if isinstance(report, SwactorJoined):
            self.joined.set()

    def pids(self):
        """The pid of keeper and command, as far as they have started."""
        path = self.directory / "processes.json"
        found = json.loads(path.read_text()) if path.exists() else {}
        return {name: pid for name, (pid, _) in found.items()}

    def processes(self):
        return pids_of_node(str(self.directory))

    def wait_joined(self):
        assert self.joined.wait(DEADLINE_S), f"no join: {self.losses} {self.observed} {self.lines}"

    def wait_end(self):
        """The first end of a life that was reported."""
        ends = lambda: [seen.end for seen in self.observed if isinstance(seen, CommandEnded)]
        until(ends, f"an end; observed {self.observed}")
        assert (self.losses, self.failures) == ([], [])
        return ends()[0]

    def wait_gone(self):
        until(lambda: not self.processes(), "the end of its processes")

    def touch(self, name):
        (self.directory / "work" / name).touch()

    def wait_said(self, text):
        until(lambda: text in self.said, f"{text!r} in {self.lines}, {self.losses}")

    def wait_command(self):
        """Until the shell has become `sleep`."""
        runs = lambda: command_line(self.pids().get("command")) == "sleep 1000"
        until(runs, "the sleep command")

    def wait_processes(self, least):
        """Beside its keepers.  A process has no environment, and so no mark, while it execs."""
        keepers = {self.pids()[part] for part in ("keeper", "shim")}
        until(lambda: len({*self.processes()} - keepers) >= least, f"{least} processes")

    def wait_lost(self):
        until(lambda: self.losses, f"a loss; observed {self.observed}")
        return self.losses[0]


class Ground:
    """A provider, a swarm listener, and the nodes that were started."""

    def __init__(self, state_dir, containment, unattended=0):
        self.state_dir = state_dir
        self.nodes = {}
        self.swarm = SwarmListener(heartbeat=timedelta(milliseconds=100), grace=NEVER)
        self.swarm.start(
            lambda identity, _session, _swactor: self.nodes[identity].joined.set(),
            lambda identity, reason: self.nodes[identity].left.append(reason),
        )
        self.provider = ProcessProvider(
            state_dir,
            containment=containment,
            join_after=0.05,
            verify_timeout=NEVER,
            unattended=unattended,
        )

    def node(self, name="n-0", attempt=1):
        """A node without a lease."""
        node = Node(name, attempt, len(self.nodes) + 1)
        self.nodes[node.identity] = node
        return node

    def create(self, name="n-0", attempt=1, **options):
        """A node with a lease."""
        node = self.node(name, attempt)
        spec = LogicalNodeSpec(7, name, "n", "worker", KIND, DesiredNodeShape(options=options))
        node.lease_id = self.provider.create_lease(node.identity, spec).lease.lease_id
        node.directory = self.state_dir / node.lease_id
        return node

    def bootstrap(self, node, command=SLEEP, resolved=None, life=None, **boot):
        """`resolved`: the environment that the command gets, with its secrets."""
        boot.setdefault("stop_time", timedelta(seconds=0.3))
        spec = BootSpec(start_swactor_command=command, **boot)
        name, endpoint = node.identity.node, LocalEndpoint(str(node.directory))
        self.provider.start_bootstrap(
            BootstrapSessionSpec(
                7, name, node.lease_id, endpoint, spec, SwarmJoinSpec(), life=life
            ),
            BootstrapContext(
                node.identity,
                node.session_id,
                dict(spec.env) if resolved is None else resolved,
                self.swarm.ticket(node.identity),
                node.observe,
                node.losses.append,
                lambda *line: node.lines.append(line),
            ),
        )
        return node

    def start(self, command=SLEEP, name="n-0", attempt=1, **boot):
        """Create a lease and bootstrap it."""
        return self.bootstrap(self.create(name, attempt), command, **boot)

    def destroy(self, node):
        return self.provider.destroy_lease(node.identity, DestroyHandle(KIND, "any"))

    def listed(self):
        return [lease.identity for lease in self.provider.list_leases(7)]

    def kept(self):
        """The logs of ended leases."""
        return sorted(self.provider.ended_dir.iterdir())

    def close(self):
        self.provider.close()
        self.swarm.close(DEADLINE)
        for node in self.nodes.values():
            for pid in node.processes():  # Of unattended nodes, or of a failed test.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
