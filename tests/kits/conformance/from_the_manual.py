"""A provider with takeovers that uses only what docs/extending/providers.md names.

Its service is a dict that outlives the provider objects, and its nodes are local processes.  Of the
kinds of ready check, it has only `ready.command`.
"""

import os
import shlex
import signal
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from cluster_reconciler.executors.provider import ListedLease, ProviderError, Stream
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages import (
    BootstrapFailed,
    EndpointLookup,
    HostEndpoint,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    SwactorId,
    SwactorJoined,
)

ENDPOINT = HostEndpoint("127.0.0.1")


class Command:
    """Runs on a machine, and reports to the latest reconciler."""

    def __init__(self, boot, context):
        self.boot, self.digest, self.context = boot, digest_of(boot), context
        self.is_ready, self.end, self.processes = False, None, []
        self.stopped, self.lock = threading.Event(), threading.RLock()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def attach(self, context):
        with self.lock:
            self.context = context
            self.report()

    def report(self):
        with self.lock:
            if self.end:
                self.context.report(BootstrapFailed(self.context.session_id, *self.end))
                self.context.lost(self.end[0])
            elif self.is_ready:
                self.context.report(SwactorJoined(self.context.session_id, SwactorId("node")))

    def stop(self):
        with self.lock:
            self.stopped.set()
        for number in (signal.SIGTERM, signal.SIGKILL):
            for process in self.processes:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, number)
            self.thread.join(self.boot.stop_time.total_seconds())
        self.processes.clear()

    def _run(self):
        with suppress(InterruptedError):
            if any(self._fails(line) for line in self.boot.verify_commands):
                self.end = ("a verify command has failed",)
            else:
                code = self._run_node()
                self.end = f"exit code {code}", code
            if not self.stopped.is_set():
                self.report()

    def _run_node(self):
        line = f"{self.boot.start_swactor_command} {shlex.join(self.boot.args)}"
        with self._spawn(line, subprocess.PIPE) as node:
            pipes = (Stream.STDOUT, node.stdout), (Stream.STDERR, node.stderr)
            readers = [threading.Thread(target=self._read, args=pipe) for pipe in pipes]
            for reader in readers:
                reader.start()
            with suppress(InterruptedError):
                while not self.is_ready and not self.stopped.wait(0.05) and node.poll() is None:
                    self.is_ready = not (self.boot.ready and self._fails(self.boot.ready.command))
                    self.report()
            for reader in readers:
                reader.join()
        return node.returncode

    def _read(self, stream, pipe):
        for number, line in enumerate(pipe, 1):
            self.context.output(stream, number, line.rstrip("\n"))

    def _fails(self, line):
        return self._spawn(line, subprocess.DEVNULL).wait() != 0

    def _spawn(self, line, output):
        with self.lock:
            if self.stopped.is_set():
                raise InterruptedError
            env = {
                "PATH": os.defpath,
                "CLUSTER_RECONCILER_NODE": self.context.identity.node,
                "CLUSTER_RECONCILER_ATTEMPT": str(self.context.identity.attempt),
                **self.context.env,
            }
            process = subprocess.Popen(
                ["/bin/sh", "-c", line], env=env, stdout=output, stderr=output,
                encoding="utf-8", start_new_session=True,
            )  # fmt: skip
            self.processes.append(process)
            return process


@dataclass
class Machine:
    lease: LeaseFacts
    digest: str
    command: Command | None = None


class ManualProvider:
    kind = "manual"
    settle_time = timedelta(0)
    unattended = timedelta(hours=1)

    def __init__(self, machines):
        self.machines = machines

    def expect(self, identity, spec, lease_id):
        """Do nothing, because `identity` alone finds a machine."""

    def create_lease(self, identity, spec):
        lease = LeaseFacts(self.kind, f"{identity.run_id}/{identity.node}/{identity.attempt}")
        self.machines.setdefault(identity, Machine(lease, digest_of(spec)))
        return LeaseCreated(lease)

    def find_lease(self, identity):
        machine = self.machines.get(identity)
        return machine and LeaseCreated(machine.lease)

    def lookup_endpoint(self, identity, lease):
        return EndpointLookup(ENDPOINT) if identity in self.machines else LeaseAbsent()

    def list_leases(self, run_id):
        return [
            ListedLease(identity, machine.lease, digest=machine.digest)
            for identity, machine in self.machines.copy().items()
            if identity.run_id == run_id
        ]

    def start_bootstrap(self, session, context):
        if (machine := self.machines.get(context.identity)) is None:
            raise ProviderError("the machine is gone")
        command = machine.command
        if command is None or command.stopped.is_set():
            machine.command = Command(session.boot, context)
        elif command.end or command.digest == digest_of(session.boot):
            command.attach(context)
        else:
            context.lost("the node runs with other settings")

    def find_bootstrap(self, identity):
        if (command := self._command(identity)) is None:
            return None
        if command.end:
            command.report()
        return command.context.session_id

    def accept_convergence(self, identity, session_id, swactor_id):
        """Do nothing, because a session has no resources of its own."""

    def cancel_bootstrap(self, identity, session_id):
        if (command := self._command(identity)) and command.context.session_id == session_id:
            command.stop()

    def destroy_lease(self, identity, handle):
        if command := self._command(identity):
            command.stop()
        self.machines.pop(identity, None)
        return True

    def close(self):
        """Leave the nodes running."""

    def _command(self, identity):
        machine = self.machines.get(identity)
        return machine and machine.command
