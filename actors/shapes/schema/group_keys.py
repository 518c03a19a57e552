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
    declared,
)
from cluster_reconciler.messages import (
    NODES_MAX,
    BootSpec,
    DesiredNodeShape,
    ReadyCheck,
    SwarmJoinTemplate,
)
from cluster_reconciler.messages.boot import expected_signal, expected_time
from cluster_reconciler.messages.lifecycle import WRITTEN, Prune, RestartOn, RestartPolicy
from cluster_reconciler.messages.matrix import Rows

VERIFY_TIME = timedelta(minutes=30)
"""The default time limit of each `verify` command, which is long enough to download a model."""

OUTPUTS_TO = "outputs"
"""The default local folder to which the nodes' output files are downloaded."""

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

    run_id: Annotated[int | None, Key("If given, it must be the run_id of the file.")]
    group_id: Annotated[str, Key("The name of the group.  Default: the name of its table.")]
    role: Annotated[str, Key("A label for your own programs.  Default: the name of the group.")]
    count: Annotated[
        int, Key("The number of nodes.  Default: 1.", bounds=(0, NODES_MAX), replaces=False)
    ]
    matrix: Annotated[
        Rows
        | Mapping[str, Sequence[_Value] | _Value | Mapping[str, _Value | Sequence[_Value]]]
        | Sequence[Mapping[str, _Value]]
        | PathText,
        Key(
            "In place of count: one task for each combination of these lists, for each table "
            "of a list, or for each row of a CSV file.  In place of a list, "
            '`{ files = "texts/*.txt" }` gives each file a task.  '
            "The command gets the values as variables.",
            replaces=False,
        ),
    ]
    samples: Annotated[
        int | None,
        Key(
            "How many rows to draw from the ranges in matrix, such as `{ uniform = [0, 0.5] }`.",
            bounds=(1, SAMPLES_MAX),
            replaces=False,
        ),
    ]
    sample_seed: Annotated[
        int | None, Key("Another number draws other samples.  Default: 0.", replaces=False)
    ]
    row_files: Annotated[
        tuple[str, ...] | Sequence[str],
        Key(
            "The variables of matrix whose values are paths.  Each task gets only the files and "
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
            "A name from [providers], or a kind.  Or a list of them, in order of preference.  "
            f"Default: `--provider`, or else {DEFAULT}."
        ),
    ]
    shape: Annotated[DesiredNodeShape | _Table, Key("The machine that each node needs.")]
    boot: Annotated[BootSpec | _Table, Key("Further details of what runs on each node.")]
    swarm_join: Annotated[SwarmJoinTemplate | _Table, Key("Another swarm for the nodes to join.")]
    repair_share: Annotated[
        float,
        Key(
            "The share of the group that may be replaced at a time when nodes are lost, rounded "
            "down to at least one node.  Not for jobs, gangs or commands that exit.  "
            "Default: a third.",
            bounds=(0, 1),
            replaces=False,
        ),
    ]
    max_unavailable: Annotated[
        int | None,
        Key(
            "How many nodes a rolling update or a restart replaces at a time.  Default: all for "
            "an update, and one for a restart.",
            bounds=FROM_ONE,
            replaces=False,
        ),
    ]
    min_healthy_time: Annotated[
        Duration | None,
        Key(
            "How long a new node must stay ready before a rolling update goes on.  If it is "
            "written, `apply` waits for it too.  Default: 5s.",
            expected=partial(expected_time, "min_healthy_time"),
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
            "On SSH hosts: start a node elsewhere once its host has been silent for so long, "
            "although it may still run there.  Default: only when it has certainly stopped.",
            expected=partial(expected_time, "replace_after"),
            replaces=False,
        ),
    ]
    gather_timeout: Annotated[
        Duration | None,
        Key(
            "How long a gang may hold machines while it lacks others.  Default: 15m.",
            expected=partial(expected_time, "gather_timeout"),
            replaces=False,
        ),
    ]
    idle_timeout: Annotated[
        Duration | None,
        Key(
            "With reuse: how long a machine without a task is kept for the next `up`.  "
            "Default: 0.  With open_matrix: how long it and the run wait for rows, by "
            "default 10m.",
            expected=partial(expected_time, "idle_timeout"),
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
            'Variables of the command.  "env:NAME" and "file:PATH" name a secret, "plain-env:NAME" '
            'passes a variable on unmasked, and what follows "literal:" stays as it is.',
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
            "When a node counts as running: exactly one of port, http, command and output.",
            to="boot.ready",
            hint=READY_HINT,
        ),
    ]
    stop_time: Annotated[
        Duration | None,
        Key(
            "The grace period between SIGTERM and SIGKILL.  Default: 10s.",
            to="boot.stop_time",
            expected=partial(expected_time, "stop_time"),
        ),
    ]
    stop_signal: Annotated[
        str,
        Key(
            'The signal for the main process of the command, such as "SIGQUIT"; the others get '
            "TERM when that has ended.  Default: TERM for all at once.",
            to="boot.stop_signal",
            expected=expected_signal,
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
            "The time limit of each verify command.  Default: 30m.",
            to="boot.verify_time",
            expected=partial(expected_time, "verify_time"),
        ),
    ]
    shell: Annotated[
        str,
        Key(
            'The shell for the command lines, such as "bash" or "bash -l".  Default: /bin/sh.',
            to="boot.shell",
        ),
    ]
    restart: Annotated[
        str,
        Key(
            'With "on-failure" or "never" the group is a job, which ends.  Default: "always", '
            'or "on-failure" with a `matrix`.',
            choices=get_args(RestartPolicy),
            to="boot.lifecycle.restart",
        ),
    ]
    restart_on: Annotated[
        str,
        Key(
            "Where the command starts again.  On the same machine, its files stay.  Default: "
            '"same-machine" for a job, on a built-in cloud or scheduler, and with `setup`, '
            "`requirements`, `install`, `time_limit`, `together`, `inputs`, `outputs` or `after`; "
            'else "new-machine", as also for a gang with `checkpoints`.',
            choices=get_args(RestartOn),
            to="boot.lifecycle.restart_on",
        ),
    ]
    retries: Annotated[
        int,
        Key(
            'How often a job with restart = "on-failure" is tried again.  Default: 3.',
            bounds=(0, 1_000_000),
            to="boot.lifecycle.retries",
            replaces=False,
        ),
    ]
    final_exit_codes: Annotated[
        tuple[int, ...],
        Key(
            "A job whose command exits with one of these codes has failed for good.  It is not "
            "tried again, and its host is not suspected.",
            bounds=(1, 255),
            to="boot.lifecycle.final_exit_codes",
            replaces=False,
        ),
    ]
    max_failures: Annotated[
        int | None,
        Key(
            "Once so many tasks of the group have failed for good, those that have not begun are "
            "skipped.  Default: no limit.",
            bounds=(1, 1_000_000),
            to="boot.lifecycle.max_failures",
            replaces=False,
        ),
    ]
    requirements: Annotated[
        PathText,
        Key(
            "A requirements.txt, a pyproject.toml (with its uv.lock), or conda's environment.yml.  "
            "Each host builds an environment from it once, which comes first on the PATH.",
            to="boot.lifecycle.requirements",
            is_path=True,
            hint='such as requirements = "requirements.txt"',
        ),
    ]
    install: Annotated[
        Texts | str | PathText,
        Key(
            "A package in the folder of `copy`, or a list of them, with optional extras.  Each "
            "node installs its own copy, as with `pip install -e`, over a shared environment.",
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
            "The time limit of `setup`, with `requirements` and `install`.  Default: 1h.",
            to="boot.lifecycle.setup_time",
            replaces=False,
            expected=partial(expected_time, "setup_time"),
        ),
    ]
    inputs: Annotated[
        dict[str, str] | Mapping[str, PathText],
        Key(
            "Files and folders on this machine, each under its name in the working folder.  A "
            "machine gets them once, before `setup`.",
            to="boot.lifecycle.inputs",
            hint='such as inputs = { data = "~/sets/cifar" }',
        ),
    ]
    results_file: Annotated[
        PathText,
        Key(
            "A name in the working folder, under which the group gets the table of the jobs in "
            "`after`, as `results --json` has it.",
            to="boot.lifecycle.results_file",
            hint='such as results_file = "trials.json"',
        ),
    ]
    task_inputs: Annotated[
        dict[str, str] | Mapping[str, PathText],
        Key(
            "Reserved for `ClusterExecutor`, which sends each task its call with this key.",
            to="boot.lifecycle.task_inputs",
        ),
    ]
    time_limit: Annotated[
        Duration | None,
        Key(
            "A command that runs for longer is stopped, and has failed.  Default: none.",
            to="boot.lifecycle.time_limit",
            expected=partial(expected_time, "time_limit"),
        ),
    ]
    silence_limit: Annotated[
        Duration | None,
        Key(
            "A job that for so long prints nothing, and changes neither `summary` nor "
            "`checkpoints`, is stopped, and has failed.  Default: none.",
            to="boot.lifecycle.silence_limit",
            expected=partial(expected_time, "silence_limit"),
        ),
    ]
    together: Annotated[
        bool,
        Key(
            "The nodes start, fail and restart as one, and get RANK, WORLD_SIZE and MASTER_ADDR.",
            to="boot.lifecycle.together",
        ),
    ]
    outputs: Annotated[
        Texts | str | PathText,
        Key(
            "Files, folders and globs in the working folder that are fetched before the machine "
            "is removed.",
            to="boot.lifecycle.outputs",
            replaces=False,
        ),
    ]
    checkpoints: Annotated[
        Texts | str | PathText,
        Key(
            "Outputs that are also copied while the command runs.  After a lost machine, the "
            "newest copy is put back.",
            to="boot.lifecycle.checkpoints",
            replaces=False,
        ),
    ]
    checkpoint_every: Annotated[
        Duration | None,
        Key(
            "The age of the copied `checkpoints` at which newer ones are copied.  Default: 10m.",
            to="boot.lifecycle.checkpoint_every",
            replaces=False,
            expected=partial(expected_time, "checkpoint_every"),
        ),
    ]
    summary: Annotated[
        PathText,
        Key(
            "A path or glob of the files in which a job reports its numbers: JSON, JSON Lines, CSV "
            "or TensorBoard's.  They are fetched like outputs, and `results` shows the numbers.",
            to="boot.lifecycle.summary",
            replaces=False,
            hint='such as summary = "metrics.json"',
        ),
    ]
    scalars: Annotated[
        dict[str, str] | Mapping[str, str],
        Key(
            "Patterns for the numbers that a job prints, by name, for `results`.  `{}` stands for "
            "the number, and the name `step` sets the axis of the curves.",
            to="boot.lifecycle.scalars",
            replaces=False,
            hint='such as scalars = { loss = "val loss {}" }',
        ),
    ]
    prune: Annotated[
        Prune | _Table | None,
        Key(
            "Stops a trial of a sweep if at least half of the trials were better at its step.",
            to="boot.lifecycle.prune",
            replaces=False,
            hint='such as prune = { minimize = "val_loss", after = 1000 }',
        ),
    ]
    reuse: Annotated[
        bool,
        Key(
            "The tasks of a job take turns on at most `parallel` machines, each set up once.",
            to="boot.lifecycle.reuse",
        ),
    ]
    outputs_to: Annotated[
        PathText,
        Key(
            f"The folder that gets each node's outputs in a subfolder.  Default: {OUTPUTS_TO}.",
            to="boot.lifecycle.outputs_to",
            replaces=False,
            is_path=True,
        ),
    ]
    require_outputs: Annotated[
        bool,
        Key(
            "A job that exits with 0 has failed for good if a name in `outputs` is missing, or if "
            'none of them matches anything.  With "written", only files that a try has written '
            "count.",
            word=WRITTEN,
            to="boot.lifecycle.require_outputs",
            replaces=False,
        ),
    ]
    fetch_timeout: Annotated[
        Duration | None,
        Key(
            "After this long without progress, a machine is removed without its outputs.  "
            "Default: 1h.",
            to="boot.lifecycle.fetch_timeout",
            replaces=False,
            expected=partial(expected_time, "fetch_timeout"),
        ),
    ]


