"""The keys that every group has, in a file and in `Group(...)`.  Kinds add their own."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Annotated, TypedDict, get_args

from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.kinds.key import (
    FROM_ONE,
    Duration,
    Key,
    PathText,
    Texts,
    declared_keys,
)
from cluster_reconciler.executors.origins import OUTPUTS_TO
from cluster_reconciler.messages import (
    NODES_MAX,
    BootSpec,
    DesiredNodeShape,
    ReadyCheck,
    SwarmJoinTemplate,
)
from cluster_reconciler.messages.boot import duration_hint_if_invalid, signal_hint_if_invalid
from cluster_reconciler.messages.lifecycle import WRITTEN, Prune, RestartOn, RestartPolicy
from cluster_reconciler.messages.matrix import Rows

VERIFY_TIME = timedelta(minutes=30)
"""The default time limit of each `verify` command, which is long enough to download a model."""

SAMPLES_MAX = 10_000

READY_HINT = (
    'such as ready = { port = 8000 }, { http = "http://localhost:8000/health" }, '
    '{ command = "..." } or { output = "listening" }'
)

_Table = Mapping[str, object]
_Value = PathText | float


class GroupKeys(TypedDict, total=False):
    """Declares the keys that a `[groups.NAME]` table of a shape file may have.

    By default, a key's value goes to the `RunNodeGroupSpec` field of the same name.  `Key(to=...)`
    sends it to a different field.
    """

    run_id: Annotated[
        int | None, Key("The id of the run.  If set, it must equal the top-level run_id.")
    ]
    group_id: Annotated[str, Key("The name of the group.  Default: the name of its table.")]
    role: Annotated[
        str, Key("A label that your own programs can read.  Default: the name of the group.")
    ]
    count: Annotated[
        int, Key("The number of nodes.  Default: 1.", bounds=(0, NODES_MAX), replaces=False)
    ]
    matrix: Annotated[
        Rows
        | Mapping[str, Sequence[_Value] | _Value | Mapping[str, _Value | Sequence[_Value]]]
        | Sequence[Mapping[str, Sequence[_Value] | _Value]]
        | PathText,
        Key(
            "The settings of a sweep, used instead of `count`.  A table of lists makes one task "
            "per combination, a list of tables does so for each table, and a CSV file makes one "
            'task per row.  A variable set to `{ files = "texts/*.txt" }` makes one task per '
            "file.  The command gets its values as environment variables.",
            replaces=False,
        ),
    ]
    samples: Annotated[
        int | None,
        Key(
            "How many rows to draw from the ranges in `matrix`, such as `{ uniform = [0, 0.5] }`.",
            bounds=(1, SAMPLES_MAX),
            replaces=False,
        ),
    ]
    sample_seed: Annotated[
        int | None,
        Key(
            "The random seed for `samples`.  Change it to draw other rows.  Default: 0.",
            replaces=False,
        ),
    ]
    row_files: Annotated[
        tuple[str, ...] | Sequence[str],
        Key(
            "The variables of `matrix` whose values are paths.  Each task gets only the files and "
            "folders that its row names, and is stale only if those change.",
            to="boot.lifecycle.row_files",
            hint='such as row_files = ["image", "mask"]',
        ),
    ]
    open_matrix: Annotated[
        bool,
        Key(
            "Whether a program adds the tasks with `add_rows` while the run is up.",
            replaces=False,
        ),
    ]
    provider: Annotated[
        str | Sequence[str | _Table],
        Key(
            'Where the nodes run: a name from [providers], a kind such as "docker", or a list of '
            f"these in order of preference.  Default: `--provider`, or else {DEFAULT}."
        ),
    ]
    shape: Annotated[
        DesiredNodeShape | _Table,
        Key("The requirements for each node's machine, such as its image and disk size."),
    ]
    boot: Annotated[
        BootSpec | _Table,
        Key("Advanced settings for what runs on each node, such as log files to follow."),
    ]
    swarm_join: Annotated[
        SwarmJoinTemplate | _Table,
        Key("The swarm that the nodes join, for programs that track live nodes themselves."),
    ]
    repair_share: Annotated[
        float,
        Key(
            "The fraction of the group that may be replaced at a time when nodes are lost, "
            "rounded down, but at least one node.  The limit does not apply to jobs, gangs or "
            "commands that exit.  The default does not delay nodes whose machines the provider "
            "confirms as gone, but any other value does.  Default: a third.",
            bounds=(0, 1),
            replaces=False,
        ),
    ]
    max_unavailable: Annotated[
        int | None,
        Key(
            "How many nodes a rolling update or a restart replaces at a time.  Set it to `count` "
            "to replace all at once.  Default: a quarter, and at least one.",
            bounds=FROM_ONE,
            replaces=False,
        ),
    ]
    min_healthy_time: Annotated[
        Duration | None,
        Key(
            "How long a new node must stay ready before it is checked again.  A rolling update "
            "and `apply` wait until that check has passed.  Default: 5s.",
            expected=partial(duration_hint_if_invalid, "min_healthy_time"),
            replaces=False,
        ),
    ]
    parallel: Annotated[
        int | None,
        Key(
            "How many nodes of a job may have a machine at the same time.  Default: all.",
            bounds=FROM_ONE,
            replaces=False,
        ),
    ]
    after: Annotated[
        tuple[str, ...] | str | Sequence[str],
        Key("Jobs that must succeed before this group gets machines.", replaces=False),
    ]
    replace_after: Annotated[
        Duration | None,
        Key(
            "How long an SSH host may be unreachable before its node is started elsewhere, at the "
            "risk of running twice.  Default: 10m for a job whose second copy can do no harm, and "
            "otherwise once the node has certainly stopped.",
            expected=partial(duration_hint_if_invalid, "replace_after"),
            replaces=False,
        ),
    ]
    gather_timeout: Annotated[
        Duration | None,
        Key(
            "How long a gang may hold some of its machines while it waits for the rest.  Default: "
            "15m.",
            expected=partial(duration_hint_if_invalid, "gather_timeout"),
            replaces=False,
        ),
    ]
    idle_timeout: Annotated[
        Duration | None,
        Key(
            "With `reuse`: how long an idle machine is kept for the next `up`.  With open_matrix: "
            "how long idle machines and the run wait for new rows.  Default: 0, or 10m with "
            "open_matrix.",
            expected=partial(duration_hint_if_invalid, "idle_timeout"),
            replaces=False,
        ),
    ]
    command: Annotated[
        PathText,
        Key(
            "The shell command line that each node runs.  It must stay in the foreground.",
            to="boot.start_swactor_command",
        ),
    ]
    args: Annotated[
        Texts, Key("Arguments that are quoted and appended to the command.", to="boot.args")
    ]
    env: Annotated[
        dict[str, str] | Mapping[str, PathText | int],
        Key(
            'The command\'s environment variables.  The values "env:NAME" and "file:PATH" read '
            'a secret, "plain-env:NAME" passes on a variable unmasked, and "literal:TEXT" passes '
            "TEXT unchanged.",
            to="boot.env",
        ),
    ]
    env_file: Annotated[
        Texts | str | PathText,
        Key(
            "One or more .env files on this machine, which are read at each start.  `env` "
            "overrides their variables.",
            to="boot.env_file",
        ),
    ]
    copy_exclude: Annotated[
        Texts,
        Key(
            "Patterns, as in `.gitignore`, for files that are left out of `copy`, even if Git "
            "tracks them.  Edits of those files make no result stale.",
            to="boot.copy_exclude",
            replaces=False,
        ),
    ]
    verify: Annotated[
        Texts,
        Key(
            "Shell commands that must all succeed before the command starts.",
            to="boot.verify_commands",
        ),
    ]
    ready: Annotated[
        ReadyCheck | _Table | None,
        Key(
            "The health check that decides when a node counts as running.  Set exactly one of "
            "`port`, `http`, `command` and `output`.",
            to="boot.ready",
            hint=READY_HINT,
        ),
    ]
    stop_time: Annotated[
        Duration | None,
        Key(
            "The grace period between SIGTERM and SIGKILL.  Default: 10s.",
            to="boot.stop_time",
            expected=partial(duration_hint_if_invalid, "stop_time"),
        ),
    ]
    stop_signal: Annotated[
        str,
        Key(
            'The signal that stops the command\'s main process, such as "SIGQUIT".  The other '
            "processes get SIGTERM once the main process has exited.  Default: SIGTERM to all "
            "processes at once.",
            to="boot.stop_signal",
            expected=signal_hint_if_invalid,
            hint='such as stop_signal = "SIGINT"',
        ),
    ]
    before_stop: Annotated[
        str,
        Key(
            "A shell command line that runs before the command gets its stop signal, within "
            "stop_time.",
            to="boot.before_stop",
        ),
    ]
    verify_time: Annotated[
        Duration | None,
        Key(
            "The time limit of each `verify` command.  Default: 30m.",
            to="boot.verify_time",
            expected=partial(duration_hint_if_invalid, "verify_time"),
        ),
    ]
    shell: Annotated[
        str,
        Key(
            'The shell for the command lines, such as "bash" or "bash -l".  Default: /bin/sh, '
            "or bash if a job or setup needs it.",
            to="boot.shell",
        ),
    ]
    restart: Annotated[
        str,
        Key(
            'When a command that exits is restarted.  "always" makes the group a service, and '
            '"on-failure" or "never" makes it a job.  Without this key, a group with a `matrix` is '
            "a job.  So is one with `outputs`, `checkpoints`, `summary` or `scalars`, unless an "
            "`address:` names it, or it sets `ready`, `ports` or a key that only services have.  "
            "Default: depends on the group.",
            choices=get_args(RestartPolicy),
            to="boot.lifecycle.restart",
        ),
    ]
    restart_on: Annotated[
        str,
        Key(
            'Where a command is restarted.  "same-machine" keeps the node\'s files.  It is the '
            "default for jobs, on built-in clouds and schedulers, and for groups with `setup`, "
            "`requirements`, `install`, `time_limit`, `together`, `inputs`, `outputs` or "
            '`after`.  Other groups, and gangs with `checkpoints`, default to "new-machine".  '
            "Default: depends on the group.",
            choices=get_args(RestartOn),
            to="boot.lifecycle.restart_on",
        ),
    ]
    retries: Annotated[
        int,
        Key(
            'How many times a failed job with restart = "on-failure" is retried.  Default: 3.',
            bounds=(0, 1_000_000),
            to="boot.lifecycle.retries",
            replaces=False,
        ),
    ]
    final_exit_codes: Annotated[
        tuple[int, ...],
        Key(
            "Exit codes that fail a job permanently.  The job is not retried, and the failure "
            "does not count against its host.",
            bounds=(1, 255),
            to="boot.lifecycle.final_exit_codes",
            replaces=False,
        ),
    ]
    max_failures: Annotated[
        int | None,
        Key(
            "Once this many tasks of the group have failed permanently, the tasks that have not "
            "started are skipped.  Default: 3 on rented machines until a task succeeds, and "
            "otherwise no limit.",
            bounds=(1, 1_000_000),
            to="boot.lifecycle.max_failures",
            replaces=False,
        ),
    ]
    requirements: Annotated[
        PathText,
        Key(
            "The file that lists the packages to install: a requirements.txt, a pyproject.toml "
            "(with its uv.lock), or conda's environment.yml.  Each host builds the environment "
            "once, and nodes have it first on their PATH.",
            to="boot.lifecycle.requirements",
            is_path=True,
            hint='such as requirements = "requirements.txt"',
        ),
    ]
    install: Annotated[
        Texts | str | PathText,
        Key(
            "Your own packages to install, as paths in the `copy` folder with optional extras, "
            'such as ".[train]".  Each node installs its own copy, as with `pip install -e`, on '
            "top of a shared environment.",
            to="boot.lifecycle.install",
            hint='such as install = "." or install = ".[train]"',
        ),
    ]
    setup: Annotated[
        PathText,
        Key(
            "A shell command line that must succeed once on each machine, within setup_time.",
            to="boot.lifecycle.setup",
        ),
    ]
    setup_time: Annotated[
        Duration | None,
        Key(
            "The time limit of `setup`, including `requirements` and `install`.  Default: 1h.",
            to="boot.lifecycle.setup_time",
            replaces=False,
            expected=partial(duration_hint_if_invalid, "setup_time"),
        ),
    ]
    inputs: Annotated[
        dict[str, str] | Mapping[str, PathText],
        Key(
            "Local files and folders to send to each machine once, before `setup`.  For example, "
            '`{ data = "~/sets/cifar" }` arrives as `data` in the working folder.',
            to="boot.lifecycle.inputs",
            hint='such as inputs = { data = "~/sets/cifar" }',
        ),
    ]
    results_file: Annotated[
        PathText,
        Key(
            "The name of a file to create in the node's working folder.  The file holds the "
            "results of the jobs in `after`, in the format of `results --json`.",
            to="boot.lifecycle.results_file",
            hint='such as results_file = "trials.json"',
        ),
    ]
    task_inputs: Annotated[
        dict[str, str] | Mapping[str, PathText],
        Key(
            "Reserved for `ClusterExecutor`, which uses this key to send each task its function "
            "call.",
            to="boot.lifecycle.task_inputs",
        ),
    ]
    time_limit: Annotated[
        Duration | None,
        Key(
            "How long the command may run before it is stopped and counts as failed.  Default: "
            "none.",
            to="boot.lifecycle.time_limit",
            expected=partial(duration_hint_if_invalid, "time_limit"),
        ),
    ]
    silence_limit: Annotated[
        Duration | None,
        Key(
            "How long a job may go without printing anything or changing its `summary` or "
            "`checkpoints`.  The job is then stopped and counts as failed.  Default: none.",
            to="boot.lifecycle.silence_limit",
            expected=partial(duration_hint_if_invalid, "silence_limit"),
        ),
    ]
    together: Annotated[
        bool,
        Key(
            "Makes the group a gang: its nodes start, fail and restart together, and get RANK, "
            "WORLD_SIZE and MASTER_ADDR.",
            to="boot.lifecycle.together",
        ),
    ]
    outputs: Annotated[
        Texts | str | PathText,
        Key(
            "Files, folders and globs in the working folder that are fetched before the machine "
            "is removed.  Default for a job with `copy`: the files that it makes.",
            to="boot.lifecycle.outputs",
            replaces=False,
        ),
    ]
    checkpoints: Annotated[
        Texts | str | PathText,
        Key(
            "Outputs that are also copied while the command runs.  If a machine is lost, the "
            "newest copy is restored on its replacement.",
            to="boot.lifecycle.checkpoints",
            replaces=False,
        ),
    ]
    checkpoint_every: Annotated[
        Duration | None,
        Key(
            "How old the last copy of the `checkpoints` must be before newer ones are copied.  "
            "Default: 10m.",
            to="boot.lifecycle.checkpoint_every",
            replaces=False,
            expected=partial(duration_hint_if_invalid, "checkpoint_every"),
        ),
    ]
    summary: Annotated[
        PathText,
        Key(
            "A path or glob of the JSON, JSON Lines, CSV or TensorBoard files to which a job "
            "writes its metrics.  The files are fetched like outputs, and `results` shows the "
            "metrics.",
            to="boot.lifecycle.summary",
            replaces=False,
            hint='such as summary = "metrics.json"',
        ),
    ]
    scalars: Annotated[
        dict[str, str] | Mapping[str, str],
        Key(
            "Patterns that read metrics from a job's printed lines, such as `{ loss = \"val loss "
            '{}" }`.  `{}` marks the number.  A metric named `step` is the x-axis of the curves.',
            to="boot.lifecycle.scalars",
            replaces=False,
            hint='such as scalars = { loss = "val loss {}" }',
        ),
    ]
    prune: Annotated[
        Prune | _Table | None,
        Key(
            "Stops a trial of a sweep early if at least half of the trials were better at the "
            "same training step.",
            to="boot.lifecycle.prune",
            replaces=False,
            hint='such as prune = { minimize = "val_loss", after = 1000 }',
        ),
    ]
    reuse: Annotated[
        bool,
        Key(
            "Runs a job's tasks one after another on at most `parallel` machines, so that each "
            "machine is set up only once.",
            to="boot.lifecycle.reuse",
        ),
    ]
    outputs_to: Annotated[
        PathText,
        Key(
            "The folder to which outputs are fetched, with a subfolder for each node.  Default: "
            f"{OUTPUTS_TO}.",
            to="boot.lifecycle.outputs_to",
            replaces=False,
            is_path=True,
        ),
    ]
    require_outputs: Annotated[
        bool,
        Key(
            "By default, a job fails if it exits with 0 without writing each plain path in "
            "`outputs`.  With false, it does not.  With true, old files count too.  With true or "
            '"written", a list of only globs needs at least one match.',
            word=WRITTEN,
            to="boot.lifecycle.require_outputs",
            replaces=False,
        ),
    ]
    fetch_timeout: Annotated[
        Duration | None,
        Key(
            "How long a fetch may make no progress before it is abandoned and the machine is "
            "released.  Default: 1h.",
            to="boot.lifecycle.fetch_timeout",
            replaces=False,
            expected=partial(duration_hint_if_invalid, "fetch_timeout"),
        ),
    ]


class ProviderEntryKeys(TypedDict, total=False):
    """Declares the keys of an entry in a job's list of providers."""

    name: Annotated[str, Key("A name from [providers], or a kind.")]
    parallel: Annotated[
        int | None,
        Key(
            "How many of the job's tasks this provider may hold at once.  Default: as many as fit.",
            bounds=FROM_ONE,
        ),
    ]
    wait: Annotated[
        Duration | None,
        Key(
            "How long tasks must have waited for a machine before this provider is asked.",
            expected=partial(duration_hint_if_invalid, "wait"),
        ),
    ]
    failover: Annotated[
        bool,
        Key(
            "Whether this provider also takes tasks that have used up their tries on another "
            "provider, or a service's nodes that keep failing on one."
        ),
    ]
    stay: Annotated[
        Duration | None,
        Key(
            "How long a service's nodes stay on this provider before trying to move to an earlier "
            "one.",
            expected=partial(duration_hint_if_invalid, "stay"),
        ),
    ]


ENTRY_KEYS = declared_keys(ProviderEntryKeys)
LONG_FORMS = "shape", "boot"
"""The common keys of a group that an entry may replace, as it may those of its provider's kind."""
GROUP_KEYS = declared_keys(GroupKeys)
SHORT_FORMS = {name: key for name, key in GROUP_KEYS.items() if key.to}
"""The group keys that are shorthand for a nested setting, such as `env` for `boot.env`."""
LIFECYCLE_KEYS = {name: key for name, key in SHORT_FORMS.items() if "lifecycle" in key.path_in_spec}
"""The group keys that set the field of the same name in `boot.lifecycle`."""
PROVIDER_DEFAULTS = {
    name: GROUP_KEYS[name] for name in ("requirements", "setup", "setup_time", "env")
}
"""The common group keys for which the table of any built-in kind can give defaults.  In a plug-in's
table, these names are arguments of the plug-in.
"""
