"""Calls a remote provider as the executors do, for one node with lives."""

import itertools
from contextlib import suppress
from datetime import timedelta

from cluster_reconciler import BootSpec, DesiredNodeShape, ProviderError
from cluster_reconciler.executors.provider import BootstrapContext, SwarmTicket
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    Fetching,
    Lifecycle,
    LifeSpec,
    LogicalNodeSpec,
    SwarmJoinSpec,
)
from tests.kits.process.process_kit import Node
from tests.kits.waiting import until


class Job:
    """`provider` may be replaced, as by the next process of the run."""

    def __init__(self, provider, outputs=(), name="w-0"):
        self.provider, self.identity = provider, AttemptIdentity(1, name, 1)
        self.lifecycle = Lifecycle("on-failure", outputs=outputs, outputs_to="/none")
        shape = DesiredNodeShape(options={"join_after": "0.05"})
        self.spec = LogicalNodeSpec(1, name, "w", "worker", provider.kind, shape, self._boot(""))
        self.lease = provider.create_lease(self.identity, self.spec).lease
        self._sessions = itertools.count(1)
        until(self._endpoint, "its machine answers")

    def _boot(self, command):
        time = timedelta(seconds=0.2)
        return BootSpec(start_swactor_command=command, lifecycle=self.lifecycle, stop_time=time)

    def _endpoint(self):
        self.endpoint = self.provider.lookup_endpoint(self.identity, self.lease).endpoint
        return self.endpoint

    def pass_to(self, provider):
        self.provider.close()
        self.provider = provider
        provider.expect(self.identity, self.spec, self.lease.lease_id)

    def start(self, number, command, **life):
        """Returns what is reported of this life."""
        heard = Node(self.identity.node, 1, next(self._sessions))
        session = BootstrapSessionSpec(
            1, self.identity.node, self.lease.lease_id, self.endpoint, self._boot(command),
            SwarmJoinSpec(), life=LifeSpec(number, **life),
        )  # fmt: skip
        context = BootstrapContext(
            self.identity, heard.session_id, {}, SwarmTicket("", ""), heard.observe,
            heard.losses.append, lambda *line: heard.lines.append(line),
        )  # fmt: skip
        self.provider.start_bootstrap(session, context)
        return heard

    def stop(self, number):
        return self.provider.stop_command(self.identity, self.lease, number)

    def run(self, number, command, **life):
        """A whole life.  Returns the lines that it has printed."""
        heard = self.start(number, command, **life)
        assert heard.wait_end().is_success, heard.observed
        assert self.stop(number).is_success
        return heard.said

    def fetch(self, folder):
        """The first answer that is not `Fetching`."""
        while True:
            answer = self.provider.fetch_outputs(
                self.identity, self.lease, self.lifecycle.outputs, str(folder)
            )
            if not isinstance(answer, Fetching):
                return answer

    def destroy(self):
        assert self.provider.destroy_lease(self.identity, self.lease.handle)


def patiently(call, *given):
    """The answer of the first call that does not raise."""
    answers = []

    def has_answered():
        with suppress(ProviderError):
            answers.append(call(*given))
        return answers

    until(has_answered, f"{call.__name__} succeeds")
    return answers[0]
