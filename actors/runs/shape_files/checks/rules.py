"""Checks the rules of shape files that types cannot express, and warns about probable mistakes."""

import re
from collections.abc import Collection, Mapping

from cluster_reconciler.actors.runs.shape_files.checks.addresses import check_addresses
from cluster_reconciler.actors.runs.shape_files.checks.controller import check_controller
from cluster_reconciler.actors.runs.shape_files.checks.jobs import check_copy_exclude, check_jobs
from cluster_reconciler.actors.runs.shape_files.checks.kinds import (
    check_provider_specific_keys,
    check_providers,
)
from cluster_reconciler.actors.runs.shape_files.checks.matrix import (
    check_matrix_use,
    is_surely_secret,
    warn_of_rows_missing_in_later_steps,
)
from cluster_reconciler.actors.runs.shape_files.checks.notify import check_notify
from cluster_reconciler.actors.runs.shape_files.checks.ready import check_readiness
from cluster_reconciler.actors.runs.shape_files.checks.shell import check_shell
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.checks.variables import reference_to
from cluster_reconciler.actors.runs.shape_files.faults import UnresolvedReferenceWarning
from cluster_reconciler.actors.runs.shape_files.schema import keys
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import GROUP_KEYS, SHORT_FORMS
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import EMPTY, nested_value_of
from cluster_reconciler.actors.runs.shape_files.schema.keys import BUDGET_EXAMPLE
from cluster_reconciler.actors.runs.shape_files.syntax.document import (
    ODD_SPACE,
    Document,
    character_name,
)
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import HOME, with_absolute_file_reference
from cluster_reconciler.executors.node.secret_values import has_format_of_secret
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_words import (
    HARMLESS_NAME,
    value_without_secrets,
    without_public_ids,
)
from cluster_reconciler.executors.support import secret_names
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.executors.support.text import printable, quoted, shortened
from cluster_reconciler.messages.group import INHERITED_RUN_ID
from cluster_reconciler.messages.service_version import ServiceVersion
from cluster_reconciler.messages.shape import NODES_MAX
lazy from cluster_reconciler.actors.runs.shape_files.checks import (
    hidden_failures,
    launchers,
    matrix_command,
    pasted_lines,
    unused_settings,
)
lazy from cluster_reconciler.actors.swarm import address
lazy from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.executors.providers.common import node_spec

_PLAIN_NAME = re.compile(r"(?!\.{1,2}$)[^\s/]{1,200}")
_SHELL_NAME = r"[A-Za-z_]\w*"
_VARIABLE_NAME = "a name of letters, digits and _, no digit first"
_ADDRESS = 'host:port with a port up to 65535, such as "127.0.0.1:0" or "[::1]:0"'
_REFERENCE = 'a reference to a secret: "env:NAME" or "file:PATH"'
_WRITTEN_OUT = (
    f"this looks like a secret in plain text; instead, set an env variable to {_REFERENCE}"
)
_ENV = (
    "after [[groups]], this table sets that group's env; for a group named env, write another "
    "[[groups]]"
)
_ON_COMMAND_LINE = {"command", "start_swactor_command", "args", "setup"}
_EXPANDED = {"command", "output", "setup", "outputs_to"}
"""The shape file keys that are exempt from the warning that a leading `~` is not expanded."""
_EXPANDED_BY_LIBRARY = r"HF_(?:HOME|\w+_(?:CACHE|PATH))|TORCH_HOME"
"""Matches the variables with a path whose readers usually expand `~`, and often `$NAME`."""
_SHORT_NUMBER = r"[-+]?(?:\d{1,6}|\d{0,6}\.\d{1,8})(?:[eE][-+]?\d{1,2})?"
_UNSET = GroupTable(count=0)


