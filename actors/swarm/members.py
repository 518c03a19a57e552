"""The rules of membership: which node may join the swarm, and when it is lost.  No I/O, no clock.

- Only an attempt with a ticket may join, until it is retired.
- A member is one session of one attempt.  `Joined` is reported at its first hello.  `Lost` is
  reported when it leaves, after the grace without a heartbeat, and after the reconnect grace
  without a connection.  A retired attempt is not reported as lost.
- With `timeout`, a member is only suspected when its grace period ends, because the network may be
  at fault.  It may come back, and is lost when the timeout is over too.  A member that is silent on
  an open local connection is hung, and is lost at once unless most others are silent too.
- While most members are suspected, they count as cut off.  One of them is given up, so that its
  replacement tests the network.  The others are lost only when a node has joined or come back
  since, and has stayed in contact for the whole timeout.
- A second connection of the same session and swactor replaces the first without a report: the node
  has reconnected.  Another swactor in the same session is refused, because it is another node.
- A later session of the attempt replaces the earlier one without a loss, because the attempt goes
  on.  Earlier and ended sessions are refused.
- Only `check_timeouts` compares times, after all messages that have arrived were handled.

An outage of any length therefore costs at most one healthy node, unless it cuts off half of the
members or fewer, or lets new nodes connect: then all that it cuts off are replaced.  Until some
node connects, dead nodes whose machines are still listed stay ready.
"""

from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    LogicalNodeId,
    NodeAttemptId,
    RunId,
    SwactorId,
)

ConnectionId = int

_NO_TIME = timedelta(0)


class Joined(Struct, frozen=True):
    """The event that a node has connected to the reconciler, and now counts as alive."""

    identity: AttemptIdentity
    session_id: BootstrapSessionId
    swactor_id: SwactorId


class Lost(Struct, frozen=True):
    """The event that a node no longer counts as alive, for example because its heartbeats have
    stopped.
    """

    identity: AttemptIdentity
    reason: str
    connection: ConnectionId | None
    """The member's open connection, if any, which the caller must close."""


class NodeSuspected(Struct, frozen=True):
    """The event that a node's heartbeats are overdue, though it is not yet considered dead."""

    identity: AttemptIdentity
    reason: str


class JoinAcceptance(Struct, frozen=True):
    """The result of accepting a node's request to join or reconnect."""

    joined: Joined | None
    """The join event to report, or None if the member has only reconnected."""
    replaced: ConnectionId | None
    """The member's earlier connection, to be closed."""


class JoinRefusal(Struct, frozen=True):
    """The reason for refusing a node's request to join or reconnect."""

    reason: str


class _Member(Struct):
    """The connection and heartbeat times of a node that has joined the swarm."""

    session_id: BootstrapSessionId
    swactor_id: SwactorId
    connection: ConnectionId | None
    heard_at: datetime
    """The time of the member's hello or latest heartbeat."""
    arrived_at: datetime
    """The time at which the node connected, or resumed its heartbeats after they were overdue."""
    disconnected_at: datetime | None = None
    """The time at which the connection ended, or None while the member is connected."""
    suspected_at: datetime | None = None
    cut_off: bool = False
    """Whether most members were silent at the same time as this one, which suggests an outage."""

    @property
    def is_suspected(self) -> bool:
        """Return whether the node's heartbeats are overdue, though it is not yet declared lost."""
        return self.suspected_at is not None


class _EndedMember(Struct, frozen=True):
    """Remembers a node that has left or was declared lost, so that it cannot reconnect."""

    session_id: BootstrapSessionId
    """The id of the node's latest ended session.  Connections with this or a lower id are refused.
    """
    reason: str


