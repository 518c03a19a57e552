"""Carries out the moves of a life: one function of each kind."""

from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import UpdateRetry
from cluster_reconciler.decider import RetryPolicy, later
from cluster_reconciler.messages import DeadlineDue, Drain, OrderNodes, Trigger, UpdateDesired
from tests.proofs.simulation.machines import speak
from tests.proofs.simulation.offers import INVALID, INVALID_RETRIES, NONSENSE

POKES = {
    "trigger": (Trigger(),),
    "triggers": (Trigger(), Trigger(), DeadlineDue(), DeadlineDue(judged=True)),
    "deadline": (DeadlineDue(),),
}


def act(world, move):
    """The world need not be at rest, neither before nor after."""
    (world.acts or ACTS)[move.kind](world, *move.values)


def _reshape(world, shape, by):
    generation = world.cluster.desired.generation + by
    world.cluster.tell(UpdateDesired(replace(shape, generation=generation)))


def _there_and_back(world, shape, between):
    """`between`: seconds that pass meanwhile; None: not even a message is handled."""
    world.cluster.drive()
    before = world.cluster.desired
    _reshape(world, shape, 1)
    if between is not None:
        world.run(between)
    world.cluster.tell(UpdateDesired(replace(before, generation=before.generation + 2)))


def _offer_invalid(world, fault):
    world.cluster.drive()
    accepted = world.cluster.desired
    world.cluster.tell(UpdateDesired(INVALID[fault](accepted)))
    world.cluster.drive()
    found = world.cluster.desired
    assert found is accepted, f"a shape with the fault {fault!r} was accepted: {found}"


def _refuse_retry(_world, fault):
    try:
        policy = RetryPolicy(**INVALID_RETRIES[fault])
    except ValueError:
        return
    raise AssertionError(f"a policy with the fault {fault!r} was made: {policy}")


def _change_retry(world, policy):
    world.policies.append(policy)
    world.cluster.tell(UpdateRetry(policy))


def _nonsense(world, nth, kind):
    nodes = sorted(world.cluster.state.nodes)
    node = nodes[nth % len(nodes)] if nodes else "a-0"
    world.cluster.tell(NONSENSE[kind](node, world.node(node).attempt if nodes else 1))


def _put_off(world, seconds, steps):
    """The executors do nothing for so long, then a few steps."""
    world.put_off(world.at_most(seconds))
    for _ in range(steps):
        world.pump()


def _poke(world, what):
    if what == "lose wake":
        world.lose_wake()
    for message in POKES.get(what, ()):
        world.cluster.tell(message)


def _change_provider(world, number, lag, endpoint_delay, capacity, creates_per_second):
    provider = world.providers[number]
    limits = (capacity, world.life.providers[number].capacity)
    provider.read_lag = provider.settle_time * lag
    provider.endpoint_delay = timedelta(seconds=endpoint_delay)
    provider.capacity = min((some for some in limits if some is not None), default=None)
    provider.creates_per_second = creates_per_second
    provider.throttle_retry_after = timedelta(seconds=2)


def to_a_node(happens):
    """`happens` to the nth of the nodes that there are, counted round."""

    def carry_out(world, nth, *values):
        nodes = sorted(world.cluster.state.nodes)
        if nodes:
            slot = nodes[nth % len(nodes)]
            identity, kind = world.identity(slot), world.node(slot).record.desired.provider
            provider = next(one for one in world.providers if one.kind == kind)
            happens(world, provider, identity, *values)

    return carry_out


def _die(world, provider, identity, noticed):
    """The swarm notices after `noticed` seconds; None: never."""
    provider.remove(identity)
    if noticed is not None:
        world.swarm.fell_silent(identity, noticed)


def _half_die(world, noticed):
    """Every second machine is gone at once."""
    for provider in world.providers:
        for lease in provider.world.leases[::2]:
            _die(world, provider, lease.identity, noticed)


def _remove(world, provider, identity):
    """Somebody deletes the machine by hand: only a listing shows it."""
    provider.remove(identity)
    world.swarm.members.pop(identity, None)


def _misread(world, number, what, times, every, denied):
    """So many listings in a row are wrong in the same way, so many seconds apart. For the time
    `denied` the provider knows no machine that it is asked for, either."""
    world.denied_until[world.providers[number].kind] = later(world.now, timedelta(seconds=denied))
    for nth in range(times):
        world.after(every * nth, partial(world.list_wrongly, number, what))


def _lose_falsely(world, provider, identity, comes_back):
    world.swarm.lost(identity, "its heartbeats are late")
    world.after(comes_back, lambda: provider.join(identity))


def _say(world, _provider, identity, sessions_ago, word):
    """A session of the node speaks, perhaps one of long ago."""
    contexts = world.contexts[identity.node]
    if contexts:
        speak(contexts[-1 - sessions_ago % len(contexts)], word)


def _end_session(_world, provider, identity, failure):
    provider.end_session(identity, failure)


ACTS = {
    "reshape": _reshape,
    "and back": _there_and_back,
    "invalid": _offer_invalid,
    "die": to_a_node(_die),
    "half die": _half_die,
    "remove": to_a_node(_remove),
    "misread": _misread,
    "false loss": to_a_node(_lose_falsely),
    "news": to_a_node(_say),
    "nonsense": _nonsense,
    "end": to_a_node(_end_session),
    "sleep": lambda world, seconds: world.sleep(seconds),
    "put off": _put_off,
    "kill": lambda world, nth: world.dooms.append(nth),
    "poke": _poke,
    "mood": _change_provider,
    "retry": _change_retry,
    "bad retry": _refuse_retry,
    "order": lambda world, verb, name: world.cluster.tell(OrderNodes(verb, (name,))),
    "drain": lambda world: world.cluster.tell(Drain()),
}