def check_whole_file_rules(document: Document, checked: CheckedFile) -> None:
    """Check the rules for a whole shape file, and add the faults and warnings to the document."""
    file = checked.file
    check_providers(document, checked)
    _check_group_names(document, {("providers", name): name for name in file.providers})
    _check_provider_arguments(document, checked.texts["argument"])
    check_groups(document, checked)
    for path, group in checked.groups.items():
        if group.run_id not in {INHERITED_RUN_ID, file.run_id}:
            expected, found = "the run_id of the file, or none", str(group.run_id)
            document.add_fault((*path, "run_id"), expected, found, than=["run_id"])
    check_addresses(document, checked)
    check_jobs(document, checked, is_whole=True)
    total = sum(group.count for group in checked.groups.values())
    if total > NODES_MAX:
        document.add_fault(("groups",), f"at most {NODES_MAX} nodes together", str(total))
    _check_swarm_and_retry(document, file)
    check_budget(document, checked)
    check_notify(document, file.notify)
    check_controller(document, checked)


def check_groups(document: Document, checked: CheckedFile) -> None:
    """Validate the groups' own settings, skipping checks that need the rest of the shape file."""
    for path, group in checked.groups.items():
        check_provider_specific_keys(document, checked, path)
        _check_shorthand_keys(document, path, group)
        if isinstance(path[-1], int) and {*group.short.get("env", ())} & {"command", "count"}:
            document.add_caution((*path, "env"), _ENV)
        _check_join_after(document, path, group)
        check_shell(document, path, group)
        check_matrix_use(document, path, group)
        check_copy_exclude(document, checked, path)
    if document.advises:
        _check_commands(document, checked)
        warn_of_rows_missing_in_later_steps(document, checked.groups)
    _check_group_names(document, checked.texts["group_id"])
    first: dict[str, Path] = {}
    for path, name in checked.texts["group_id"].items():
        if (same := first.setdefault(name, path)) != path:
            found = f"{quoted(name)}, as on line {document.line_of(same)}"
            document.add_fault(path, "a unique group_id", found)
    long_keys = (key.path_in_spec[-1] for key in SHORT_FORMS.values())
    kinds = {path: checked.providers[group.provider].kind for path, group in checked.groups.items()}
    kinds |= {("providers", name): entry.kind for name, entry in checked.providers.items()}
    lenient = {path for path, kind in kinds.items() if kind_of(kind).sets_any_variable}
    commands = "\n".join(group.command_line for group in checked.groups.values())
    for name in dict.fromkeys(("", *SHORT_FORMS, *long_keys, "output", "join_token_ref")):
        _check_strings_for_mistakes(document, checked.texts[name], lenient, commands)
    check_readiness(document, checked)


def _check_commands(document: Document, checked: CheckedFile) -> None:
    """Report probable mistakes in the groups' commands."""
    for path, group in checked.groups.items():
        matrix_command.check_matrix_command(document, path, group)
        if group.matrix and not document.faults:
            unused_settings.check_overwritten_settings(document, checked, path)
            unused_settings.check_unused_settings(document, checked, path)
        hidden_failures.check_hidden_failures(document, checked, path)
        launchers.check_multi_node_launcher(document, checked, path)
        pasted_lines.check_pasted_lines(document, checked, path)
        if not document.faults:
            matrix_command.check_shell_variables(document, checked, path)


def _check_shorthand_keys(document: Document, path: Path, group: GroupTable) -> None:
    """Validate shorthand keys such as `env`, and reject any also set in full (`boot.env`)."""
    for name, value in group.short.items():
        if (key := GROUP_KEYS.get(name)) is None or value in EMPTY:
            continue
        long, is_written = (
            nested_value_of(group, key),
            (*path, *key.path_in_spec) in document.positions,
        )
        if long not in EMPTY and (is_written or long != nested_value_of(_UNSET, key)):
            document.add_fault((*path, name), f"this setting either here or as {key.to}", "both")
        elif key.check:
            key.check(document, (*path, name), value)


def _check_group_names(document: Document, names: Mapping[Path, str]) -> None:
    """Check that each group name can be used as a file name."""
    for path, name in names.items():
        if not (_PLAIN_NAME.fullmatch(name) and name.isprintable()):
            document.add_fault(path, "a short name without spaces and slashes", quoted(name))