class SwarmMembers:
    """Tracks which nodes have joined the cluster, and detects those that miss their heartbeats.

    It is not thread-safe.  The `now` arguments of successive calls must never decrease.
    """

    def __init__(
        self, grace: timedelta, reconnect_grace: timedelta, *, local: bool = False
    ) -> None:
        """Start with no connected nodes.  `local` means that all nodes run on this computer."""
        self.timeout = timedelta(0)
        """The extra time, beyond the grace period, that a silent node gets before it counts as
        lost.
        """
        self._open_since: datetime | None = None
        """The time since which the network is assumed to work, because a node got through to the
        reconciler.  None if no node has done so yet.

        During an outage, one silent node is replaced as a test, and this is reset to None.  That
        spares the other nodes until some node joins or resumes its heartbeats.
        """
        self._local = local
        self._grace = grace
        self._reconnect_grace = reconnect_grace
        self._expected: set[AttemptIdentity] = set()
        """The attempts that are allowed to join: they were given a token and have not ended."""
        self._members: dict[AttemptIdentity, _Member] = {}
        self._ended: dict[AttemptIdentity, _EndedMember] = {}
        self._of_connection: dict[ConnectionId, AttemptIdentity] = {}
        """The attempt of each open connection."""
        self._retired: dict[tuple[RunId, LogicalNodeId], NodeAttemptId] = {}
        """The number of each node's latest ended attempt.  It and earlier attempts may no longer
        join.
        """

    def __len__(self) -> int:
        return len(self._members)

    def expect(self, identity: AttemptIdentity) -> None:
        """Allow a node to join with this identity, unless `retire()` has revoked the identity."""
        if not self._has_attempt_ended(identity):
            self._expected.add(identity)

    def retire(self, identity: AttemptIdentity) -> ConnectionId | None:
        """Forget a node whose machine has been removed, and refuse future connections with this
        identity.  No `Lost` event results.

        Return the node's open connection, if any, which the caller must close.
        """
        slot = (identity.run_id, identity.node)
        self._retired[slot] = max(identity.attempt, self._retired.get(slot, identity.attempt))
        self._expected.discard(identity)
        self._ended.pop(identity, None)
        member = self._members.pop(identity, None)
        if member is None or member.connection is None:
            return None
        del self._of_connection[member.connection]
        return member.connection

    def is_alive(self, identity: AttemptIdentity) -> bool:
        """Return whether the node has connected, and its heartbeats are not overdue.

        A node that has just lost its connection counts as alive while it is still allowed to
        reconnect.
        """
        return identity in self._members and not self._members[identity].is_suspected

    def nodes_with_overdue_heartbeats(self) -> list[AttemptIdentity]:
        """Return the nodes whose heartbeats are overdue, but that have not been declared lost
        yet.
        """
        return sorted(identity for identity, member in self._members.items() if member.is_suspected)

    def is_network_outage_suspected(self) -> bool:
        """Return whether heartbeat timeouts are suspended because the network seems to be down.

        An outage is suspected when many nodes go silent at once.
        """
        may_go = 0 if self._open_since is None else 1
        return sum(member.cut_off for member in self._members.values()) > may_go

    def may_join(self, identity: AttemptIdentity) -> bool:
        """Return whether a node with this identity may connect, meaning that it was issued a token
        that is still valid.
        """
        return identity in self._expected

    def admit(
        self,
        identity: AttemptIdentity,
        session_id: BootstrapSessionId,
        swactor_id: SwactorId,
        connection: ConnectionId,
        now: datetime,
    ) -> JoinAcceptance | JoinRefusal:
        """Decide whether a node may join or reconnect, and register its connection if so.  The
        caller has already checked its token.

        `session_id` grows with each start of the node's command, and older sessions are refused.
        `swactor_id` identifies the connecting process, and must stay the same within a session.
        """
        if identity not in self._expected:
            over = "is over" if self._has_attempt_ended(identity) else "is not known here"
            return JoinRefusal(f"{identity} {over}: its token is stale")
        ended = self._ended.get(identity)
        if ended is not None and session_id <= ended.session_id:
            return JoinRefusal(f"session {session_id} of {identity} has ended: {ended.reason}")
        member = self._members.get(identity)
        replaced = None
        if member is not None:
            if session_id < member.session_id:
                return JoinRefusal(
                    f"session {session_id} of {identity} has given way to session "
                    f"{member.session_id}"
                )
            if session_id == member.session_id and swactor_id != member.swactor_id:
                return JoinRefusal(
                    f"session {session_id} of {identity} is alive as another swactor"
                )
            replaced = member.connection
            if replaced is not None:
                del self._of_connection[replaced]
        is_reconnect = member is not None and member.session_id == session_id
        self._members[identity] = _Member(session_id, swactor_id, connection, now, now)
        self._open_since = self._open_since or now
        self._of_connection[connection] = identity
        joined = None if is_reconnect else Joined(identity, session_id, swactor_id)
        return JoinAcceptance(joined, replaced)

    def record_heartbeat(self, connection: ConnectionId, now: datetime) -> None:
        """Record a heartbeat on this connection.  If its node was overdue, it is healthy again."""
        identity = self._of_connection.get(connection)
        if identity is not None:
            member = self._members[identity]
            member.heard_at = now
            if member.is_suspected:
                member.arrived_at, member.suspected_at, member.cut_off = now, None, False
                self._open_since = self._open_since or now

    def handle_leave(self, connection: ConnectionId, reason: str) -> Lost | None:
        """Remove a node that says it is going away, and return the `Lost` event to publish.

        Return None if the connection belongs to no node.
        """
        identity = self._of_connection.get(connection)
        if identity is None:
            return None
        return self._declare_lost(identity, reason or "it left")

    def record_disconnect(self, connection: ConnectionId, now: datetime) -> None:
        """Record that a node's connection closed at `now`.  The node has a limited time from then
        to reconnect.
        """
        identity = self._of_connection.pop(connection, None)
        if identity is not None:
            member = self._members[identity]
            member.connection, member.disconnected_at = None, now

    def reset_timeouts(self, now: datetime) -> None:
        """Reset every node's heartbeat timeout, as if each had been heard from at `now`.

        Call this after the listener itself was paused, because the silence was then not the nodes'
        fault.
        """
        for member in self._members.values():
            member.heard_at = now
            if member.disconnected_at is not None:
                member.disconnected_at = now

    def check_timeouts(self, now: datetime) -> list[Lost | NodeSuspected]:
        """Check all nodes for overdue heartbeats, and return a `NodeSuspected` or `Lost` event for
        each that has newly timed out.  Lost nodes are removed.
        """
        reasons = {
            identity: reason
            for identity, member in self._members.items()
            if member.connection is None or now - member.heard_at >= self._grace
            if (reason := self._timeout_reason(member, now))
        }
        if not reasons:
            return []
        silence_is_conclusive = self._local and not self._are_most_nodes_silent(now)
        proven_at = self._network_last_worked_at()
        events: list[Lost | NodeSuspected] = []
        for identity, reason in sorted(reasons.items()):
            member = self._members[identity]
            hangs = silence_is_conclusive and member.connection is not None
            if member.cut_off:
                if self._decide_loss_in_outage(member, proven_at, now):
                    events.append(self._declare_lost(identity, reason))
            elif hangs or member.is_suspected or not self.timeout:
                events.append(self._declare_lost(identity, reason))
            else:
                member.suspected_at = now
                events.append(NodeSuspected(identity, reason))
        suspected = [member for member in self._members.values() if member.is_suspected]
        if len(suspected) > len(self._members) // 2:
            for member in suspected:
                member.cut_off = True
        return events

    def _network_last_worked_at(self) -> datetime | None:
        """Return when a node last made a connection that turned out to be stable, or None if no
        healthy node has.

        A connection is stable once it has lasted for `self.timeout`.  It proves that the network
        was working at that time.
        """
        present = (member for member in self._members.values() if not member.is_suspected)
        stayed = (m.arrived_at for m in present if m.heard_at - m.arrived_at >= self.timeout)
        return max(stayed, default=None)

    def _decide_loss_in_outage(
        self, member: _Member, proven_at: datetime | None, now: datetime
    ) -> bool:
        """Decide whether to declare a silent node lost during a suspected network outage.

        `proven_at` is when the network was last known to work.  If that was after the node went
        silent, the node is at fault, and the answer is True.

        Otherwise the answer is True for just one of the silent nodes.  Whether its replacement can
        connect then shows whether the network works.
        """
        if proven_at and member.suspected_at and proven_at >= member.suspected_at:
            return True
        if self._open_since is None or now - self._open_since < self.timeout:
            return False
        self._open_since = None
        return True

    def _are_most_nodes_silent(self, now: datetime) -> bool:
        """Return whether most nodes have stopped sending heartbeats.  That points to a broken
        tunnel or an overload, rather than to dead nodes.

        A node counts after only half of the grace period.  Heartbeats are staggered, so when the
        first node times out, the others have not quite done so yet.
        """
        half = self._grace / 2
        silent = sum(now - member.heard_at >= half for member in self._members.values())
        return silent > max(1, len(self._members) // 2)

    def _timeout_reason(self, member: _Member, now: datetime) -> str | None:
        """Return a message that says how the node has timed out, or None if it has not.

        It compares elapsed times, since adding a very long grace period to a date could overflow.
        """
        more = self.timeout if member.is_suspected else _NO_TIME
        if member.disconnected_at is not None:
            if now - member.disconnected_at - more >= self._reconnect_grace:
                seconds = (self._reconnect_grace + more).total_seconds()
                return f"its connection ended and did not come back within {seconds:g} s"
        elif now - member.heard_at - more >= self._grace:
            return f"no heartbeat for {(self._grace + more).total_seconds():g} s"
        return None

    def _declare_lost(self, identity: AttemptIdentity, reason: str) -> Lost:
        member = self._members.pop(identity)
        if member.connection is not None:
            del self._of_connection[member.connection]
        self._ended[identity] = _EndedMember(member.session_id, reason)
        return Lost(identity, reason, member.connection)

    def _has_attempt_ended(self, identity: AttemptIdentity) -> bool:
        """Return whether this or a later attempt of the node has ended, so that it may not join."""
        retired = self._retired.get((identity.run_id, identity.node))
        return retired is not None and identity.attempt <= retired