class EntryKeys(TypedDict, total=False):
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
            expected=partial(expected_time, "wait"),
        ),
    ]
    failover: Annotated[
        bool,
        Key("This provider also takes the tasks that have used up their tries on another."),
    ]
    stay: Annotated[
        Duration | None,
        Key(
            "How long a service's nodes stay here before one tries the earlier providers again.",
            expected=partial(expected_time, "stay"),
        ),
    ]


ENTRY_KEYS = declared(EntryKeys)
LONG_FORMS = "shape", "boot"
"""The common keys of a group that an entry may replace, as it may those of its provider's kind."""
GROUP_KEYS = declared(GroupKeys)
SHORT_FORMS = {name: key for name, key in GROUP_KEYS.items() if key.to}
"""The group keys that are shorthand for a nested setting, such as `env` for `boot.env`."""
LIFECYCLE_KEYS = {name: key for name, key in SHORT_FORMS.items() if "lifecycle" in key.destination}
"""The group keys that set the field of the same name in `boot.lifecycle`."""
PROVIDER_DEFAULTS = {
    name: GROUP_KEYS[name] for name in ("requirements", "setup", "setup_time", "env")
}
"""The common group keys for which the table of any built-in kind can give defaults.  In a plug-in's
table, these names are arguments of the plug-in.
"""
