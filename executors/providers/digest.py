"""Computes digests of specs that stay the same across processes and releases."""

import os
from functools import cache
from hashlib import sha256

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import BootstrapSessionSpec, LogicalNodeSpec
from cluster_reconciler.messages.addresses import referenced_node
from cluster_reconciler.messages.boot import IN_ANY_ORDER, command_settings
from cluster_reconciler.messages.lifecycle import SETUP_TIME
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.spec_changes import machine_settings, with_moved_files

VERSION = "1-"
"""The prefix that says which algorithm produced the hash of a node's settings.  Change it whenever
the algorithm changes.
"""
OF_THE_MACHINE = "2-"
"""The version prefix of a hash that covers a node's machine settings but not its command.

The hash is stored in the machine's tags, which cannot be updated, so it must stay valid when the
machine is given a new command.
"""


def digest_of(description: Struct) -> str:
    """Return a short hash of settings, such as a node's, that is stable across releases.

    Fields with default values are left out, so adding a field changes no hash.
    """
    version = VERSION
    if isinstance(description, LogicalNodeSpec) and description.boot.lifecycle is not None:
        version = OF_THE_MACHINE
        description = machine_settings(description)
    text = msgspec.json.encode(_without_defaults(description), order="sorted")
    return version + sha256(text).hexdigest()[:24]


def life_digest(session: BootstrapSessionSpec) -> str:
    """Hash a node's command and settings.  A restarted reconciler compares this hash to see whether
    a running command is the one it wants.

    The hash must be reproducible even if the run's state file is lost.  So it omits values that
    only that file has, such as other nodes' addresses.
    """
    boot = session.boot_without_addresses
    if session.life and (move := session.life.move):
        boot = with_moved_files(boot, Move(move.new, move.old))
    env = {name: value for name, value in boot.env.items() if not referenced_node(value)}
    boot = command_settings(boot)
    lifecycle = boot.lifecycle
    if lifecycle and lifecycle.time_limit and session.life and session.life.is_setup:
        # Hash a constant in place of the time limit of `setup`.  Otherwise, editing `setup_time`
        # would make a running `setup` look like a different command.
        lifecycle = replace(lifecycle, time_limit=SETUP_TIME)
    return digest_of(replace(boot, env=env, lifecycle=lifecycle))


def recipe_digest(session: BootstrapSessionSpec) -> str:
    """Hash a node's command, variables and code, but not settings such as its time limit."""
    boot = session.boot_without_addresses
    env = sorted(item for item in boot.env.items() if not referenced_node(item[1]))
    code = os.path.basename(session.life.code) if session.life else ""
    return sha256(ascii((boot.start_swactor_command, [*boot.args], env, code)).encode()).hexdigest()


_fields = cache(msgspec.structs.fields)
"""A cached `msgspec.structs.fields`, which would evaluate the annotations on every call."""


def _without_defaults(value: object) -> object:
    """Convert a struct, recursively, to a dict of the fields that differ from their defaults.
    Return any other value unchanged.
    """
    if not isinstance(value, Struct):
        return value
    explicit = {}
    for field in _fields(type(value)):
        given = getattr(value, field.name)
        make = field.default_factory
        if given != (field.default if make is msgspec.NODEFAULT else make()):
            is_set = field.name in IN_ANY_ORDER
            explicit[field.name] = (
                sorted(map(_without_defaults, given), key=repr)
                if is_set
                else _without_defaults(given)
            )
    return explicit
