"""Declares which fields of a `Life` survive which event, such as a restart or a move.

A field that does not survive an event gets its default.  The code that handles the event may then
set any field: a start takes `peers` from its plan, for example.  Where that code adjusts a field
that has survived, a comment above the field's row says so.

The invariants check what a new machine inherits against a list of their own, so that they notice a
wrong row.
"""

from enum import Enum, auto

from msgspec.structs import asdict, replace

from cluster_reconciler.decider.life import Life


class LifeEvent(Enum):
    """An event at which a node's `Life` is rebuilt from some of its fields."""

    SETUP_START = auto()
    """The setup script starts on the node's machine."""
    COMMAND_START = auto()
    """The command starts on the node's machine, for the first time or as a retry."""
    RESTART = auto()
    """An edit or a request makes the node start over on the same machine."""
    MOVE = auto()
    """The node goes on with its tries on a new machine, for example after losing the last one."""
    REPLACEMENT = auto()
    """An edit or a request makes the node start over on a new machine."""
    OTHER_TASK = auto()
    """The node gets a new machine, and the files of the last one belong to another task."""
    TAKEOVER = auto()
    """Another reconciler reads the life from the state file.  Only surviving fields are stored."""


SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, OTHER_TASK, TAKEOVER = LifeEvent

SURVIVES: dict[str, set[LifeEvent]] = {
    # -- the start --
    # A restart adds one.  A start takes the next number from its plan.
    "number": {RESTART, MOVE, REPLACEMENT, OTHER_TASK, TAKEOVER},
    "is_setup": {TAKEOVER},
    "began_at": {TAKEOVER},
    "may_run": {TAKEOVER},
    "end": {TAKEOVER},
    # With `keeps_pauses`, the store adds this time to the state file after all.
    "next_at": set(),
    # -- what the command was given --
    "size": {MOVE, TAKEOVER},
    "peers": set(),
    # A restart keeps it only for a pool's machine, and a move only without `renews_code`.
    "code": {RESTART, MOVE, TAKEOVER},
    "inputs": set(),
    "shared": set(),
    "move": {TAKEOVER},
    # -- the machine --
    # A restart clears it if the setup must run again.
    "set_up": {COMMAND_START, RESTART, TAKEOVER},
    "has_run": {SETUP_START, COMMAND_START, RESTART, TAKEOVER},
    "was_seen_running": {TAKEOVER},
    "host": {TAKEOVER},
    "leaves": {TAKEOVER},
    "is_stranded": {TAKEOVER},
    # A move keeps it only if a crashed node restarts on the same provider.
    "arrived_at": {SETUP_START, COMMAND_START, RESTART, MOVE, TAKEOVER},
    # A start clears it if the setup is repeated for the edited code.
    "has_old_setup": {SETUP_START, COMMAND_START, TAKEOVER},
    # A start or a restart computes it from `still_to_renew`.
    "renewed": {SETUP_START, COMMAND_START, RESTART, TAKEOVER},
    # -- the result --
    "result": {TAKEOVER},
    "verdict": {TAKEOVER},
    "lacks": {TAKEOVER},
    "version": {TAKEOVER},
    "predates_required_outputs": {TAKEOVER},
    # -- tries --
    # A start settles free retries and lost work in the count.  See tries.py.
    "tries": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "returned": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "setbacks": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "provider_setbacks": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    # The command's start adds one if `was_preempted` is set.
    "preemptions": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    # These three end with the command's start, whose count of tries takes them into account.
    "was_preempted": {SETUP_START, MOVE, TAKEOVER},
    "has_progress": {SETUP_START, MOVE, TAKEOVER},
    "lost_work": {SETUP_START, MOVE, TAKEOVER},
    "excused_losses": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "taken_spot_machines": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "unused_machines": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    # -- failover --
    "goes_to": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "waited_in_vain": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    # -- a service with a list --
    "start_outcome": {TAKEOVER},
    "false_starts": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    "move_back": {SETUP_START, COMMAND_START, MOVE, TAKEOVER},
    # -- the fetch --
    # The state file leaves out a download that is still in progress.
    "fetch": {TAKEOVER},
    "fetched_to": {TAKEOVER},
    # A new machine keeps it only if the job resumes from downloaded outputs.
    "origin": {SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, TAKEOVER},
    "fetched_most": set(),
    "stuck_since": set(),
    "unwatched_s": set(),
    # -- saved work --
    # For a new machine, `resume_folder` decides which of these four still apply.
    "resumes": {SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, TAKEOVER},
    "saved_to": {SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, TAKEOVER},
    "saved_at": {SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, TAKEOVER},
    "copies": {SETUP_START, COMMAND_START, RESTART, MOVE, REPLACEMENT, TAKEOVER},
    # A start or a new machine also judges how the last try has ended.  See checkpoints.py.
    "suspect": {SETUP_START, COMMAND_START, MOVE, REPLACEMENT, TAKEOVER},
    "is_torn": {TAKEOVER},
    # -- running again --
    "is_overtaken": {TAKEOVER},
    "is_discarded": {TAKEOVER},
    "renews_code": {TAKEOVER},
    "stands_for": {TAKEOVER},
    "reruns_until": {TAKEOVER},
    "presumes": {TAKEOVER},
    "was_cancelled_late": {TAKEOVER},
    # -- rolling updates --
    "fallback_tries": {SETUP_START, COMMAND_START, TAKEOVER},
    "owes_restart": {TAKEOVER},
    "was_unready": set(),
    # -- reused machines --
    "place": {SETUP_START, COMMAND_START, RESTART, TAKEOVER},
    "idle_since": {SETUP_START, COMMAND_START, RESTART, TAKEOVER},
    "billed": {TAKEOVER},
}
"""For each field of `Life`, the events after which it keeps its value."""


def _defaults_of_lost_fields(event: LifeEvent) -> dict[str, object]:
    defaults = asdict(Life())
    return {name: defaults[name] for name in defaults if event not in SURVIVES.get(name, ())}


_RESETS = {event: _defaults_of_lost_fields(event) for event in LifeEvent}


def life_after(event: LifeEvent, life: Life) -> Life:
    """Return the fields of `life` that survive `event`, with the defaults for all others."""
    return replace(life, **_RESETS[event])