def _check_strings_for_mistakes(
    document: Document, texts: Mapping[Path, str], lenient: Collection[Path], commands: str
) -> None:
    """Check a shape file's strings for mistakes such as invisible characters or exposed secrets.

    The names of `env` variables are checked too.  Groups in `lenient` may use names such as `a.b`.
    `commands` has the commands of all groups.
    """
    for path, text in texts.items():
        *above, name = path
        in_env = above[-1:] == ["env"]
        is_lenient = any(path[:length] in lenient for length in range(len(path)))
        pattern = r"[\w.-]+" if is_lenient else _SHELL_NAME
        if in_env and not re.fullmatch(pattern, str(name), re.ASCII):
            # Suggest a valid variable name.  For example, `MY-VAR=1` becomes `MY_VAR`.
            near = re.sub(r"^(?=\d)|\W", "_", re.split("[=:]", str(name))[0], flags=re.ASCII)
            document.add_fault(path, _VARIABLE_NAME, quoted(str(name)), nearest=near or None)
        elif in_env and document.advises and not re.fullmatch(_SHELL_NAME, str(name), re.ASCII):
            _check_variable_on_command_line(document, texts, path)
        if "\0" in text:
            document.add_fault(path, "text without a NUL character", "the character U+0000")
        elif in_env and secret_references.needs_resolving(text):
            _check_reference_resolves(document, path, text)
        elif not in_env and name == "join_token_ref" and text:
            _require_secret_reference(document, path, text)
        elif not document.advises:
            continue
        elif above[-1:] not in (["inputs"], ["task_inputs"], ["scalars"]) and _seems_secret(
            texts, path
        ):
            _report_written_out_secret(document, path, text)
        elif not _check_odd_characters(document, texts, path) and in_env:
            _check_unexpanded_env_value(document, path, text, commands)


def _seems_secret(texts: Mapping[Path, str], path: Path) -> bool:
    """Return whether to warn that the text at `path` has a secret."""
    text = without_public_ids(texts[path])
    values = texts if text == texts[path] else {**texts, path: text}
    return bool(value_without_secrets(values, path) != text)


def _report_written_out_secret(document: Document, path: Path, text: str) -> None:
    """Warn of a likely secret in `text`.  A well-known kind of token in a command is a hazard."""
    key = path[-2] if isinstance(path[-1], int) else path[-1]
    is_command = key in _ON_COMMAND_LINE and path[-2:-1] != ("env",)
    words = filter(_has_random_part, re.findall(r"[\w.-]+", text))
    # Exempt `run`, because its own command line has already shown the token.
    if document.is_from_options or not (is_command and any(map(has_format_of_secret, words))):
        document.add_caution(path, _WRITTEN_OUT)
        return
    remedy = f"set an env variable to {_REFERENCE}"
    cause = "this looks like a secret in plain text, which `ps` would show to other users"
    document.add_hazard(path, HazardName.EXPOSED_SECRET, f"{cause}; instead, {remedy}")


def _has_random_part(word: str) -> bool:
    """Return whether `word` has a long run of letters and digits with a token's share of capitals.

    Names such as `hf_train.py` and `hf_DistilBertForSequenceClassification` only begin like one.
    """
    parts = re.findall(r"[^\W_]{24,}", word)
    return any(sum(map(str.isupper, part)) >= len(part) / 4 for part in parts)


def _check_variable_on_command_line(
    document: Document, texts: Mapping[Path, str], path: Path
) -> None:
    """Add a hazard for a secret in a variable such as `a.b`, which is passed to `env` as an
    argument because no shell can set it.
    """
    text, name = texts[path], str(path[-1])
    remedy = "put the secret into a variable whose name has only letters, digits and _"
    if variable := secret_references.referenced_variable(text):
        remedy += f'; if it is no secret, write "{secret_references.PLAIN_ENV}{variable}"'
    elif secret_references.is_reference(text):
        remedy += "; if the value is meant as it stands, put `literal:` before it"
    is_written_out = _seems_secret(texts, path) and is_surely_secret(name, text)
    if is_written_out or secret_references.is_reference(text):
        cause = (
            "a variable with such a name is passed on a command line, where `ps` shows its value"
        )
        document.add_hazard(path, HazardName.EXPOSED_SECRET, f"{cause}; {remedy}")


