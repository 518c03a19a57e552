"""Replays of traces, by `Replay` itself and by the verb `replay`."""

import msgspec

from cluster_reconciler.actors.interfaces.cli.trace.document import ReplayReport
from cluster_reconciler.actors.trace.format import ChecksumChain
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.writer import TraceWriter
from tests.kits.trace.trace_kit import run_verb


def replay(*arguments):
    return run_verb("replay", *arguments)


def report(*arguments):
    """The document of `replay --json`."""
    said = replay(*arguments, "--json")
    found = msgspec.json.decode(said.out, type=ReplayReport)
    assert found.exit_code == said.code
    return found


def lines_of(path):
    return list(read_trace(path))[1:]


def replayed(path, *, quick=False, **changed):
    """The replay after the last line, and what each line led to.  `changed`: of the header."""
    header, *lines = read_trace(path)
    ran = Replay(msgspec.structs.replace(header, **changed), quick=quick)
    return ran, [ran.feed(line) for line in lines]


def proved(path):
    """The replay of a trace in which every state, plan and effect was compared and is equal."""
    ran, told = replayed(path)
    assert ran.difference is None, str(ran.difference)
    assert ran.compared == len(told)
    assert ran.effects_compared == sum(len(one.effects) for one in told)
    return ran


def closed(chain, encoded):
    """The line with its checksum."""
    line = bytearray(encoded)
    chain.append_checksum(line)
    return bytes(line)


def sealed(lines):
    """The lines with new checksums that fit."""
    chain = ChecksumChain()
    return b"".join(
        closed(chain, msgspec.json.encode({k: v for k, v in fields.items() if k != "chain"}))
        for fields in map(msgspec.json.decode, lines)
    )


def trace_world(world, path, policy):
    """Trace all that the world's driver handles; call it before the first message."""
    cluster = world.cluster
    writer = TraceWriter(
        path, shape=cluster.desired, policy=policy, started_at=cluster.now,
        first_attempt=cluster.state.next_attempt_id, check_invariants=True,
        paid=cluster._driver.policies.budget.paid,
    )  # fmt: skip
    cluster.record(writer)
    return writer
