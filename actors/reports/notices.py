"""Puts the decider's notices into words."""

from datetime import datetime
from typing import assert_never

from cluster_reconciler.actors.reports.event_kinds import EventKind, News
from cluster_reconciler.actors.reports.events import ClusterEvent, wanted_nodes
from cluster_reconciler.actors.reports.gangs import gang_news
from cluster_reconciler.actors.reports.hosts import why_avoided, why_leaving
from cluster_reconciler.actors.reports.money import why_rentals_end, why_stopped
from cluster_reconciler.actors.reports.provider_changes import (
    why_called_back,
    why_failed_over,
    why_moved,
    why_refunded,
    why_set_aside,
)
from cluster_reconciler.decider import ManagedNode, notices
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, OrderNodes
from cluster_reconciler.messages.codes import Step
from cluster_reconciler.messages.money import RENTALS_MAX
from cluster_reconciler.messages.text import listed


def node_event(notice: notices.NodeNotice, node: ManagedNode, at: datetime) -> ClusterEvent:
    """Return the event that tells the user what a rule has decided about this node."""
    is_move = isinstance(notice, notices.ProviderLeft | notices.StayOver | notices.OverParallel)
    step = Step.MOVED if is_move else Step.OTHER
    name = node.record.logical_node_id
    kind = EventKind.BLOCKED if type(notice) is notices.NoEntryLeft else EventKind.PROGRESS
    return ClusterEvent(at, kind, name, node.attempt, _about_node(notice), step=step)


def cluster_events(notice: notices.ClusterNotice, at: datetime) -> list[ClusterEvent]:
    """Return the event for a notice that concerns no single node, or none if it is no news."""
    if isinstance(notice, notices.ShapeNotice):
        news: News | None = News(EventKind.GENERATION, _why_shape_changed(notice))
    else:
        news = _from_policy(notice, at)
    events = [] if news is None else [ClusterEvent(at, news.kind, None, None, news.text)]
    if isinstance(notice, notices.Ordered) and (cause := notice.order.pruned):
        name = LogicalNodeId(notice.order.names[0])
        attempt = NodeAttemptId(notice.order.attempt or 0)
        events.append(ClusterEvent(at, EventKind.PROGRESS, name, attempt, cause.text))
    return events


def _about_node(notice: notices.NodeNotice) -> str:
    match notice:
        case notices.JobOvertaken():
            return "the jobs before it have changed, so it runs again after them"
        case notices.PresumptionFailed(earlier):
            return f"{earlier} may have given other files, so it runs again"
        case notices.HostLeft(was, now, host):
            return why_leaving(was, now, host)
        case notices.TriesRefunded(was, now):
            return why_refunded(was, now)
        case notices.FailedOver():
            return why_failed_over(notice)
        case notices.CalledBack():
            return why_called_back(notice)
        case notices.ProviderLeft(provider, availability):
            return why_moved(provider, availability)
        case notices.StayOver(provider):
            return f"its stay on {provider} is over, so it tries the earlier providers again"
        case notices.OverParallel(provider, parallel):
            return f"leaves {provider}, which holds more nodes than its parallel = {parallel}"
        case notices.NoEntryLeft(name):
            why = f"{RENTALS_MAX} machines in a row were unusable, and no other entry is left"
            return f"{why}; the next is requested within an hour, or after `restart {name}`"
        case _:
            assert_never(notice)


def _from_policy(notice: notices.PolicyNotice, at: datetime) -> News | None:
    match notice:
        case notices.BudgetSpent(account):
            return News(EventKind.BUDGET_SPENT, why_stopped(account, at))
        case notices.RentalsEnded(account):
            return News(EventKind.WARNING, why_rentals_end(account, at))
        case notices.HostAvoided():
            return why_avoided(notice)
        case notices.HostCleared(host, group):
            return News(EventKind.PROGRESS, f"host {host} gets jobs of {group} again")
        case notices.GatheringChanged():
            return gang_news(notice, at)
        case notices.ProviderSetAside():
            return News(EventKind.WARNING, why_set_aside(notice))
        case notices.ProviderCleared(provider, group):
            return News(EventKind.PROGRESS, f"{provider} gets tasks of {group} again")
        case _:
            assert_never(notice)


def _why_shape_changed(notice: notices.ShapeNotice) -> str:
    match notice:
        case notices.ShapeWanted(shape):
            return wanted_nodes(shape)
        case notices.Ordered(order):
            return _order_text(order)
        case notices.MovesOrdered():
            return _moves_text(notice)
        case notices.MatrixAbandoned(group):
            return f"{group} expects no more rows: its client has been silent for its idle_timeout"
        case notices.PoolEnlarged(group):
            return f"{group} may rent a machine in place of one that does not start"
        case notices.PinReleased(node):
            return f"{node} runs again with the latest settings"
        case _:
            assert_never(notice)


def _order_text(order: OrderNodes) -> str:
    names = listed(order.names)
    match order.verb:
        case "cancel" if order.pruned:
            return f"pruning {names}"
        case "spare":
            return "asked to let the jobs finish as they began"
        case "close":
            return f"{names} expects no more rows"
        case "evict":
            return f"asked to move {names} at once"
        case "anew":
            return f"asked to run anew: {names}"
        case verb:
            return f"asked to {verb} {names}"


def _moves_text(notice: notices.MovesOrdered) -> str:
    texts = []
    if notice.new:
        texts.append(f"asked to move {listed(notice.new)}")
    if notice.staying:
        texts.append(f"no longer asked to move {listed(notice.staying)}")
    return "; ".join(texts) or "asked to move no further node"
