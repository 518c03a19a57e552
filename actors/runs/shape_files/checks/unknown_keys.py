"""Explains an unknown key: a typing error, a key in the wrong table, or a word of another tool.

The tables here list common keys of SkyPilot, dstack, Ray's launcher, Compose, Kubernetes and
process supervisors.  Each maps to the equivalent key of a shape file, or to a hint if there is
none.
"""

import re
from collections.abc import Collection, Mapping
from difflib import SequenceMatcher

from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    GROUP_KEYS,
    ProviderEntryKeys,
)
from cluster_reconciler.actors.runs.shape_files.schema.job_default import implied_job
from cluster_reconciler.actors.runs.shape_files.schema.keys import ShapeFile, declared_keys_of_table
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Keys, Path
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.messages import (
    BootSpec,
    DesiredNodeShape,
    ReadyCheck,
    RetryPolicy,
    RunNodeGroupSpec,
)


def _invert_word_lists(words_of: dict[str, str]) -> dict[str, str]:
    """Map each word to its key: `{"a": "x y"}` becomes `{"x": "a", "y": "a"}`."""
    return {word: meaning for meaning, words in words_of.items() for word in words.split()}


_PROVIDER_HINT = "machines come from a table [providers.NAME], which a group names in provider"
_READY_HINT = "if it says when a node is ready, move it to [groups.NAME.ready]"

_TABLES = _invert_word_lists({
    "env": "environment variables envs env_vars",
    "ready": "healthcheck health_check readinessProbe readiness_probe",
})  # fmt: skip
"""The keys to suggest when a shape file names a table as another tool would.  For example,
`environment` maps to `env`, and `healthcheck` to `ready`.
"""

_NAMES = _TABLES | _invert_word_lists({
    "command": "cmd run start entrypoint test exec commands script ExecStart",
    "copy_exclude": "exclude excludes ignore copy_ignore",
    "env_file": "env_files envfile envFile dotenv EnvironmentFile",
    "setup_time": "setup_timeout",
    "args": "arguments argv",
    "count": "replicas instances nodes size num_nodes nnodes node_count num_workers workers "
             "min_workers numprocs scale amount",
    "ready": "readiness probes livenessProbe liveness_probe",
    "stop_time": "stop_grace_period terminationGracePeriodSeconds stopwaitsecs kill_timeout "
                 "TimeoutStopSec stop_duration stop_timeout",
    "stop_signal": "stopsignal stopSignal StopSignal STOPSIGNAL KillSignal kill_signal",
    "before_stop": "preStop pre_stop prestop ExecStop on_stop stop_command",
    "image": "image_id container_image",
    "mounts": "volumes volume volumeMounts",
    "memory": "mem_limit mem ram",
    "cpus": "num_cpus cores",
    "gpu": "gpus num_gpus gpus_per_node gpu_count",
    "spot": "use_spot spot_policy interruptible preemptible",
    "max_price": "max_hourly_cost max_cost max_bid price",
    "budget": "budgets spend_limit cost_limit",
    "instance_type": "instance_types InstanceType",
    "network": "network_mode",
    "disk_gb": "disk disk_size",
    "provider_labels": "labels tags",
    "hosts": "worker_ips hostnames",
    "outputs": "artifacts results",
    "setup": "setup_commands initialization_commands head_setup_commands worker_setup_commands "
             "init_commands before_script ExecStartPre",
    "restart": "restart_policy restartPolicy autorestart Restart",
    "retries": "max_retries max_restarts startretries backoffLimit",
    "time_limit": "max_duration activeDeadlineSeconds walltime RuntimeMaxSec max_time "
                  "max_runtime job_timeout task_timeout deadline",
    "silence_limit": "no_output_timeout inactivity_timeout",
    "parallel": "parallelism max_parallel max-parallel concurrency",
    "matrix": "parameters param_space search_space",
    "prune": "early_terminate early_stopping pruner",
    "samples": "num_samples n_samples n_trials num_trials max_trials trials run_cap",
    "together": "gang gang_scheduling",
    "after": "needs dependency dependencies",
})  # fmt: skip

_NAMES_IN: dict[type, dict[str, str]] = {
    ShapeFile: _invert_word_lists({
        "groups": "services node_groups available_node_types processes programs apps",
        "name": "cluster_name project",
    }),
    RunNodeGroupSpec: _invert_word_lists({"group_id": "name id", "disk": "disk_size"}),
    ProviderEntry: _invert_word_lists({"kind": "type"}),
    ReadyCheck: _invert_word_lists({
        "every": "interval periodSeconds period_seconds",
        "failures": "retries failureThreshold failure_threshold",
        "timeout": "start_period",
        "check_time": "timeoutSeconds timeout_seconds",
        "port": "tcp tcpSocket",
    }),
}  # fmt: skip
"""For each type of table in a shape file, a map from other tools' key names to the keys to suggest
instead, such as `every` for `interval` in a readiness check.
"""

