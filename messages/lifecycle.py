"""A group's settings for when its command ends: whether and where it restarts, and what is saved.

A *life* is one numbered start of a command on a node's machine.  Only nodes with a `Lifecycle` have
lives.  Other nodes run one command on each machine.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from hashlib import sha256
from typing import Literal

from msgspec import Struct
from msgspec.structs import force_setattr, replace

from cluster_reconciler.messages.matrix import MatrixFiles, Row, Rows, substitute_variables
from cluster_reconciler.messages.row_files import row_with_node_paths
from cluster_reconciler.messages.settings import Edit, defaults_of

SETUP_TIME = timedelta(hours=1)
"""The default time limit of `setup`."""
FETCH_TIMEOUT = timedelta(hours=1)
CHECKPOINT_EVERY = timedelta(minutes=10)
CHECKPOINTS = "checkpoints"
"""The subfolder of `outputs_to` for copies of checkpoints.

It cannot collide with a node's folder, whose name ends with a number.
"""
GATHER_TIMEOUT = timedelta(minutes=15)
RETRIES = 3
FREE_TRIES = 100
"""How many times a job with checkpoints may lose its machine without using up a retry.

Without a limit, a program that never loads its checkpoints could start over for ever.
"""
ALL_MADE = ".cluster-reconciler-made*"
"""A special entry in a list of outputs to download, meaning "all files that the command created".

It is the default of `outputs` for a job with `copy`.
A further entry `ALL_MADE/data` excludes the input called `data`.  Providers without this feature
treat both entries as globs that match nothing.
"""
GANG_MAX = 2_000
"""The maximum number of nodes in a gang.  All their addresses must fit into one environment
variable of 128 KiB.
"""

_ESCAPE_WILDCARDS = str.maketrans({wildcard: f"[{wildcard}]" for wildcard in "*?["})

RestartPolicy = Literal["always", "on-failure", "never"]
RestartOn = Literal["same-machine", "new-machine"]
WRITTEN = "written"
"""The value of `require_outputs` with which only files that a try has written count."""
_HYDRA_FOLDER = "hydra-job"
"""The output that the launcher for Hydra adds.  It is not required by default, because it stays
empty if Hydra's logging is turned off.
"""

TRIALS_MIN = 3
"""How many trials must have reached a rung before any is pruned there."""
TrainingStep = float | int
"""A point in a training, in steps or epochs.  A whole number is an integer, also in JSON."""
STEP_TOLERANCE = 1e-5
"""How far a reported step may fall short through rounding.  TensorBoard has 0.69999999 for 0.7."""


def normalize_training_step(number: float) -> TrainingStep:
    """Return a training step as an integer if it is whole, such as 100 for 100.0."""
    return int(number) if isinstance(number, float) and number.is_integer() else number


class Prune(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Says by which metric a sweep's poor trials are stopped.  Give `minimize` or `maximize`."""

    after: float
    """The step of the first rung.  Each further rung is at twice the step of the one before."""
    minimize: str = ""
    maximize: str = ""
    within: tuple[str, ...] = ()
    """The variables of the matrix on which trials must agree to be compared."""
    step: str = ""
    """The pattern or column that counts the training steps, if the user has chosen one."""
    last_step: float | None = None

    def __post_init__(self) -> None:
        force_setattr(self, "after", normalize_training_step(self.after))
        if self.last_step is not None:
            force_setattr(self, "last_step", normalize_training_step(self.last_step))

    def comparison_group_values(self, row: Mapping[str, str]) -> tuple[str | None, ...]:
        """Return the values that another trial must share with this `row` to be compared with it
        for pruning.  The setting `within` names those matrix variables.
        """
        return tuple(map(row.get, self.within))

    @property
    def step_name(self) -> str:
        """Return the name under which a trial reports its training step, by default "step"."""
        return self.step or "step"

    @property
    def number(self) -> str:
        """Return the name of the metric by which trials are compared for pruning."""
        return self.minimize or self.maximize


