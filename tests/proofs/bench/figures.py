"""Define every figure that the benchmark reports, with its name, description and unit."""

from enum import StrEnum, auto

from msgspec import Struct


class Measure(StrEnum):
    """The names of the benchmarks that `--only` selects."""

    PASS = auto()
    PLAN = auto()
    EVENT = auto()
    CONVERGE = auto()
    ACTORS = auto()
    REPAIRS = auto()
    MEMORY = auto()
    TRACE = auto()
    LOCAL = auto()


class Figure(Struct, frozen=True):
    """The name, description and unit of one benchmark metric, shown as a row of the table."""

    name: str
    measure: Measure
    words: str
    unit: str


class Value(Struct, frozen=True):
    """The value measured for one metric at one cluster size."""

    figure: Figure
    nodes: int
    value: float


FIGURES = (
    Figure("full_pass", Measure.PASS, "full pass, a node", "µs"),
    Figure("bare_walk", Measure.PASS, "bare walk over the same map, a node", "µs"),
    Figure("full_pass_to_walk", Measure.PASS, "full pass : bare walk", "times"),
    Figure("plan", Measure.PLAN, "planning after one event", "µs"),
    Figure("full_pass_to_plan", Measure.PLAN, "full pass : planning after one event", "times"),
    Figure("plan_growth", Measure.PLAN, "planning : the same with 1000 nodes", "times"),
    Figure("event_p50", Measure.EVENT, "loss told to destroy dispatched, p50", "µs"),
    Figure("event_p99", Measure.EVENT, "loss told to destroy dispatched, p99", "µs"),
    Figure("repair", Measure.EVENT, "loss told to ready again, 17 messages", "µs"),
    Figure("converge_batches", Measure.CONVERGE, "converge in batches, no limit", "s"),
    Figure("converge_batches_limited", Measure.CONVERGE, "converge in batches, 64 in flight", "s"),
    Figure("converge_single", Measure.CONVERGE, "converge reply by reply, no limit", "s"),
    Figure("converge_single_limited", Measure.CONVERGE, "converge reply by reply, 64 in flight",
           "s"),
    Figure("message_batches", Measure.CONVERGE, "a message, in batches", "µs"),
    Figure("message_single", Measure.CONVERGE, "a message, reply by reply", "µs"),
    Figure("messages_batches", Measure.CONVERGE, "messages a node, in batches", ""),
    Figure("messages_single", Measure.CONVERGE, "messages a node, reply by reply", ""),
    Figure("actors", Measure.ACTORS, "converge with real actors, no limit", "s"),
    Figure("actors_to_loop", Measure.ACTORS, "real actors : the loop without threads", "times"),
    Figure("repairs_rate", Measure.REPAIRS, "repairs a second (1000 are asked for)", "/s"),
    Figure("repairs_share", Measure.REPAIRS, "their share of one core, the driver's thread", "%"),
    Figure("repairs_share_all", Measure.REPAIRS, "their share of one core, all threads", "%"),
    Figure("repairs_messages", Measure.REPAIRS, "messages of a repair", ""),
    Figure("repairs_p50", Measure.REPAIRS, "loss told to destroy dispatched, at that rate, p50",
           "µs"),
    Figure("repairs_p99", Measure.REPAIRS, "loss told to destroy dispatched, at that rate, p99",
           "µs"),
    Figure("memory_state", Measure.MEMORY, "state of a node, ready", "B"),
    Figure("memory_shape", Measure.MEMORY, "what is desired of it, beside", "B"),
    Figure("memory_planner", Measure.MEMORY, "what is kept to plan by, all ready", "B"),
    Figure("memory_planner_busy", Measure.MEMORY, "what is kept to plan by, all to be deleted",
           "B"),
    Figure("untraced", Measure.TRACE, "a message without a trace", "µs"),
    Figure("traced", Measure.TRACE, "a message with a trace", "µs"),
    Figure("traced_to_untraced", Measure.TRACE, "traced : untraced", "times"),
    Figure("traced_to_untraced_all", Measure.TRACE, "traced : untraced, all threads", "times"),
    Figure("trace_bytes", Measure.TRACE, "a message in the trace", "B"),
    Figure("replayed", Measure.TRACE, "messages replayed in a second", "/s"),
    Figure("read", Measure.TRACE, "messages read by `trace` in a second", "/s"),
    Figure("local_ready", Measure.LOCAL, "real nodes from nothing to ready", "s"),
    Figure("local_cpu", Measure.LOCAL, "their start, CPU of the reconciler", "s"),
    Figure("local_cpu_nodes", Measure.LOCAL, "their start, CPU of the nodes", "s"),
    Figure("local_memory", Measure.LOCAL, "a real node, PSS of all its processes", "MB"),
    Figure("flood_seconds", Measure.LOCAL, "a node prints 20 MB", "s"),
    Figure("flood_messages", Measure.LOCAL, "that flood, messages of the driver", ""),
    Figure("flood_cpu_driver", Measure.LOCAL, "that flood, CPU of the driver's thread", "s"),
    Figure("flood_cpu", Measure.LOCAL, "that flood, CPU of the reconciler", "s"),
    Figure("flood_cpu_keeper", Measure.LOCAL, "that flood, CPU of the keeper", "s"),
    Figure("flood_memory", Measure.LOCAL, "that flood, peak RSS of the keeper", "MB"),
)  # fmt: skip


def make_measurement(name: str, nodes: int, value: float) -> Value:
    """Wrap a measured `value` with the description and unit of the benchmark metric `name`."""
    figure = next(figure for figure in FIGURES if figure.name == name)
    return Value(figure, nodes, value)