def _check_odd_characters(document: Document, texts: Mapping[Path, str], path: Path) -> bool:
    """Report an invisible character or an unexpanded `~` in a value of the shape file, and return
    whether there is one.

    Most keys under `boot` are exempt, so that files which passed `--strict` in earlier releases
    still pass.
    """
    if ("boot" in path and path[-2] != "ready") or {*path}.isdisjoint(SHORT_FORMS):
        return False
    text = texts[path]
    if not text.isprintable() and (odd := re.search(ODD_SPACE, text)):
        at = document.positions.get(path, 0)
        document.positions[path] = max(at, document.text.find(odd[0], at))
        document.add_caution(path, f"the value contains a {character_name(odd[0])}")
        return True
    is_entry = path[-2:-1] in {("outputs",), ("after",)} and isinstance(path[-1], int)
    is_entry = is_entry or path[-2:-1] in {("inputs",), ("env_file",)}
    if path[-1] in _EXPANDED or is_entry or not HOME.match(text):
        return False
    *above, name = path
    finding = "~ and $HOME are not expanded in this value; write the full path"
    if above[-1:] == ["env"] and not re.fullmatch(_EXPANDED_BY_LIBRARY, str(name)):
        remedy = f"or begin the command with `export {name}=...;`"
        document.add_hazard(path, HazardName.WRONG_VALUE, printable(f"{finding}, {remedy}"))
    # A shell expands the script that follows `-c`.
    elif above[-1:] == ["args"] and not re.fullmatch(
        r"-[a-z]*c", texts.get((*above, int(name) - 1), "")
    ):
        document.add_hazard(path, HazardName.WRONG_VALUE, f"{finding}, or move it into command")
    else:
        document.add_caution(path, finding)
    return True


def _check_unexpanded_env_value(document: Document, path: Path, text: str, commands: str) -> None:
    """Report an `env` value that looks like `$NAME`, `env:NAME` or `file:PATH`, but will be passed
    to the node as literal text.
    """
    if text.startswith(secret_references.LITERAL):
        return
    if secret_references.begins_like_reference(text):
        cause = "this value names no variable or file, so it is passed on as text"
        document.add_notice(path, f"{cause}; {secret_references.LITERAL_HINT}")
    elif "$" in text and (match := re.search(r"\$(?:\{([A-Za-z_]\w*)|([A-Z_][A-Z0-9_]+\b))", text)):
        name = shortened(match[1] or match[2])
        remedy = f"to get the node's value, begin the command with `export {path[-1]}=...;`"
        if text in {f"${name}", f"${{{name}}}"} and not name.startswith("CLUSTER_RECONCILER_"):
            remedy += f'; to pass on your own, write "{reference_to(name)}"'
        else:
            remedy += f"; {secret_references.LITERAL_HINT}"
        key = str(path[-1])
        is_meant = (
            re.search(rf"envsubst|(?:eval|sh -\w*c) [^\n;&|]*\$\{{?{re.escape(key)}\b", commands)
            or re.fullmatch(_EXPANDED_BY_LIBRARY, key)
            # The dynamic linker expands these names, and templates have `${a.b}`.
            or name in {"ORIGIN", "LIB", "PLATFORM"}
            or f"${{{name}." in text
        )
        finding = printable(f"${name} is not expanded in env; {remedy}")
        document.add_hazard_if(not is_meant, path, HazardName.WRONG_VALUE, finding)


def _check_provider_arguments(document: Document, texts: Mapping[Path, str]) -> None:
    """Check plug-ins' arguments for plain-text secrets and bad references, such as `env:NAME`."""
    for path, text in texts.items():
        if secret_references.needs_resolving(text):
            _check_reference_resolves(document, path, text)
        elif secret_references.begins_like_reference(text):
            _require_secret_reference(document, path, text)
        elif _seems_secret(texts, path):
            document.add_caution(
                path, f"this looks like a secret in plain text; write {_REFERENCE}"
            )


