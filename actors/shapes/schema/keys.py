"""The tables of a shape file and their keys.  Groups and kinds declare their own."""

import re
from datetime import timedelta
from functools import cache, partial
from typing import Annotated

from msgspec import Struct

from cluster_reconciler import messages
from cluster_reconciler.actors.shapes.schema.group_keys import GROUP_KEYS, LIFECYCLE_KEYS
from cluster_reconciler.actors.shapes.schema.notify_targets import EXAMPLE, Written
from cluster_reconciler.executors.durations import FINISH
from cluster_reconciler.executors.fleet import SshHost
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import FROM_ONE, Key, Keys, above_zero, declared
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.boot import PORT_MAX, expected_time, expected_url
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.money import Budget, expected_dollars

_OF_LIFECYCLE = LIFECYCLE_KEYS | {
    "requirements_digest": Key(
        "Ignored, since the loader computes it.", name="requirements_digest", types=(str,)
    )
}
OWN_KEY = re.compile(r"^(x-|\$schema$)")
"""A pattern for ignored top-level keys: `x-` keys for YAML anchors, and `$schema`."""

BUDGET_EXAMPLE = "budget = { per_hour = 2.00, total = 25.00 }"

KIND_KEY = Key(
    'A built-in kind, an installed one, or "module:Class".  Default: the name of the table.',
    name="kind",
    types=(str, type(None)),
)


def _expected_owner(text: str) -> str | None:
    is_allowed = len(text) <= 200 and text.isprintable() and text == text.strip()
    return None if is_allowed else 'a short name, such as "ada@lab"'


def _expected_host(text: str) -> str | None:
    from cluster_reconciler.executors.providers.remote.transport import host_names  # noqa: PLC0415

    try:
        host_names.parse_host(text)
    except ValueError as error:
        return str(error)
    return None


class SwarmSettings(Struct, frozen=True):
    """`[swarm]`: the listener that nodes connect to."""

    listen: Annotated[
        str,
        Key(
            "Its address; port 0 picks a free one.  It is not encrypted, so use a private network."
        ),
    ] = "127.0.0.1:0"
    heartbeat: Annotated[
        timedelta, Key("How often a node reports that it is alive.", expected=above_zero)
    ] = timedelta(seconds=1)
    grace: Annotated[
        timedelta,
        Key(
            "How long a node may be silent before it is looked up at its provider or restarted.  "
            "It must be longer than the heartbeat."
        ),
    ] = timedelta(seconds=5)
    advertise: Annotated[
        str | None, Key("The host that nodes connect to.  Default: the one in `listen`.")
    ] = None


class ShapeFile(Struct, frozen=True):
    """The top-level keys of a shape file."""

    groups: Annotated[
        dict[str, RunNodeGroupSpec] | tuple[RunNodeGroupSpec, ...],
        Key("The groups of identical nodes.  Every file needs this key."),
    ]
    name: Annotated[str, Key("The name of the run.")] = ""
    run_id: Annotated[
        messages.RunId | None, Key("The id of the run.  Default: derived from the name, or else 1.")
    ] = None
    generation: Annotated[
        int, Key("The version number of the shape.  Default: 1, and one more at each change.")
    ] = messages.NEXT_GENERATION
    retry: Annotated[messages.RetryPolicy, Key("Backoff and timeouts.")] = messages.RetryPolicy()
    limits: Annotated[
        dict[messages.ProviderKind, messages.ProviderLimits],
        Key("Limits on the calls to each provider."),
    ] = {}
    swarm: Annotated[SwarmSettings, Key("The listener for heartbeats.")] = SwarmSettings()
    providers: Annotated[dict[messages.ProviderKind, ProviderEntry], Key("Where nodes run.")] = {}
    unattended: Annotated[
        timedelta | None,
        Key(
            "How long nodes keep running without a reconciler.  Default: 1h with `up -d`, else 0.  "
            'With "finish", a job that has started runs to its end, and its result waits.',
            word=FINISH,
        ),
    ] = None
    budget: Annotated[
        Budget | None,
        Key("What all rented machines may cost, in US dollars.", hint=f"such as {BUDGET_EXAMPLE}"),
    ] = None
    owner: Annotated[
        str,
        Key(
            "Marks the machines as yours, so that they are found without the state directory.",
            expected=_expected_owner,
        ),
    ] = ""
    notify: Annotated[
        Written,
        Key(
            "Webhooks and commands that are told when the run needs you.", hint=f"such as {EXAMPLE}"
        ),
    ] = ()
    controller: Annotated[
        str,
        Key("An SSH host on which the reconciler runs.  Default: none.", expected=_expected_host),
    ] = ""
    controller_python: Annotated[
        str,
        Key(
            "The Python of the controller.  Default: the first of 3.11 or later that is found.",
            expected=lambda text: None if text.isprintable() else "the name or path of a program",
        ),
    ] = ""