class Pruned(Struct, frozen=True, gc=False, omit_defaults=True):
    """Says why a trial was pruned."""

    number: str
    step: TrainingStep
    """The step of the rung at which the trial was compared."""
    value: float | None
    """The trial's best value up to that rung, or None if it was NaN or infinite there."""
    rank: int
    """One more than the number of trials that were strictly better."""
    among: int
    """How many trials had reached the rung, including this one."""
    cancelled: bool = False
    """Whether the user has cancelled the trial since, so that no edit repeats it."""

    @property
    def text(self) -> str:
        """Return the message for the user, such as "pruned at step 100: loss 0.5, rank 3 of 4"."""
        return f"pruned {self.details}"

    @property
    def details(self) -> str:
        """Describe how the trial ranked, such as "at step 100: loss 0.5, rank 3 of 4"."""
        value = "not finite" if self.value is None else f"{self.value:.6g}"
        text = f"at step {self.step}: {self.number} {value}, rank {self.rank} of {self.among}"
        return f"{text}, then cancelled" if self.cancelled else text


class Lifecycle(Struct, frozen=True, gc=False, omit_defaults=True):
    """The settings for a node's setup, restarts and outputs.  Durations may be given in seconds."""

    # Each field needs a row in `messages/settings.py`.
    restart: RestartPolicy = "always"
    """When the command restarts.  "on-failure" and "never" make the node a job, which can end."""
    restart_on: RestartOn = "same-machine"
    retries: int = RETRIES
    """How often an "on-failure" job is tried again."""
    setup: str = ""
    """A shell command line that must succeed once on each machine, before the command."""
    time_limit: timedelta | None = None
    """How long the command may run before it is stopped and counts as failed."""
    together: bool = False
    """Whether the group is a gang, whose nodes start, fail and succeed together."""
    outputs: tuple[str, ...] = ()
    """The files, folders and globs in the working folder to fetch before the machine is released.
    """
    outputs_to: str = ""
    """The absolute local path for fetched outputs.  Each node gets a subfolder with its name."""
    fetch_timeout: timedelta = FETCH_TIMEOUT
    """How long a fetch may make no progress before the machine is given up without its outputs."""
    setup_time: timedelta | None = None
    """The time limit of `setup`.  None: `SETUP_TIME`."""
    inputs: dict[str, str] = {}
    """Files and folders to copy to the node: name in the working folder -> absolute local path.

    A machine gets them once, before `setup`, so a change needs a new machine.
    """
    checkpoints: tuple[str, ...] = ()
    """The entries of `outputs` that are also copied from the machine while the command runs."""
    checkpoint_every: timedelta | None = None
    """The interval at which checkpoints are copied from the running node.  None selects the
    default, `CHECKPOINT_EVERY`.
    """
    summary: str = ""
    """The entry of `outputs` that names the files with the job's metrics."""
    reuse: bool = False
    """Whether the group's tasks run one after another on a pool of shared machines, instead of each
    getting a new machine.
    """
    scalars: dict[str, str] = {}
    """Patterns for the numbers that a job prints, by name.  In each, `{}` stands for the number."""
    task_inputs: dict[str, str] = {}
    """Like `inputs`, but for each task alone.  In the local paths, `$name` is the task's value."""
    final_exit_codes: tuple[int, ...] = ()
    """The exit codes with which a job's command says that another try would fail too."""
    matrix_files: MatrixFiles | None = None
    """The files that each task gets for itself, if the `matrix` was made from `files`."""
    matrix_table: str = ""
    """The absolute local path of the table that the `matrix` was read from.  It is no code."""
    requirements: str = ""
    """The absolute local path of the file from which each host builds a Python environment."""
    requirements_digest: str = ""
    """A digest of that file and of those that it names.  `Group` and the loader fill it in."""
    row_files: tuple[str, ...] = ()
    """The variables of the `matrix` whose values name a file or folder that belongs to the row."""
    row_folder: str = ""
    """The absolute local path at which those values begin.  `Group` and the loader fill it in."""
    require_outputs: bool | Literal["written"] | None = None
    """Whether a job that exits with 0 has failed if it lacks its results.  The default, None,
    requires the plain paths, whereas False requires nothing.  See `required_outputs`.
    """
    max_failures: int | None = None
    """How many of the group's tasks may fail for good before no further one begins."""
    install: tuple[str, ...] = ()
    """The packages to install from the node's copy: folders with optional extras, as ".[train]"."""
    silence_limit: timedelta | None = None
    """How long a job's command may go without output, and without a change of `signs_of_life`,
    before it is stopped and counts as failed.  In a gang, only rank 0 is watched.
    """
    results_file: str = ""
    """The name in the working folder under which the node gets the table of its `after`."""
    prune: Prune | None = None
    """The rule by which the group's poor trials are stopped early."""

    def __hash__(self) -> int:
        """Hash only `retries`.  The default hash would fail on the dict `inputs`, and existing
        callers may need this class to be hashable.
        """
        return self.retries

    @property
    def environment_digest(self) -> str:
        """Return a hash of the settings for the node's Python packages (`requirements` and
        `install`), or "" if it has neither.
        """
        if not self.install:
            return self.requirements_digest
        text = ascii((self.requirements_digest, *self.install))
        return f"own_{sha256(text.encode()).hexdigest()[:16]}"

    @property
    def setup_line(self) -> str:
        """Return the command line of the node's setup, or "" if it has none.

        A node with `requirements` or `install` gets at least `true`, because its Python environment
        is built during the setup.
        """
        return self.setup or ("true" if self.environment_digest else "")

    @property
    def setup_key(self) -> str:
        """Return a text that identifies the `setup` command and the Python packages, or "" if there
        are none.  A machine repeats its setup when this text changes.
        """
        return "\n".join(filter(None, (self.setup_line, self.environment_digest)))

    @property
    def time_to_set_up(self) -> timedelta:
        """Return how long the node's `setup` command may run: `setup_time`, or its default."""
        return self.setup_time or SETUP_TIME

    @property
    def time_to_install(self) -> timedelta:
        """Return the time allowed for reinstalling the packages in `install` before a command
        starts, or zero if there are none.
        """
        return self.time_to_set_up if self.install else timedelta(0)

    @property
    def shares_checkpoints(self) -> bool:
        """Return whether each node of the group receives the checkpoints of all its nodes when the
        group restarts.

        This applies only to nodes that run together and restart on new machines.  On a reused
        machine, the copies would get mixed up with newer files that are already there.
        """
        return self.together and bool(self.checkpoints) and self.restart_on == "new-machine"

    @property
    def resume_timeout(self) -> timedelta:
        """Return how long to wait for a powered-off machine to boot, in order to read its job's
        result.

        For a job without outputs, this is at most 5 minutes, because `down --abandon-outputs`
        cannot cut that wait short.
        """
        return self.fetch_timeout if self.outputs else min(self.fetch_timeout, timedelta(minutes=5))

    @property
    def is_job(self) -> bool:
        """Return whether the command is a job, which runs to completion, rather than a service,
        which always restarts.
        """
        return self.restart != "always"

    @property
    def tries(self) -> int:
        """Return the number of failed tries after which a job has failed for good."""
        return 1 if self.restart == "never" else self.retries + 1

    @property
    def listed_outputs(self) -> tuple[str, ...]:
        """Return the `outputs` that the user has named, which are all but `ALL_MADE`."""
        return tuple(path for path in self.outputs if path != ALL_MADE)

    @property
    def names_results(self) -> bool:
        """Return whether the user has said which files are the job's results, by listing them in
        `outputs`.  The `summary` file alone does not count.

        If not, any file that the job creates could be a result.
        """
        return bool(self.without_summary(self.outputs))

    @property
    def main_outputs(self) -> tuple[str, ...]:
        """Return the paths in `outputs` that hold the job's main results.

        The file named by the `summary` setting never counts.  Checkpoint files count only if
        nothing else is left.
        """
        paths = self.without_summary(self.outputs)
        return tuple(path for path in paths if path not in self.checkpoints) or paths

    @property
    def signs_of_life(self) -> tuple[str, ...]:
        """Return the paths of the files whose changes show that a job is not hanging.

        These are its `summary` and checkpoints.  A change counts as activity for the
        `silence_limit` timeout.
        """
        return tuple(filter(None, (self.summary, *self.checkpoints)))

    @property
    def checked_outputs(self) -> tuple[str, ...]:
        """Return the output paths of which a fetch reports whether the job has written them: the
        job's main results, or all `outputs` if there are no main results.
        """
        return self.main_outputs or self.listed_outputs

    @property
    def required_outputs(self) -> tuple[str, ...]:
        """Return the output paths without which a job that exits with 0 has failed.

        The job must write them, unless `require_outputs` is true, with which they need only exist.
        By default, globs and checkpoints are not required.
        """
        if self.require_outputs is not None:
            return self.checked_outputs if self.require_outputs else ()
        optional = (*self.checkpoints, _HYDRA_FOLDER)
        plain = filter(is_literal_path, self.checked_outputs if self.is_job else ())
        return tuple(path for path in plain if path not in optional)

    def without_summary(self, missing: Iterable[str]) -> tuple[str, ...]:
        """Remove the job's `summary` file, and `ALL_MADE`, from a list of missing outputs.

        The table of results already reports a missing summary.
        """
        spellings = self.summary, self.summary.translate(_ESCAPE_WILDCARDS), ALL_MADE
        return tuple(path for path in missing if path not in spellings)

    def lacking(self, missing: tuple[str, ...], unwritten: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return those `missing` or `unwritten` outputs that make a job fail.

        A glob may match nothing, as long as another required output exists.
        """
        if self.require_outputs is not True:
            missing += unwritten
        required = self.required_outputs
        absent = tuple(path for path in required if path in missing)
        if absent == required:
            return absent
        return tuple(path for path in absent if is_literal_path(path))

    def with_values(self, row: Row) -> Lifecycle:
        """Return the settings of one task, with its matrix values filled into the paths."""
        if not row or "$" not in "".join(self.outputs):
            return self
        row = row_with_node_paths(row, self.row_files)
        escaped = {name: value.translate(_ESCAPE_WILDCARDS) for name, value in row.items()}
        return replace(
            self,
            outputs=tuple(
                dict.fromkeys(path_with_row_values(path, escaped) for path in self.outputs)
            ),
            checkpoints=tuple(path_with_row_values(path, escaped) for path in self.checkpoints),
            summary=summary_path_with_row_values(self.summary, row),
        )

    def outputs_of_all(self, rows: Rows) -> tuple[str, ...]:
        """Return the `outputs` patterns expanded for each parameter combination in `rows`, without
        repeats.
        """
        has_variables = "$" in "".join(self.outputs)
        tasks = map(self.with_values, rows) if rows and has_variables else (self,)
        return tuple(dict.fromkeys(path for task in tasks for path in task.listed_outputs))

    def of_the_command(self) -> Lifecycle:
        """Return a copy that keeps only the settings that affect the running command.

        The others, such as `retries` and `outputs`, are reset to their defaults.  Comparing two
        such copies shows whether a configuration change requires a restart.
        """
        files = self.matrix_files and self.matrix_files.of_one_task()
        return replace(self, matrix_files=files, **_IN_PLACE_DEFAULTS)


_IN_PLACE_DEFAULTS = defaults_of(Lifecycle, Edit.IN_PLACE)


def output_folder_name(node: str) -> str:
    """Return the name of a node's folder in `outputs_to`, with unsafe characters escaped."""
    return node.replace("%", "%25").replace("/", "%2F").replace("\0", "%00")


def folder_and_extras(entry: str) -> tuple[str, list[str]]:
    """Split a local package in `install` into its folder and its pip extras.

    For example, ".[train, test]" gives `(".", ["train", "test"])`.
    """
    if not (entry.endswith("]") and "[" in entry):
        return entry, []
    folder, _, extras = entry.removesuffix("]").rpartition("[")
    return folder.rstrip(), extras.replace(",", " ").split()


def why_invalid_output(path: str) -> str | None:
    """Return why the path is not a valid entry of `outputs`, or None if it is valid."""
    if not path.strip() or "\0" in path:
        return "it is empty or has a NUL character"
    if path.startswith(("/", "~")) or ".." in path.split("/"):
        return "it leads out of the node's working folder"
    return None


def path_with_row_values(path: str, row: Row) -> str:
    """Replace each `$name` in `path` with the task's parameter `row[name]`.

    Return `path` unchanged if the result would point outside the task's working folder.
    """
    result = substitute_variables(path, row)
    return path if why_invalid_output(result) else result


def has_wildcard(path: str) -> bool:
    """Return whether the path is a glob."""
    return "*" in path or "?" in path or "[" in path


def is_literal_path(path: str) -> bool:
    """Return whether the path has no wildcard.  An escaped one, such as `[*]`, does not count."""
    for escaped in _ESCAPE_WILDCARDS.values():
        path = path.replace(escaped, "")
    return not has_wildcard(path)


def summary_path_with_row_values(summary: str, row: Row) -> str:
    """Replace each `$name` in the path of a task's metrics file, `summary`, with `row[name]`.

    If the path is a glob, wildcards in the values are escaped.
    """
    if has_wildcard(summary):
        row = {name: value.translate(_ESCAPE_WILDCARDS) for name, value in row.items()}
    return path_with_row_values(summary, row)


def may_be_tensorboard_path(summary: str) -> bool:
    """Guess from its name whether a job's metrics path, `summary`, means TensorBoard's event files
    or a folder of them.
    """
    name = summary.rpartition("/")[2]
    _, dot, suffix = name.rpartition(".")
    return bool(summary) and (
        "tfevents" in name or not (dot and suffix[:1].isalpha()) or "*" in suffix
    )


def normalize_input_name(name: str) -> str:
    """Normalise the name of an input: "./data/" becomes "data"."""
    parts = [part for part in name.split("/") if part not in {"", "."}]
    return "/" * name.startswith("/") + "/".join(parts)


def why_invalid_input(name: str, others: Iterable[str]) -> str | None:
    """Return why an input file or folder cannot be placed at the path `name` on a node, or None if
    it can.

    `others` are the other inputs' paths.  No input may lie inside another.
    """
    if not normalize_input_name(name):
        return "an input cannot be the working folder itself"
    if why := why_invalid_output(name):
        return why
    if name != normalize_input_name(name):
        return f"write it as {normalize_input_name(name)!r}"
    if any(len(part.encode(errors="replace")) > 255 for part in name.split("/")):
        return "it is longer than the name of a file can be"
    for other in others:
        if f"{name}/".startswith(f"{other}/") or other.startswith(f"{name}/"):
            return f"it overlaps with the input {other!r}"
    return None


def why_invalid_metric_pattern(name: str, pattern: str) -> str | None:
    """Return why a pattern that reads a metric from a job's log is invalid, or None if it is valid.

    `name` and `pattern` are one entry of `scalars`, such as `loss = "loss {}"`.
    """
    if not (name.strip() and name.isprintable()):
        return "its name is empty or not printable"
    if pattern.count("{}") != 1:
        return "write {} once, in place of the number; the rest is plain text"
    if len(pattern) > 200 or not pattern.replace("\t", " ").isprintable():
        return "write at most 200 characters of one line, without colour codes"
    return None


def _package_setting_errors(lifecycle: Lifecycle) -> Iterator[str]:
    """Yield an error message for each invalid setting for the node's Python packages, in
    `requirements` or `install`.
    """
    if bool(lifecycle.requirements) != bool(lifecycle.requirements_digest):
        yield "requirements needs the digest of its files; give the key to Group, which reads them"
    for entry in lifecycle.install:
        if not entry or "\0" in entry or entry.startswith("/"):
            yield f"install cannot have {entry!r}; give a folder of the copy, such as '.'"


def lifecycle_setting_errors(lifecycle: Lifecycle) -> Iterator[str]:
    """Yield an error message for each invalid setting for a node's setup, retries, inputs or
    outputs.

    The caller must already have checked the fields' types.
    """
    if lifecycle.retries < 0:
        yield f"retries must be at least 0, found {lifecycle.retries}"
    if "\0" in lifecycle.setup:
        yield "setup has a NUL character; remove it"
    yield from _package_setting_errors(lifecycle)
    for path in lifecycle.outputs:
        if why := why_invalid_output(path):
            yield f"outputs cannot have {path!r}: {why}; give a relative path such as 'model.pt'"
    if lifecycle.outputs and not lifecycle.outputs_to.startswith("/"):
        yield f"outputs need an absolute path in outputs_to, found {lifecycle.outputs_to!r}"
    for path in lifecycle.checkpoints:
        if path not in lifecycle.outputs:
            yield f"the checkpoint {path!r} is not in outputs; add it there too"
    if lifecycle.summary and lifecycle.summary not in lifecycle.outputs:
        yield f"the summary {lifecycle.summary!r} is not in outputs; add it there too"
    whys = (
        (name, why_invalid_metric_pattern(name, pattern))
        for name, pattern in lifecycle.scalars.items()
    )
    yield from (f"the entry {name!r} of scalars is invalid: {why}" for name, why in whys if why)
    inputs = [*lifecycle.inputs.items(), *lifecycle.task_inputs.items()]
    for index, (name, source) in enumerate(inputs):
        others = sorted(other for at, (other, _) in enumerate(inputs) if at != index)
        if why := why_invalid_input(name, others):
            yield f"inputs cannot have the name {name!r}: {why}"
        if not source.startswith("/") or "\0" in source:
            yield f"the input {name!r} needs an absolute path, found {source!r}"