def _require_secret_reference(document: Document, key_path: Path, text: str) -> None:
    """Report an error unless the secret is given as a reference, such as `env:TOKEN`."""
    if secret_references.is_reference(text):
        _check_reference_resolves(document, key_path, text)
    else:
        # Do not quote the value in the error, because it may be the secret itself.
        hint = None if key_path[-1] == "join_token_ref" else secret_references.LITERAL_HINT
        document.add_fault(key_path, _REFERENCE, "a string that is not a reference", hint=hint)


def _check_reference_resolves(document: Document, key_path: Path, text: str) -> None:
    """Report a reference such as `env:TOKEN` that cannot be resolved, or seems unintended."""
    full = with_absolute_file_reference(document.file, text)
    may_be_text = key_path[-1] != "join_token_ref" and secret_references.is_reference(text)
    hint = f"; {secret_references.LITERAL_HINT}" if may_be_text else ""
    try:
        given = ServiceVersion(document.plain_values).filled_into({text: full})
        value = secret_references.resolve(given[text])
    except secret_references.ReferenceUnresolved as unresolved:
        reason = unresolved.reason.replace(full, text)
        if text.startswith(secret_references.PLAIN_ENV) and key_path[-2:-1] == ("env",):
            reason += " for a new run or a job; a service that is already up keeps its value"
        document.add_caution(
            key_path,
            f"the reference cannot be resolved on this machine now: {reason}{hint}",
            UnresolvedReferenceWarning,
        )
        return
    is_uri = text.startswith("file:") and str(key_path[-1]).upper().endswith(("URI", "URL"))
    if is_uri and not re.match(r"[\w+.-]+:", value):
        # One line, such as `db:5432/app` or `host=db`, may be an address without a scheme.
        is_certain = text.startswith("file://") or not re.fullmatch(r"\s*[\w/].*\s*", value)
        cause = 'a "file:" value is replaced by the file\'s content, which here is not a URI'
        document.add_hazard_if(is_certain, key_path, HazardName.WRONG_VALUE, f"{cause}{hint}")
    elif may_be_text and key_path[-2:-1] == ("env",) and re.fullmatch(_SHORT_NUMBER, value):
        _check_number_given_as_secret(document, key_path, text)
    elif text.startswith(secret_references.PLAIN_ENV) and key_path[-2:-1] == ("env",):
        _check_secret_given_as_setting(document, key_path, text, value)


def _check_secret_given_as_setting(
    document: Document, key_path: Path, text: str, value: str
) -> None:
    """Add a hazard if `plain-env:` passes on a value that is surely a secret."""
    variable, value = text.removeprefix(secret_references.PLAIN_ENV), without_public_ids(value)
    names = (HARMLESS_NAME.sub("", name) for name in (variable, str(key_path[-1])))
    if any(
        secret_references.looks_like_secret(secret_references.LITERAL + value, name)
        and is_surely_secret(name, value)
        for name in names
    ):
        remedy = f'write "env:{variable}"'
        if document.is_from_options:
            remedy = f"pass it on with --secret {variable}"
        cause = f"${variable} seems to hold a secret, which would not be masked in logs and records"
        document.add_hazard(key_path, HazardName.EXPOSED_SECRET, f"{cause}; {remedy}")


def _check_number_given_as_secret(document: Document, key_path: Path, text: str) -> None:
    """Add a hazard for a secret that is a short number, unless its name says that it is secret."""
    variable = secret_references.referenced_variable(text)
    names = str(key_path[-1]), variable or ""
    if any(secret_names.FOR_SHORT_NUMBERS.search(name) for name in names):
        return
    remedy = f'write "{secret_references.PLAIN_ENV}{variable}"' if variable else "write the number"
    if variable and document.is_from_options:
        remedy = f"pass it on with -e {variable}"
    cause = "this short number is passed as a secret, so changing it would make no result stale"
    document.add_hazard(key_path, HazardName.WRONG_VALUE, f"{cause}; {remedy}")