_RESTARTS = "a group's restart and retries say when a command runs again; [retry] sets the backoff"

_HINTS = _invert_word_lists({
    "write one group for the head and one for the workers, each with its command":
        "head_start_ray_commands worker_start_ray_commands head_node_type head_node worker_nodes",
    "a group's workdir is where its nodes start, and its copy gives each node a folder's files":
        "working_dir workingDir directory cwd WorkingDirectory",
    "a group's copy sends a folder to each node, inputs sends data, and mounts shares a folder "
    "with a container":
        "file_mounts files repos cluster_synced_files",
    "a group has gpu, on a cloud also max_price and spot, and for containers cpus and memory":
        "resources node_config",
    'a group asks for GPUs with gpu, such as gpu = "A100:2"':
        "accelerators gres",
    "a group has count, max_unavailable and gpu, and for containers cpus and memory": "deploy",
    "a group's max_unavailable sets the pace of a rolling update": "update_config strategy",
    "a group's min_healthy_time says how long a new node must stay ready":
        "minReadySeconds min_ready_seconds",
    _PROVIDER_HINT: "cloud infra backend backends fleets auth",
    "an ec2 provider has region; a plug-in gets what is in [groups.NAME.shape.options]":
        "regions zone availability_zone availability_zones",
    "for containers, give the group an image and a provider that runs them": "docker container",
    "images are not built here; build it first, and name it in a group's image": "build dockerfile",
    "a group of containers joins one existing network, which it names in network": "networks",
    "a group of containers publishes ports with ports": "expose",
    "nodes are named after their group; remove this key": "container_name hostname",
    'to wait for a job to succeed, write after = ["prepare"]; to wait for a service, ask for its '
    'address: env = { DB = "address:db-0" }': "depends_on links",
    'a job is a group with restart = "on-failure" or "never"; each of its count nodes runs once':
        "completions array",
    'write each variable in a group\'s env; a value "env:NAME" or "file:PATH" names a secret':
        "secrets",
    _RESTARTS: "job_recovery",
    "there is no autoscaling; set a group's count, and change it with `scale`":
        "max_workers min_replicas max_replicas scaling autoscaling upscaling_speed",
    ("a job releases its machines when it ends; time_limit limits a command, and budget limits "
"a run"):
        "idle_duration idle_timeout_minutes autostop",
})  # fmt: skip

_HINTS_IN: dict[type, dict[str, str]] = {
    ShapeFile: _invert_word_lists({
        "a shape file does not need this key; remove it": "version type apiVersion",
    }),
    RunNodeGroupSpec: _invert_word_lists({
        _PROVIDER_HINT: "kind",
        'to wait for a job, write after; to delay a provider, list it as { name = "spot", '
        'wait = "20m" }': "wait",
    }),
    ProviderEntryKeys: _invert_word_lists({
        "move it to [providers.NAME]": "kind env setup setup_time requirements",
        "in a list of providers, this key is called `name`": "provider",
        "to delay this provider, write wait": "after delay timeout",
        "to limit the tasks on this provider, write parallel": "count max limit slots",
    }),
    RetryPolicy: _invert_word_lists({
        _RESTARTS: "on_events duration retries max_retries max_attempts",
    }),
    ReadyCheck: _invert_word_lists({
        'give the whole URL in ready.http, such as "http://localhost:8000/health"':
            "https httpGet http_get url path",
        "checks begin at once, and may fail until ready.timeout; remove this key":
            "initialDelaySeconds initial_delay_seconds initial_delay",
    }),
}  # fmt: skip
"""For each type of table in a shape file, the advice to show for particular unknown keys."""


_LISTED_MAX = 11
"""The maximum number of valid keys that the error about an unknown key lists as alternatives."""

_GENERAL = (ShapeFile, RunNodeGroupSpec, BootSpec, DesiredNodeShape, ProviderEntry)
"""The parts of a shape file in which users may write a key from another tool, such as Docker
Compose.  Only in these parts does an "unknown key" error add advice from `_HINTS`.
"""


def report_unknown_key(
    document: Document, path: Path, wanted: type, keys: Keys, table: Mapping[str, object]
) -> str | None:
    """Report an unknown key, and return the key that was probably meant, if any."""
    name, expected = str(path[-1]), "a known key"
    near, hint = _guess_intended_key(name, table, wanted, keys)
    if near == "group_id" and near in table and isinstance(path[-2], str):
        near, hint = None, "a group is named by its table; a run's name goes at the top of the file"
    elif near in table:
        near, hint = None, f"here it is called {near}, which this table has already; keep only that"
    elif not (near or hint):
        missing = [key for key in keys if key not in table]
        if 0 < len(missing) <= _LISTED_MAX:
            expected = f"one of the keys {', '.join(missing)}"
        else:
            hint = "remove it, or look up the keys with `cluster-reconciler schema`"
    document.add_fault(path, expected, quoted(name), nearest=near, hint=hint)
    return near


