"""Finds the inherited variables that count for the results of the subcommand `run`.

Most variables describe the user's terminal, so only those that the command's code names can make a
result stale.  A change of another variable shows as "not checked".
"""

import os
from contextlib import suppress
from hashlib import sha256
from itertools import filterfalse

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.made_from import Sources, recorded_settings_of
from cluster_reconciler.executors.node.call_reads import mentioned_file_beginnings, variables_in
from cluster_reconciler.executors.redaction.secret_references import PLAIN_ENV
lazy from cluster_reconciler.executors.providers.process import sessions


def inherited_digests(loaded: LoadedShape) -> dict[str, str | None]:
    """Return `Settings.inherited` for a job that gets this process's variables."""
    # A run that is being ended has no groups.
    if not (loaded.inherits_env and loaded.shape.groups):
        return {}
    [group] = loaded.shape.groups
    if group.boot.lifecycle and group.boot.lifecycle.task_inputs:
        # A function call notes the variables that it reads.
        return {}
    folder = group.shape.options.get("workdir") or group.shape.options.get("copy") or ""
    words = [group.boot.start_swactor_command, *group.boot.args]
    with suppress(OSError):
        words += sorted(name for name in os.listdir(folder) if name.endswith(".py"))
    named = variables_in("\n".join([*words, *mentioned_file_beginnings(folder, words)]))
    ignored = {
        *sessions.INHERITED,
        *group.boot.env,
        *(name for row in group.matrix for name in row),
    }
    names = filterfalse(sessions.NEVER_INHERITED.fullmatch, sorted({*named, *os.environ} - ignored))
    boot = replace(group.boot, env={name: PLAIN_ENV + name for name in names})
    known = recorded_settings_of(boot, 1, is_matrix=False).env
    digests = {name: digest if name in os.environ else "unset" for name, digest in known.items()}
    of_all = sha256(ascii(digests).encode()).hexdigest()[:8]
    return {name: digests[name] for name in digests if name in named} | {"": of_all}


def with_inherited_digests(sources: dict[str, Sources], loaded: LoadedShape) -> dict[str, Sources]:
    """Return the groups' `sources`, with the variables that their jobs would inherit now."""
    digests = inherited_digests(loaded)

    def add(old: Sources) -> Sources:
        settings = old.settings and replace(old.settings, inherited=digests)
        elsewhere = {provider: add(there) for provider, there in old.elsewhere.items()}
        return replace(old, settings=settings, elsewhere=elsewhere)

    return {name: add(old) for name, old in sources.items()} if digests else sources
