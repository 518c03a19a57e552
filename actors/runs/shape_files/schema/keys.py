"""The tables of a shape file and their keys.  Groups and kinds declare their own."""

import re
from datetime import timedelta
from functools import cache, partial
from typing import Annotated

from msgspec import Struct

from cluster_reconciler import messages
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import GROUP_KEYS, LIFECYCLE_KEYS
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import EXAMPLE, Written
from cluster_reconciler.executors.fleet import SshHost
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import (
    FROM_ONE,
    Key,
    Keys,
    declared_keys,
    validate_nonzero_duration,
)
from cluster_reconciler.executors.support.durations import FINISH
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.boot import PORT_MAX, duration_hint_if_invalid, url_hint_if_invalid
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.money import Budget, amount_hint_if_invalid
from cluster_reconciler.messages.uncoded import strip_expected_prefix
lazy from cluster_reconciler.executors.providers.remote.transport import host_names

_LIFECYCLE_TABLE_KEYS = LIFECYCLE_KEYS | {
    "requirements_digest": Key(
        "Ignored, since the loader computes it.", name="requirements_digest", types=(str,)
    )
}
IGNORED_KEY_PATTERN = re.compile(r"^(x-|\$schema$)")
"""A pattern for ignored top-level keys: `x-` keys for YAML anchors, and `$schema`."""

_TRAINING_STEPS = (0.001, 10**15)
"""The bounds of a training step, which programs count in anything from epochs to tokens."""

BUDGET_EXAMPLE = "budget = { per_hour = 2.00, total = 25.00 }"

KIND_KEY = Key(
    'A built-in kind, an installed one, or "module:Class".  Default: the name of the table.',
    name="kind",
    types=(str, type(None)),
)


def _owner_problem(text: str) -> str | None:
    """Return None if `text` is a valid `owner`, or else a description of what is expected."""
    is_allowed = len(text) <= 200 and text.isprintable() and text == text.strip()
    return None if is_allowed else 'a short name, such as "ada@lab"'


def _ssh_host_problem(text: str) -> str | None:
    """Return None if `text` is a valid SSH host, or else a description of what is expected."""
    try:
        host_names.parse_host(text)
    except ValueError as error:
        return strip_expected_prefix(str(error))
    return None


