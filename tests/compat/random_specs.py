"""Prints what the build on the path concludes from random specs and edits, one line for each.

    python random_specs.py SEED COUNT

It must also run on the last release, so it uses only the settings of that release.
"""

import json
import random
import sys
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.executors.providers.digest import digest_of, life_digest
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapSessionSpec,
    HostEndpoint,
    Lifecycle,
    LogicalNodeSpec,
    ProviderMount,
    ReadyCheck,
)
from cluster_reconciler.messages.boot import required_boot_options
from cluster_reconciler.messages.lifecycle import ALL_MADE, Prune
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.records import command_digest
from cluster_reconciler.messages.spec_changes import classify_spec_change, is_same_work

TIMES = timedelta(seconds=5), timedelta(hours=2)
WORDS = "a", "b"
LISTS = ("a",), ("a", "b"), ("b", "a")
TABLES = {"a": "/a"}, {"a": "/b"}, {"b": "/a"}
OF_BOOT = {
    **dict.fromkeys(("ssh_user", "start_swactor_command", "shell", "before_stop"), WORDS),
    **dict.fromkeys(("verify_commands", "stdout_sources", "stderr_sources", "args"), LISTS),
    **dict.fromkeys(("env_file", "copy_exclude"), LISTS),
    **dict.fromkeys(("stop_time", "verify_time"), TIMES),
    "env": TABLES,
    "stop_signal": ("INT", "QUIT"),
    "mounts": ((ProviderMount("/a", "/b"),), (ProviderMount("/a", "/b", options=("z",)),)),
    "ready": (
        ReadyCheck(port=80),
        ReadyCheck(port=80, port_step=1),
        ReadyCheck(http="http://localhost/"),
    ),
}
OF_LIFECYCLE = {
    **dict.fromkeys(("setup", "outputs_to", "summary", "matrix_table", "requirements"), WORDS),
    **dict.fromkeys(("requirements_digest", "row_folder", "results_file"), WORDS),
    **dict.fromkeys(("checkpoints", "row_files", "install"), LISTS),
    **dict.fromkeys(("time_limit", "fetch_timeout", "setup_time"), TIMES),
    **dict.fromkeys(("checkpoint_every", "silence_limit"), TIMES),
    **dict.fromkeys(("inputs", "scalars", "task_inputs"), TABLES),
    **dict.fromkeys(("together", "reuse"), (True,)),
    "restart": ("on-failure", "never"),
    "restart_on": ("new-machine",),
    "retries": (0, 5),
    "final_exit_codes": ((2,), (3,)),
    "max_failures": (1, 2),
    "outputs": (*LISTS, (ALL_MADE,)),
    "require_outputs": (True, False, "written"),
    "matrix_files": tuple(
        MatrixFiles("file", "/a", pattern, shards) for pattern in WORDS for shards in (0, 2)
    ),
    "prune": (
        Prune(after=1, minimize="loss"),
        Prune(after=1.5, minimize="loss"),
        Prune(after=1, minimize="loss", within=("a",)),
        Prune(after=1, minimize="loss", step="epoch"),
        Prune(after=1, minimize="loss", last_step=8),
    ),
}


def edited(table, values, count, chance):
    """Set `count` fields, each to one of its `values` or to its default."""
    plain = type(table)()
    names = chance.sample(sorted(values), count)
    return replace(table, **{n: chance.choice([*values[n], getattr(plain, n)]) for n in names})


def random_edit(chance):
    """Return a spec with a few settings, and the same spec after an edit."""
    lifecycle = Lifecycle(restart=chance.choice(["always", "on-failure", "never"]))
    lifecycle = edited(lifecycle, OF_LIFECYCLE, chance.randrange(4), chance)
    old = edited(BootSpec(), OF_BOOT, chance.randrange(3), chance)
    new = edited(old, OF_BOOT, chance.randrange(2), chance)
    if chance.random() < 0.85:
        old = replace(old, lifecycle=lifecycle)
        new = replace(new, lifecycle=edited(lifecycle, OF_LIFECYCLE, chance.randrange(3), chance))
    return [LogicalNodeSpec(1, "a-0", "a", "a", "process", boot=boot) for boot in (old, new)]


def conclusions(old, new):
    session = BootstrapSessionSpec(1, "a-0", "lease", HostEndpoint("a"), new.boot, new.swarm_join)
    return {
        "digests": [digest_of(new), life_digest(session), command_digest(new.boot, "")],
        "options": required_boot_options(new.boot),
        "change": classify_spec_change(old, new),
        "same work": is_same_work(old, new),
    }


if __name__ == "__main__":
    seeded = random.Random(int(sys.argv[1]))
    for _ in range(int(sys.argv[2])):
        print(json.dumps(conclusions(*random_edit(seeded))))