_IN_MESSAGES: dict[type, Keys] = {
    messages.BootSpec: {
        **{key.to.removeprefix("boot."): key for key in GROUP_KEYS.values()},
        "ssh_user": Key(
            'The login name, for a provider of your own.  For SSH hosts, write "user@host".'
        ),
        "stdout_sources": Key(
            "Log files whose lines count as the node's stdout.  A path is relative to its working"
            " folder, and `~/` is its home folder."
        ),
        "stderr_sources": Key("Log files whose lines count as the node's stderr."),
        "mounts": Key(
            "The long form of `mounts`: tables with host_path, container_path, `readonly` and "
            "`options`."
        ),
        "lifecycle": Key(
            "The long forms of the keys from `restart` to fetch_timeout.  With this table, "
            'restart_on defaults to "same-machine".'
        ),
    },
    messages.SwarmJoinTemplate: {
        "orch_swactor_addr": Key("The address that nodes join."),
        "join_token_ref": Key('The token, as "env:NAME" or "file:PATH".'),
    },
    messages.ReadyCheck: {
        "port": Key(
            "Ready when this port of localhost accepts connections.",
            bounds=(1, PORT_MAX),
            hint="for a URL use ready.http, for a port of each node's own ready.port_step, and for "
            "anything else ready.command",
        ),
        "http": Key(
            "Ready when a GET of this URL on localhost is answered with a status from 200 to 399.",
            expected=expected_url,
            hint="for a port of each node's own add ready.port_step = 1, and for another host use "
            "ready.command",
        ),
        "port_step": Key(
            "Each node adds this, times its index, to the port of `port` or `http`.  The command "
            "finds the sum in $CLUSTER_RECONCILER_PORT.  Default: 0.",
            bounds=(0, PORT_MAX - 1),
        ),
        "command": Key("Ready when this shell command line exits with 0."),
        "output": Key("Ready when a line of output contains this plain text."),
        "timeout": Key(
            "A node that is not ready after this time is restarted.  Default: 5m.",
            expected=partial(expected_time, "timeout"),
        ),
        "every": Key(
            "How often a ready node is checked again.  Default: never.  Not with `output`.",
            expected=partial(expected_time, "every"),
        ),
        "failures": Key(
            "With `every`, this many failed checks in a row restart the node.  Default: 3.",
            bounds=FROM_ONE,
        ),
        "check_time": Key(
            "The time limit of one run of the command, or of one request.  Default: 30s.",
            expected=partial(expected_time, "check_time"),
        ),
    },
    Prune: {
        "minimize": Key("The number of `scalars` or `summary` that is better if it is lower."),
        "maximize": Key("In place of minimize: the number that is better if it is higher."),
        "after": Key(
            "The step at which trials are first compared.  They are again at each doubling.",
            hint="give the step by which good and poor trials differ, such as after = 1000",
            bounds=(1, 10**15),  # Some programs count their steps in tokens.
        ),
    },
    messages.DesiredNodeShape: {
        "image": Key('The image of the machine, such as "python:3.12".'),
        "disk_gb": Key("The size of the disk, in GB."),
        "gpu_name": Key("The model of the GPUs."),
        "min_gpu_ram_mb": Key("The minimum memory of each GPU, in MB."),
        "min_down_mbps": Key("The minimum download speed, in Mb/s."),
        "min_up_mbps": Key("The minimum upload speed, in Mb/s."),
        "min_reliability": Key(
            "The minimum reliability score of the host, from 0 to 1.", bounds=(0, 1)
        ),
        "require_verified": Key("Rent only from hosts that the cloud has verified."),
        "provider_labels": Key("Labels for the machine, as strings."),
        "options": Key(
            "Anything else for the provider, as strings.  Group keys such as `gpu` and `copy` are"
            " short for entries here."
        ),
    },
    Budget: {
        "per_hour": Key(
            "No machine is rented that would raise the sum of the prices above this.",
            expected=expected_dollars,
        ),
        "total": Key(
            "Before the estimated spend reaches this, the run fetches its outputs and ends.",
            expected=expected_dollars,
        ),
        "margin": Key(
            "How long before the total is reached the run stops.  Default: 5m plus the longest "
            "stop_time, but at most a fifth of the time that the total pays for.  "
            "Large outputs add to it.",
            expected=partial(expected_time, "margin"),
        ),
    },
    SshHost: {
        "host": Key('A host as for ssh, or a range such as "gpu[01-16]".'),
        "slots": Key("How many nodes it runs.  Default: the provider's slots.", bounds=FROM_ONE),
        "address": Key("Where other nodes reach it.  Default: where it has accepted the login."),
        "labels": Key("Words by which groups and the `hosts` subcommand can choose it."),
    },
    messages.RetryPolicy: {
        "initial_delay": Key(
            "The backoff after the first failure.  It doubles with each further one."
        ),
        "max_delay": Key("The longest backoff.  Raise it if each attempt costs money."),
        "jitter": Key(
            "The largest share of a delay that is removed at random.  Use 1 for a provider with "
            "rate limits, and 0 only in tests.",
            bounds=(0, 1),
        ),
        "operation_timeout": Key("The time limit of a call to a provider."),
        "endpoint_probe_interval": Key(
            "How often to ask for a machine's address, or for its removal."
        ),
        "endpoint_timeout": Key("How long a machine may take to get an address."),
        "join_timeout": Key("How long each step of a node's start may take, until it connects."),
        "cancel_timeout": Key(
            "How long to wait for a node to stop before its machine is destroyed anyway."
        ),
        "stable_after": Key(
            "A node that has been ready for this long has its failure count reset."
        ),
        "least_delay": Key("The minimum of any delay.", expected=above_zero),
        "seed": Key("The seed of the jitter.  With 0, a random one is chosen and logged."),
    },
    messages.ProviderLimits: {
        "in_flight": Key(
            "How many machines the provider creates or starts at a time.  Stops and destroys have"
            " a separate limit of the same size.",
            bounds=FROM_ONE,
        ),
    },
}
"""The help texts and limits for the keys of shape file tables, such as `[retry]`, whose classes are
defined elsewhere and do not declare them.
"""


@cache
def keys_of(table: type) -> Keys:
    """Return the declarations of the keys that a shape file table of this type may have.

    For a group, provider-specific keys are not included.
    """
    if table is messages.Lifecycle:
        return _OF_LIFECYCLE
    if table is RunNodeGroupSpec:
        return GROUP_KEYS
    return declared(table, **_IN_MESSAGES.get(table, {}))


def required_of(table: type[Struct]) -> tuple[str, ...]:
    """Return the names of the table's keys that have no default."""
    return table.__struct_fields__[: len(table.__struct_fields__) - len(table.__struct_defaults__)]