class SwarmSettings(Struct, frozen=True):
    """`[swarm]`: the listener that nodes connect to."""

    listen: Annotated[
        str,
        Key(
            "The address on which the reconciler receives heartbeats.  Port 0 picks a free port.  "
            "The traffic is not encrypted, so use a private network."
        ),
    ] = "127.0.0.1:0"
    heartbeat: Annotated[
        timedelta,
        Key("How often a node reports that it is alive.", expected=validate_nonzero_duration),
    ] = timedelta(seconds=1)
    grace: Annotated[
        timedelta,
        Key(
            "How long a node may send no heartbeat before the reconciler checks it with its "
            "provider or restarts it.  Must be longer than `heartbeat`."
        ),
    ] = timedelta(seconds=5)
    advertise: Annotated[
        str | None,
        Key(
            "The host name or address to which nodes send heartbeats.  Default: the host in "
            "`listen`."
        ),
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
    retry: Annotated[
        messages.RetryPolicy,
        Key("The delays between retries, and the timeouts for starting and stopping nodes."),
    ] = messages.RetryPolicy()
    limits: Annotated[
        dict[messages.ProviderKind, messages.ProviderLimits],
        Key("Limits on the calls to each provider."),
    ] = {}
    swarm: Annotated[
        SwarmSettings, Key("How nodes report to the reconciler that they are alive.")
    ] = SwarmSettings()
    providers: Annotated[
        dict[messages.ProviderKind, ProviderEntry],
        Key("The providers that supply machines, each under a name of your choice."),
    ] = {}
    unattended: Annotated[
        timedelta | None,
        Key(
            "How long nodes keep running without a reconciler.  Default: started jobs finish.  "
            "Without this key, a service stops with a foreground `up`, or 1h or more after the "
            'reconciler of `up -d`.  A time applies to jobs too.  "finish" is like the default, '
            "but a job on a silent host never starts elsewhere, and SIGTERM leaves local jobs "
            "running.",
            word=FINISH,
        ),
    ] = None
    budget: Annotated[
        Budget | None,
        Key(
            "Spending limits for all rented machines together, in US dollars.",
            hint=f"such as {BUDGET_EXAMPLE}",
        ),
    ] = None
    owner: Annotated[
        str,
        Key(
            "A name that marks machines as yours, so that they can be found even if the state "
            "directory is lost.",
            expected=_owner_problem,
        ),
    ] = ""
    notify: Annotated[
        Written,
        Key(
            "Webhooks and commands to notify when the run needs your attention.",
            hint=f"such as {EXAMPLE}",
        ),
    ] = ()
    controller: Annotated[
        str,
        Key(
            "An SSH host on which the reconciler runs.  Default: none.", expected=_ssh_host_problem
        ),
    ] = ""
    controller_python: Annotated[
        str,
        Key(
            "The Python interpreter to use on the controller.  Default: the first one found that "
            "is 3.15 or later.",
            expected=lambda text: None if text.isprintable() else "the name or path of a program",
        ),
    ] = ""
    allow: Annotated[
        tuple[str, ...] | str,
        Key(
            "The names of the hazards that do not stop this file.  Default: none.",
            choices=tuple(map(str, HazardName)),
        ),
    ] = ()


_KEYS_BY_TABLE: dict[type, Keys] = {
    messages.BootSpec: {
        **{key.to.removeprefix("boot."): key for key in GROUP_KEYS.values()},
        "ssh_user": Key(
            'The login name, for a provider of your own.  For SSH hosts, write "user@host".'
        ),
        "stdout_sources": Key(
            "Log files whose lines count as the node's stdout.  A path is relative to the node's "
            "working folder, and `~/` is the node's home folder."
        ),
        "stderr_sources": Key("Log files whose lines count as the node's stderr."),
        "mounts": Key(
            "The long form of `mounts`: tables with host_path, container_path, `readonly` and "
            "`options`."
        ),
        "lifecycle": Key(
            "Holds the group keys from `restart` to fetch_timeout in their long form.  If this "
            'table is present, restart_on defaults to "same-machine".'
        ),
    },
    messages.SwarmJoinTemplate: {
        "orch_swactor_addr": Key("The address of the swarm that nodes join."),
        "join_token_ref": Key('The token for joining the swarm, as "env:NAME" or "file:PATH".'),
    },
    messages.ReadyCheck: {
        "port": Key(
            "The node is ready when this port of localhost accepts connections.",
            bounds=(1, PORT_MAX),
            hint="for a URL use ready.http, for a port of each node's own ready.port_step, and for "
            "anything else ready.command",
        ),
        "http": Key(
            "The node is ready when a GET of this URL on localhost is answered with a status from "
            "200 to 399.",
            expected=url_hint_if_invalid,
            hint="for a port of each node's own add ready.port_step = 1, and for another host use "
            "ready.command",
        ),
        "port_step": Key(
            "Gives each node its own port: the port in `port` or `http`, plus this number times "
            "the node's index.  The command reads its port from $CLUSTER_RECONCILER_PORT.  "
            "Default: 0.",
            bounds=(0, PORT_MAX - 1),
        ),
        "command": Key("The node is ready when this shell command line exits with 0."),
        "output": Key("The node is ready when a line of output contains this plain text."),
        "timeout": Key(
            "A node that is not ready after this time is restarted, as is a node on trial whose "
            "check fails for this long.  Default: 5m.",
            expected=partial(duration_hint_if_invalid, "timeout"),
        ),
        "every": Key(
            "How often a ready node is checked again.  Default: never.  Not with `output`.",
            expected=partial(duration_hint_if_invalid, "every"),
        ),
        "failures": Key(
            "With `every`, this many failed checks in a row restart the node.  Default: 3.",
            bounds=FROM_ONE,
        ),
        "check_time": Key(
            "The time limit of one `command` or `http` check.  Default: 30s.",
            expected=partial(duration_hint_if_invalid, "check_time"),
        ),
    },
    Prune: {
        "minimize": Key("The metric from `scalars` or `summary` to compare, if lower is better."),
        "maximize": Key("The metric to compare, if higher is better.  Not with `minimize`."),
        "after": Key(
            "The training step at which trials are first compared.  They are compared again at "
            "twice that step, at four times that step, and so on.",
            hint="give the step by which good and poor trials differ, such as after = 1000",
            bounds=_TRAINING_STEPS,
        ),
        "within": Key(
            "Variables of the `matrix`, such as a data set or a seed.  Only trials that agree on "
            "them are compared.  Default: the lists that ranges are crossed with."
        ),
        "step": Key(
            "The name in `scalars`, or the column of `summary`, that counts the training steps, "
            'such as "epoch".'
        ),
        "last_step": Key(
            "The last training step that the script reports.  A poor trial then stops without "
            "waiting for its next report, and never once it has reported this step.",
            bounds=_TRAINING_STEPS,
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
            "Other settings for the provider, as strings.  Group keys such as `gpu` and `copy` "
            "are shorthand for entries of this table."
        ),
    },
    Budget: {
        "per_hour": Key(
            "The limit on the combined hourly price of all machines.  A machine that would exceed "
            "it is not rented.",
            expected=amount_hint_if_invalid,
        ),
        "total": Key(
            "The limit on the run's estimated spend.  The run fetches its outputs and ends before "
            "it reaches the limit.",
            expected=amount_hint_if_invalid,
        ),
        "margin": Key(
            "How long before reaching `total` the run starts to shut down.  Default: 5m plus the "
            "longest stop_time, but at most a fifth of the time that `total` pays for.  Extra "
            "time is added for large outputs.",
            expected=partial(duration_hint_if_invalid, "margin"),
        ),
    },
    SshHost: {
        "host": Key('A host as you would pass it to `ssh`, or a range such as "gpu[01-16]".'),
        "slots": Key(
            "How many nodes the host can run at once.  Default: the provider's `slots`.",
            bounds=FROM_ONE,
        ),
        "address": Key(
            "The address at which other nodes reach the host.  Default: the address on which the "
            "host accepted the SSH login."
        ),
        "labels": Key("Labels by which groups and the `hosts` subcommand can select the host."),
    },
    messages.RetryPolicy: {
        "initial_delay": Key(
            "The delay before a retry after the first failure.  It doubles with each further "
            "failure."
        ),
        "max_delay": Key(
            "The longest delay before a retry.  Raise it if each attempt costs money."
        ),
        "jitter": Key(
            "The largest fraction by which a retry delay is shortened at random.  Use 1 for a "
            "provider with rate limits, and 0 only in tests.",
            bounds=(0, 1),
        ),
        "operation_timeout": Key("The time limit of a call to a provider."),
        "endpoint_probe_interval": Key(
            "How often to poll a provider for a machine's address, or for the machine's removal."
        ),
        "endpoint_timeout": Key("How long a machine may take to get an address."),
        "join_timeout": Key(
            "The time limit of each stage of a node's startup, until the node connects."
        ),
        "cancel_timeout": Key(
            "How long to retry a node's failed stop before its machine is destroyed anyway."
        ),
        "stable_after": Key(
            "A node that has been ready for this long has its failure count reset."
        ),
        "least_delay": Key("The lower limit for all delays.", expected=validate_nonzero_duration),
        "seed": Key(
            "The random seed for `jitter`.  With 0, a seed is chosen at random and logged."
        ),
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
def declared_keys_of_table(table: type) -> Keys:
    """Return the declarations of the keys that a shape file table of this type may have.

    For a group, provider-specific keys are not included.
    """
    if table is messages.Lifecycle:
        return _LIFECYCLE_TABLE_KEYS
    if table is RunNodeGroupSpec:
        return GROUP_KEYS
    return declared_keys(table, **_KEYS_BY_TABLE.get(table, {}))


def required_keys(table: type[Struct]) -> tuple[str, ...]:
    """Return the names of the table's keys that have no default."""
    return table.__struct_fields__[: len(table.__struct_fields__) - len(table.__struct_defaults__)]