def _check_join_after(document: Document, path: Path, group: GroupTable) -> None:
    """Check that the group's `join_after` option is a valid duration, such as "2s"."""
    shape = group.shape
    if "join_after" in shape.options:
        try:
            node_spec.parse_join_after(shape.options["join_after"])
        except ProviderError:
            key_path, found = (*path, "shape", "options", "join_after"), shape.options["join_after"]
            document.add_fault(key_path, 'a time such as "500ms" or "2s"', quoted(found))


def _check_swarm_and_retry(document: Document, file: keys.ShapeFile) -> None:
    """Validate the shape file's `[swarm]` (heartbeat listener) and `[retry]` tables."""
    if file.swarm.listen != keys.SwarmSettings().listen:
        try:
            host, _ = address.parse_address(file.swarm.listen)
            if host not in {"localhost", "::1"} and not host.startswith("127."):
                document.add_caution(
                    ("swarm", "listen"),
                    "the nodes' tokens cross the network unencrypted; listen only on a private "
                    "network",
                )
        except address.SwarmListenError, ValueError:
            document.add_fault(("swarm", "listen"), _ADDRESS, quoted(file.swarm.listen))
    heartbeat, grace = format_duration(file.swarm.heartbeat), format_duration(file.swarm.grace)
    if file.swarm.grace <= file.swarm.heartbeat:
        expected = f"a duration above the heartbeat ({heartbeat})"
        document.add_fault(("swarm", "grace"), expected, grace, than=["heartbeat", "grace"])
    for key in ("operation_timeout", "endpoint_timeout", "join_timeout", "cancel_timeout"):
        if not getattr(file.retry, key):
            document.add_caution(
                ("retry", key),
                'with a timeout of 0, every try fails at once; set a duration such as "30s"',
            )
    wrong = any(fault.path.startswith("retry.") for fault in document.faults)
    if file.retry.initial_delay > file.retry.max_delay and not wrong:
        first = format_duration(file.retry.initial_delay)
        document.add_caution(
            ("retry", "max_delay"),
            f"initial_delay ({first}) is longer than max_delay; raise max_delay, or lower "
            "initial_delay",
        )


def check_budget(document: Document, checked: CheckedFile) -> None:
    """Check the `budget` table, or add a notice if machines are rented without a budget."""
    budget, key_path = checked.file.budget, ("budget",)
    if document.has_fault(key_path):
        return
    if budget is None:
        _check_missing_budget(document, checked)
    elif budget.per_hour is None and budget.total is None:
        hint = f"such as {BUDGET_EXAMPLE}"
        document.add_fault(key_path, "per_hour, total or both", "no limit", hint=hint)
    elif budget.margin is not None and budget.total is None:
        cause = "margin says how long before total the run stops, and there is no total"
        document.report_conflict((*key_path, "margin"), cause, "add total, or remove margin")


def _check_missing_budget(document: Document, checked: CheckedFile) -> None:
    """Report machines that are rented without a `budget`, or that key in a plug-in's table."""
    for name, entry in checked.providers.items():
        # Report a `budget` key that has ended up among a plug-in's arguments.  In TOML, that
        # happens when the key is written below a `[providers.NAME]` header.
        argument = entry.arguments.get("budget")
        if isinstance(argument, dict) and argument.keys() & {"per_hour", "total"}:
            cause = "this key is an argument of the plug-in, and does not limit the run"
            remedy = "to limit the run, move it to the top of the file"
            key_path = "providers", name, "budget"
            document.add_hazard(key_path, HazardName.IGNORED_SETTING, f"{cause}; {remedy}")
    for path, group in checked.groups.items():
        # Skip a group with several providers, because `check_provider_lists` checks its budget.
        if path in checked.lists:
            continue
        if group.is_used and kind_of(checked.providers[group.provider].kind).rents:
            if not document.has_fault_in_keys(["budget"]):
                cause = "these machines cost money, and nothing limits the bill"
                remedy = f"write at the top of the file, in US dollars: {BUDGET_EXAMPLE}"
                document.add_notice((*path, "provider"), f"{cause}; {remedy}")
            return