def looks_like_a_key(name: str, keys: Keys) -> bool:
    """Guess whether `name`, found where a shape file should name a group, was meant as a setting.

    It was if it resembles one of `keys`, or is a setting that belongs elsewhere in the file.
    """
    is_ours = _TABLES.get(name) or misplaced_key_hint(name)
    return bool(is_ours or closest_match(name, keys))


def misplaced_key_hint(name: str) -> str | None:
    """Return a hint that names the table in which this key belongs, or None if it is unknown."""
    owners = [owner for owner, kind in kinds.built_in_kinds().items() if name in kind.settings]
    homes: dict[str, Collection[str]] = {
        "the top of the file": declared_keys_of_table(ShapeFile),
        "[groups.NAME]": GROUP_KEYS | ({} if owners else kinds.all_group_keys()),
        "[groups.NAME.boot]": declared_keys_of_table(BootSpec),
        "[groups.NAME.shape]": declared_keys_of_table(DesiredNodeShape),
    }
    if home := next((home for home, keys in homes.items() if name in keys), None):
        return f"move it to {home}"
    table = kinds.DEFAULT if owners == [kinds.DEFAULT] else "NAME"
    return f"move it to [providers.{table}]" if owners else None


def _guess_intended_key(
    name: str, table: Mapping[str, object], wanted: type, keys: Keys
) -> tuple[str | None, str | None]:
    """Guess what the user meant by the unknown key `name` in a shape file.

    Return `(suggested_key, None)` or `(None, hint)`, or `(None, None)` if there is no guess.
    """
    if meaning := _guess_key_from_value(name, table[name], wanted):
        return meaning
    if name == "timeout" and "time_limit" in keys:
        is_job = table.get("restart") in ("on-failure", "never") or implied_job(table)
        if is_job and "ready" not in table:
            return "time_limit", None
        return None, f"to limit how long the command runs, write time_limit; {_READY_HINT}"
    if "ready" in keys and name in declared_keys_of_table(ReadyCheck) and name != "command":
        return None, _READY_HINT
    word = _NAMES_IN.get(wanted, {}).get(name) or _NAMES.get(name, name)
    long = GROUP_KEYS[word].path_in_spec[-1] if word in GROUP_KEYS else word
    if near := next((candidate for candidate in (word, long) if candidate in keys), None):
        return near, None
    if hint := _HINTS_IN.get(wanted, {}).get(name) or misplaced_key_hint(name):
        return None, hint
    if wanted in _GENERAL:
        if hint := _HINTS.get(name):
            return None, hint
        if hint := misplaced_key_hint(word):
            return None, f"here it is called {word}; {hint}"
    return _closest_key(name, keys), None


def _guess_key_from_value(
    name: str, value: object, wanted: type
) -> tuple[str | None, str | None] | None:
    """Use the value of an unknown shape file key to guess what the user meant.

    For example, `run = 3` suggests the key `run_id`, because run ids are integers.  Return
    `(suggested_key, None)`, `(None, hint)`, or None if there is no guess.
    """
    if wanted is ShapeFile and name == "run" and isinstance(value, int):
        return "run_id", None
    if wanted is ShapeFile and name == "provider" and isinstance(value, dict):
        if all(isinstance(entry, dict) for entry in value.values()):
            return "providers", None
        return None, _PROVIDER_HINT
    if wanted is RunNodeGroupSpec and name == "providers" and isinstance(value, list):
        return "provider", None
    if name == "python" and isinstance(value, str | float) and str(value)[:1].isdigit():
        return None, "no Python is installed for you; name one in the command, or use an image"
    return None


def _closest_key(name: str, keys: Collection[str]) -> str | None:
    """Return the key in `keys` of which `name` is probably a typo, or None if none is close."""
    typed = _normalize_key(re.split("[:=]", name[:100])[0])

    def typo_count(key: str) -> int:
        """Return about how many characters differ between `key` and the name that was typed."""
        same = SequenceMatcher(None, typed, _normalize_key(key)).get_matching_blocks()
        return max(len(typed), len(_normalize_key(key))) - sum(block.size for block in same)

    near = min(keys, key=typo_count)
    if typo_count(near) <= 1 + len(near) // 9:
        return near
    # Look for keys that add a word to the name, such as `initial_delay` for `initial`.
    longer = [key for key in keys if key.startswith(f"{name}_")]
    # Prefer general group keys to those of one kind of provider.
    longer = [key for key in longer if key in GROUP_KEYS] or longer
    return longer[0] if len(longer) == 1 else None


def _normalize_key(name: str) -> str:
    """Return a key's name in lower case and without punctuation, for detecting typos."""
    return re.sub(r"[\W_]", "", name.lower())
