"""Drives one node through a provider, and keeps what the provider says."""

from datetime import timedelta

from cluster_reconciler import BootSpec, ClusterShape, DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.executors.provider import BootstrapContext, SwarmTicket
from cluster_reconciler.executors.providers.docker.scripts.first_process import FOLDER
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CommandEnded,
    Fetching,
    Lifecycle,
    LifeSpec,
    SwactorJoined,
)
from tests.kits.waiting import NEVER_S, until

IDLE = "exec sleep 1000"


def seconds(number):
    return timedelta(seconds=number)


def shape(command=IDLE, *, count=1, image="", options=(), **boot):
    group = RunNodeGroupSpec(
        group_id="web",
        count=count,
        provider="docker",
        shape=DesiredNodeShape(image=image, options={"join_after": "0.05", **dict(options)}),
        boot=BootSpec(start_swactor_command=command, **boot),
    )
    return ClusterShape(groups=(group,))


def run_in(engine, node, script, **options):
    """Run shell code in the folder of the supervisor's files, and return its output."""
    command = ["sh", "-c", f"cd {FOLDER}; {script}"]
    return engine.api.exec_start(engine.api.exec_create(node.name, command), **options)


def expire_heartbeat(engine, node):
    """Lower the container's heartbeat timeout from `NEVER_S` to a second, and wait until it stops.

    Any other timeout is left as it is, so the wait fails.
    """
    # It repeats, because a last heartbeat may still be on its way.
    script = f"""while :; do
      read text limit stop_time <beat
      [ $limit = {NEVER_S:g} ] && echo new$text 1 $stop_time 1<>beat && kill -USR1 1
      sleep 0.1
    done"""
    run_in(engine, node, script, detach=True)
    until(lambda: not engine.containers(ended=False), "the container stops")


class Told:
    def __init__(self):
        self.warnings, self.lines, self.waiting = {}, [], {}
        self.warn, self.waits = self.warnings.__setitem__, self.waiting.__setitem__
        self.progress = self.lines.append


class Node:
    def __init__(self, provider, command=IDLE, *, attempt=1, **more):
        self.provider, self.identity = provider, AttemptIdentity(1, "web-0", attempt)
        self.spec = shape(command, **more).expand()["web-0"]
        self.reports, self.reasons, self.lines = [], [], []
        found = provider.find_lease(self.identity)
        self.lease = (found or provider.create_lease(self.identity, self.spec)).lease
        self.name = self.lease.lease_id

    def endpoint(self):
        return self.provider.lookup_endpoint(self.identity, self.lease).endpoint

    def start(self, life=None, boot=None, **secrets):
        boot, join = boot or self.spec.boot, self.spec.swarm_join
        context = BootstrapContext(
            self.identity,
            1,
            boot.env | secrets,
            SwarmTicket("", ""),
            self.reports.append,
            self.reasons.append,
            lambda _stream, _number, line: self.lines.append(line),
        )
        endpoint = until(self.endpoint)
        session = BootstrapSessionSpec(1, "web-0", self.name, endpoint, boot, join, life=life)
        self.provider.start_bootstrap(session, context)
        return self

    def has_joined(self):
        return any(isinstance(report, SwactorJoined) for report in self.reports)

    def ready(self):
        until(lambda: self.has_joined() or self.reasons)
        assert self.has_joined(), self.reasons
        return self

    def prints(self, line):
        until(lambda: line in self.lines or self.reasons)
        assert line in self.lines, (self.lines, self.reasons)
        return self

    def reason(self):
        return until(lambda: self.reasons)[0]

    def destroy(self):
        assert self.provider.destroy_lease(self.identity, self.lease.handle)


class Lives(Node):
    """`reports` and `lines` are those of the latest life."""

    def __init__(self, provider, **more):
        super().__init__(provider, lifecycle=Lifecycle(), **more)

    def live(self, life, command=IDLE, *, lifecycle=None, **boot):
        self.reports, self.lines = [], []
        lifecycle = Lifecycle(restart="never", **lifecycle or {})
        boot = BootSpec(start_swactor_command=command, lifecycle=lifecycle, **boot)
        return self.start(life if isinstance(life, LifeSpec) else LifeSpec(life), boot)

    def end(self):
        ends = until(lambda: self.reasons or [r for r in self.reports if type(r) is CommandEnded])
        assert not self.reasons, self.reasons
        return ends[0].end

    def stop(self, life):
        return self.provider.stop_command(self.identity, self.lease, life)

    def fetch(self, folder, *paths):
        def answer():
            found = self.provider.fetch_outputs(self.identity, self.lease, paths, str(folder))
            return None if isinstance(found, Fetching) else found

        return until(answer)
