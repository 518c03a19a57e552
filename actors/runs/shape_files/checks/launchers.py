"""Detects torchrun, accelerate and deepspeed commands that would not connect the members of a gang.

Only the command line and accelerate's config file are examined.  Nothing is reported when they are
ambiguous.
"""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise, takewhile

from cluster_reconciler.actors.runs.shape_files.checks.jobs import local_folder_of
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.node.call_reads import beginning_of
from cluster_reconciler.executors.providers.gpus.key import parse_gpu_model_and_count
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.shell_code import BEGIN, blank_text, unwrap_sh_c_script

_TORCHRUN = lazy_pattern(r"(?:^|[/;&|(])(?:torchrun|torch\.distributed\.(?:run|launch))$")
_ACCELERATE = lazy_pattern(r"(?:^|[\0/;&|(])accelerate(?:[\0-]|\.commands\.)launch$")
"""Detects `accelerate launch` in a group's command, so that its options can be checked.  Apply it
to two adjacent words, joined by a NUL character.
"""
_DEEPSPEED = (
    rf"{BEGIN}(?:(?:exec|env|nohup|time|uv run|\w+=\S*+)[ \t]++)*(?:[\w./-]*/)?deepspeed[ \t]"
)
_DEEPSPEED_MAY_JOIN = r"hostfile|\s-H|--no_ssh\b|--num_nodes(?![ =]1\b)|(?<!-)deepspeed\W+\$"
_DEEPSPEED_WARNING = (
    "deepspeed without a hostfile uses only its own machine, so each member of the gang would "
    "train alone; write `torchrun --nproc-per-node gpu` in place of deepspeed and its options, and "
    "let the script read the variable LOCAL_RANK if it relies on --local_rank"
)
_FLAGS = {"--standalone", "-m", "--module", "--no_python", "--run_path", "--use_env"}
"""The options of torchrun that take no value."""
_JOINS_OTHERWISE = {"--config_file", "--cpu", "--mpirun_hostfile", "--deepspeed_hostfile"}
"""Options of `accelerate launch` with which it finds the other machines of a distributed job by
itself, so that it needs no rank or address options.
"""
_STARTS_RANKS = {"--use_deepspeed", "--use_fsdp", "--use_megatron_lm", "--tpu"}
"""Options that, like `--multi_gpu`, put `accelerate launch` into distributed mode.  Without any of
them, a machine with one GPU ignores the rank and address options.
"""
_TESTS_RANK = r"(?:\b(?:if|case|test)|\[)\s[^\n;&|]{0,80}(?:RANK|CLUSTER_RECONCILER_INDEX)\b"
"""Matches a condition with which a command may run its launcher on one member only."""
_JOINING = {
    "--num_processes": "$WORLD_SIZE",
    "--num_machines": "$WORLD_SIZE",
    "--machine_rank": "$RANK",
    "--main_process_ip": "$MASTER_ADDR",
    "--main_process_port": "$MASTER_PORT",
}
_HAVE_DEFAULTS = {"--num_processes", "--main_process_port"}


