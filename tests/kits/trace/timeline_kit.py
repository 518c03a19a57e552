"""Recorded runs that are worth drawing, and a strict reader of timelines."""

import json
from collections import defaultdict
from datetime import timedelta

from msgspec import Struct

from cluster_reconciler import Budget, ClusterShape, Group
from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from tests.kits.trace.trace_kit import trace


def lab_and_cloud(now):
    cloud = MemoryProvider("cloud", now=now, price_per_hour=0.5)
    cloud.endpoint_delay = timedelta(minutes=3)
    return [MemoryProvider("lab", now=now), cloud]


def recorded_world(log, *groups, budget=None, **options):
    limits = {} if budget is None else {"budget": budget}
    world = SteppingWorld(ClusterShape(groups=groups, **limits), retry=NO_JITTER, **options)
    world.cluster.record(log)
    return world


def record_failover(log):
    """The outage of the embedding guide, with a shorter `stay` and with calls that take time."""
    places = ["lab", {"name": "cloud", "stay": "8m"}]
    workers = Group("worker", command="serve", count=2, provider=places)
    world = recorded_world(log, workers, providers=lab_and_cloud, membership="host")
    lab = world.providers[0]
    for provider in world.providers:
        for calls in provider.script.create, provider.script.start, provider.script.destroy:
            world.slow(calls(), 15, times=None)

    def run_with_heartbeats(minutes):
        for _ in range(minutes):
            for machine in sorted(world.live, key=str):
                world.cluster.report_ready(machine.node, machine.attempt)
            world.run(60)

    run_with_heartbeats(5)
    lab.capacity = 0
    for machine in sorted(world.live, key=str):
        lab.remove(machine)
        world.cluster.report_lost(machine.node, machine.attempt, "its heartbeats have stopped")
    run_with_heartbeats(8)
    lab.capacity = 2
    run_with_heartbeats(15)
    world.cluster.trigger()  # A timeline ends at the last message.
    world.settle()
    world.close()
    return world


def record_sweep(log, **keys):
    """Six tasks, two at a time.  A create is refused twice, and one task fails its first try."""
    keys |= {"restart": "on-failure", "retries": 2, "parallel": 2, "setup": "install"}
    world = recorded_world(log, Group("task", command="train", count=6, provider="memory", **keys))
    world.provider.script.create().refuse("sold out", times=2)
    failures = {"task-2"}
    for _ in range(60):
        world.run(30)
        for name, node in world.cluster.state.nodes.items():
            if node.life.runs and (node.life.is_setup or ".pool" not in name):
                fails = name in failures and not node.life.is_setup
                failures -= {name} if fails else set()
                world.provider.exit(world.identity(name), int(fails))
    assert world.cluster.status().finished
    return world


def record_tight_budget(log):
    """Three workers, and money for two."""
    workers = Group("worker", command="serve", count=3, provider="cloud")
    budget = Budget(per_hour=1, total=10)
    world = recorded_world(log, workers, budget=budget, providers=lab_and_cloud)
    world.run(600)
    return world


class Drawn(Struct):
    """A slice or a mark.  Times are in seconds, and `inside` names the slices around it."""

    track: str
    category: str
    name: str
    begin: float
    end: float
    inside: tuple[str, ...]
    details: dict


class Picture:
    """A timeline file.  Reading it asserts that time never goes back, and that all slices end."""

    def __init__(self, path):
        self.drawn, self.counters = [], defaultdict(list)
        self.tracks, stacks, latest = {}, defaultdict(list), 0
        for event in json.loads(path.read_bytes())["traceEvents"]:
            track, details = (event["pid"], event.get("tid")), event.get("args", {})
            at, stack = event.get("ts", 0) / 1e6, stacks[track]
            assert at >= latest, event
            latest = at
            if event["ph"] in "Bi":
                inside = tuple(outer.name for outer in stack)
                about = self.tracks[track], event["cat"], event["name"]
                self.drawn.append(Drawn(*about, at, at, inside, details))
                stack += self.drawn[-1:] if event["ph"] == "B" else []
            elif event["ph"] == "E":
                ended = stack.pop()
                ended.end, ended.details = at, ended.details | details
            elif event["ph"] == "C":
                [(name, count)] = details.items()
                self.counters[name].append((at, count))
            elif event["name"] == "thread_name":
                assert self.tracks.setdefault(track, details["name"]) == details["name"]
        assert not any(stacks.values())

    def of(self, track, category):
        return [one for one in self.drawn if (one.track, one.category) == (track, category)]

    def names(self, track, category):
        return [one.name for one in self.of(track, category)]


def draw(log, *flags, code=0):
    """Run `trace --timeline`, and read the file that it writes beside the trace."""
    path = log.with_suffix(".timeline.json")
    said = trace(log, "--timeline", path, *flags)
    assert (said.code, said.out) == (code, ""), said
    return Picture(path)