def check_multi_node_launcher(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add a hazard if a gang calls a launcher with options that would keep its members from finding
    each other.
    """
    group = checked.groups[path]
    if not group.lifecycle_setting("together") or group.count < 2:
        return
    line = f"{group.command_line} {shlex.join(group.short.get('args', group.boot.args))}"
    words = [*_split_shell_words(line)]
    # Do not warn about `accelerate` if the group sets LOCAL_RANK.  `accelerate` then finds the
    # other members of the gang through environment variables, and needs no options for that.
    has_local_rank = "LOCAL_RANK" in ascii((words, group.short.get("env"), group.boot.env))
    advice, is_certain = [], not re.search(_TESTS_RANK, line)
    if "deepspeed" in line and re.search(
        _DEEPSPEED, blank_text((unwrap_sh_c_script(line) or [line])[0])
    ):
        may_join = re.search(_DEEPSPEED_MAY_JOIN, f"{group.lifecycle_setting('setup')}\n{line}")
        advice.append("" if may_join else _DEEPSPEED_WARNING)
    for after, (before, word) in enumerate(pairwise(["", *words]), 1):
        if _TORCHRUN.search(word):
            advice.append(_torchrun_warning(words[after:]))
        elif _ACCELERATE.search(f"{before}\0{word}"):
            folder = local_folder_of(document, checked, path)
            lacking = [] if has_local_rank else _lacking_accelerate_options(words[after:], folder)
            gpu = parse_gpu_model_and_count(str(group.option("gpu", {}) or ""))
            advice.append(_accelerate_warning(lacking, gpu[1] if gpu else 1) if lacking else "")
            # On a machine with several GPUs, accelerate turns `--multi_gpu` on by itself.
            if {*lacking} <= {"--multi_gpu", *_HAVE_DEFAULTS}:
                is_certain &= gpu is not None and gpu[1] == 1
        if advice[1:]:
            # Give no advice if the command calls several launchers, because we cannot tell which of
            # them is meant to span the whole gang.
            return
    if any(advice):
        key_path = (*path, *group.command_key)
        hint = ", inside `sh -c '...'`" if document.is_from_options and "$" in advice[0] else ""
        text = f"{advice[0]}{hint} (see docs/guides/frameworks.md)"
        document.add_hazard_if(is_certain, key_path, HazardName.IGNORED_SETTING, text)


def _split_shell_words(line: str, *, is_inner: bool = False) -> Iterator[str]:
    """Split a shell command line into words.  In `sh -c 'SCRIPT'`, the script is split too.

    `is_inner` marks that recursive call, which goes only one level deep.
    """
    with suppress(ValueError):
        code = re.sub(r"\\\n|(?:^|\s)#.*", " ", line)
        for before, word in pairwise(["", *shlex.split(code)]):
            is_script = not is_inner and re.fullmatch(r"-[a-z]*c", before)
            yield from _split_shell_words(word, is_inner=True) if is_script else [word]


def _parse_option(word: str, following: str) -> tuple[str, str]:
    """Parse a command-line option into `(name, value)`.  For example, `--node-rank=0` gives
    `("--node_rank", "0")`.

    If `word` has no `=`, the value is `following`, the next word on the command line.
    """
    name, has_value, value = word.partition("=")
    return name[:2] + name[2:].replace("-", "_"), value if has_value else following


def _has_fixed_rank(options: dict[str, str], name: str) -> bool:
    """Return whether a distributed launcher is given a hard-coded rank, as in `--node_rank 0`.
    `name` is the option to check.

    All nodes run the same command, so they would all get that rank.  Return False if
    `--rdzv_backend` selects a backend that assigns ranks itself.
    """
    return options.get(name, "").isdecimal() and options.get("--rdzv_backend", "static") == "static"


def _torchrun_warning(words: list[str]) -> str:
    """Return a warning if these torchrun arguments, such as `--standalone`, would keep the nodes of
    a distributed job from connecting.  Otherwise return an empty string.
    """
    options, rest = dict[str, str](), iter(words)
    for word in takewhile(lambda argument: argument.startswith("-"), rest):
        is_whole = "=" in word or _parse_option(word, "")[0] in _FLAGS
        options.update([_parse_option(word, "" if is_whole else next(rest, ""))])
    wrong = []
    if "--standalone" in options:
        wrong.append("--standalone")
    if options.get("--nnodes") in {"1", "1:1"}:
        wrong.append("--nnodes")
    if _has_fixed_rank(options, "--node_rank"):
        wrong.append("--node-rank")
    if not wrong:
        return ""
    cause = "torchrun does not join the members of the gang, which then train alone or hang"
    return f"{cause}; remove {' and '.join(wrong)}, since the gang's variables say how to join"


def _lacking_accelerate_options(words: list[str], folder: str) -> list[str]:
    """Return the options that these `accelerate launch` arguments lack to join a gang."""
    launcher_words = [*takewhile(lambda word: not word.endswith(".py"), words), ""]
    options = dict(_parse_option(*pair) for pair in pairwise(launcher_words))
    may_have_more = any(
        word.startswith(("$", "`")) and _parse_option(before, "")[0] not in _JOINING
        for before, word in pairwise(["", *launcher_words])
    )
    if options.get("--num_machines") == "1":
        del options["--num_machines"]
    if _has_fixed_rank(options, "--machine_rank"):
        del options["--machine_rank"]
    lacking = [] if {"--multi_gpu", *_STARTS_RANKS} & {*options} else ["--multi_gpu"]
    lacking += [name for name in _JOINING if name not in options]
    name = options.get("--config_file", "")
    is_local = folder and not os.path.isabs(name) and os.path.isfile(os.path.join(folder, name))
    config = beginning_of(folder, name) if is_local else ""
    if "--num_machines" in lacking and re.search(r"(?m)^num_machines: *1\b", config):
        del options["--config_file"]
        if not re.search(r"(?m)^distributed_type:\W*NO\b", config):
            lacking = [name for name in lacking if name != "--multi_gpu"]
        # By default, accelerate starts DeepSpeed on the other machines over SSH.
        if "DEEPSPEED" in config and "launcher: standard" not in config:
            lacking.append("--deepspeed_multinode_launcher standard")
    is_joined = may_have_more or _JOINS_OTHERWISE & {*options} or {*lacking} <= _HAVE_DEFAULTS
    return [] if is_joined else lacking


def _accelerate_warning(lacking: list[str], gpus: int) -> str:
    """Return the cause and the correction for an `accelerate launch` without these options."""
    values = _JOINING | ({"--num_processes": f"$(({gpus} * WORLD_SIZE))"} if gpus > 1 else {})
    given = [f"{name} {values.get(name, '')}".strip() for name in lacking]
    more = ", where --num_processes counts the GPUs of all members" * ("--num_processes" in lacking)
    return (
        "accelerate is not told how to join the members of the gang, so each may train alone and "
        f"succeed; give it `{' '.join(given)}`{more}"
    )
