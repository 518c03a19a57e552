"""Checks the rules of shape files that types cannot express, and warns about probable mistakes."""

import re
from collections.abc import Collection, Mapping

from cluster_reconciler.actors.shapes.checks.addresses import judge_addresses
from cluster_reconciler.actors.shapes.checks.controller import judge_controller
from cluster_reconciler.actors.shapes.checks.jobs import judge_jobs
from cluster_reconciler.actors.shapes.checks.kinds import judge_kind_keys, judge_providers
from cluster_reconciler.actors.shapes.checks.matrix import judge_matrix
from cluster_reconciler.actors.shapes.checks.notify import judge_notify
from cluster_reconciler.actors.shapes.checks.ready import judge_readiness
from cluster_reconciler.actors.shapes.checks.shell import judge_shell
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import Unresolved, format_path
from cluster_reconciler.actors.shapes.schema import keys
from cluster_reconciler.actors.shapes.schema.group_keys import GROUP_KEYS, SHORT_FORMS
from cluster_reconciler.actors.shapes.schema.group_spec import EMPTY, long_form
from cluster_reconciler.actors.shapes.schema.keys import BUDGET_EXAMPLE
from cluster_reconciler.actors.shapes.syntax.document import ODD_SPACE, Document, name_of
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import HOME, full_reference
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_words import value_without_secrets
from cluster_reconciler.executors.text import printable, quoted, shortened
from cluster_reconciler.messages.group import OF_ITS_SHAPE
from cluster_reconciler.messages.shape import NODES_MAX

_PLAIN_NAME = re.compile(r"(?!\.{1,2}$)[^\s/]{1,200}")
_VARIABLE_NAME = "a name of letters, digits and _, no digit first"
_ADDRESS = 'host:port with a port up to 65535, such as "127.0.0.1:0" or "[::1]:0"'
_REFERENCE = 'a reference to a secret: "env:NAME" or "file:PATH"'
_WRITTEN_OUT = f"this looks like a secret in plain text; put into env {_REFERENCE}"
_ENV = "below a [[groups]] this is its env; for a group named env write one more [[groups]]"
_EXPANDED = {"command", "output", "setup", "outputs_to"}
"""The shape file keys that are exempt from the warning that a leading `~` is not expanded."""
_UNSET = GroupTable(count=0)


def judge(document: Document, checked: Checked) -> None:
    """Check the rules for a whole shape file, and add the faults and warnings to the document."""
    file = checked.file
    judge_providers(document, checked)
    _judge_names(document, {("providers", name): name for name in file.providers})
    _judge_arguments(document, checked.texts["argument"])
    judge_groups(document, checked)
    for path, group in checked.groups.items():
        if group.run_id not in {OF_ITS_SHAPE, file.run_id}:
            expected, found = "the run_id of the file, or none", str(group.run_id)
            document.fault((*path, "run_id"), expected, found, than=["run_id"])
    judge_addresses(document, checked)
    judge_jobs(document, checked, is_whole=True)
    total = sum(group.count for group in checked.groups.values())
    if total > NODES_MAX:
        document.fault(("groups",), f"at most {NODES_MAX} nodes together", str(total))
    _judge_settings(document, file)
    judge_budget(document, checked)
    judge_notify(document, file.notify)
    judge_controller(document, checked)


def judge_groups(document: Document, checked: Checked) -> None:
    """Validate the groups' own settings, skipping checks that need the rest of the shape file."""
    for path, group in checked.groups.items():
        judge_kind_keys(document, checked, path)
        _judge_short_forms(document, path, group)
        if isinstance(path[-1], int) and {*group.short.get("env", ())} & {"command", "count"}:
            document.caution((*path, "env"), _ENV)
        _judge_join_after(document, path, group)
        judge_shell(document, path, group)
        judge_matrix(document, path, group)
    if document.advises:
        _advise_on_commands(document, checked)
    _judge_names(document, checked.texts["group_id"])
    first: dict[str, Path] = {}
    for path, name in checked.texts["group_id"].items():
        if (same := first.setdefault(name, path)) != path:
            found = f"{quoted(name)}, as on line {document.line_of(same)}"
            document.fault(path, "a group_id of its own", found)
    long_keys = (key.destination[-1] for key in SHORT_FORMS.values())
    kinds = {path: checked.providers[group.provider].kind for path, group in checked.groups.items()}
    kinds |= {("providers", name): entry.kind for name, entry in checked.providers.items()}
    lenient = {path for path, kind in kinds.items() if kind_of(kind).sets_any_variable}
    for name in dict.fromkeys(("", *SHORT_FORMS, *long_keys, "output", "join_token_ref")):
        _judge_texts(document, checked.texts[name], lenient)
    judge_readiness(document, checked)


def _advise_on_commands(document: Document, checked: Checked) -> None:
    """Warn about probable mistakes in the groups' commands.  Few subcommands load these checks."""
    from cluster_reconciler.actors.shapes.checks import (  # noqa: PLC0415
        hidden_failures,
        imports,
        launchers,
        matrix_command,
    )

    for path, group in checked.groups.items():
        matrix_command.judge_matrix_command(document, path, group)
        if group.matrix and not (document.faults or _has_advice_on_command(document, path)):
            from cluster_reconciler.actors.shapes.checks import unused_settings  # noqa: PLC0415  # slow

            unused_settings.judge_unused_settings(document, checked, path)
        hidden_failures.judge_hidden_failures(document, path, group)
        launchers.judge_launcher(document, path, group)
        has_environment = group.of_lifecycle("requirements") or group.of_lifecycle("install")
        if has_environment and not document.faults:
            from cluster_reconciler.actors.shapes.checks import other_software  # noqa: PLC0415  # slow

            other_software.judge_other_software(document, checked, path)
    imports.judge_imports(document, checked)


def _has_advice_on_command(document: Document, path: Path) -> bool:
    """Return whether the command has a notice so far, as for a setting's misspelt name."""
    return any(caution.path == format_path((*path, "command")) for caution in document.cautions)


def _judge_short_forms(document: Document, path: Path, group: GroupTable) -> None:
    for name, value in group.short.items():
        if (key := GROUP_KEYS.get(name)) is None or value in EMPTY:
            continue
        long, is_written = long_form(group, key), (*path, *key.destination) in document.positions
        if long not in EMPTY and (is_written or long != long_form(_UNSET, key)):
            document.fault((*path, name), f"it here or as {key.to}", "both")
        elif key.check:
            key.check(document, (*path, name), value)


def _judge_names(document: Document, names: Mapping[Path, str]) -> None:
    """Check that each group name can be used as a file name."""
    for path, name in names.items():
        if not (_PLAIN_NAME.fullmatch(name) and name.isprintable()):
            document.fault(path, "a short name without spaces and slashes", quoted(name))


def _judge_texts(document: Document, texts: Mapping[Path, str], lenient: Collection[Path]) -> None:
    """Check a shape file's strings for mistakes such as invisible characters or exposed secrets.

    The names of `env` variables are checked too.  Groups in `lenient` may use names such as `a.b`.
    """
    for path, text in texts.items():
        *above, name = path
        in_env = above[-1:] == ["env"]
        is_lenient = any(path[:length] in lenient for length in range(len(path)))
        pattern = r"[\w.-]+" if is_lenient else r"[A-Za-z_]\w*"
        if in_env and not re.fullmatch(pattern, str(name), re.ASCII):
            # After `=` in a name follows what should be the value.
            near = re.sub(r"^(?=\d)|\W", "_", re.split("[=:]", str(name))[0], flags=re.ASCII)
            document.fault(path, _VARIABLE_NAME, quoted(str(name)), nearest=near or None)
        if "\0" in text:
            document.fault(path, "a text without NUL", "the character U+0000")
        elif in_env and secret_references.is_read(text):
            _judge_reference(document, path, text)
        elif not in_env and name == "join_token_ref" and text:
            _judge_secret(document, path, text)
        elif not document.advises:
            continue
        elif (
            above[-1:] not in (["inputs"], ["task_inputs"], ["scalars"])
            and value_without_secrets(texts, path) != text
        ):
            document.caution(path, _WRITTEN_OUT)
        elif not _has_odd_characters(document, path, text) and in_env:
            _judge_plain_value(document, path, text)


def _has_odd_characters(document: Document, path: Path, text: str) -> bool:
    """Warn about an invisible character or an unexpanded `~` in a value of the shape file, and
    return whether a warning was added.

    Most keys under `boot` are exempt, so that files which passed `--strict` in earlier releases
    still pass.
    """
    if ("boot" in path and path[-2] != "ready") or SHORT_FORMS.keys().isdisjoint(path):
        return False
    if not text.isprintable() and (odd := re.search(ODD_SPACE, text)):
        at = document.positions.get(path, 0)
        document.positions[path] = max(at, document.text.find(odd[0], at))
        document.caution(path, f"there is a {name_of(odd[0])} in it")
        return True
    is_entry = path[-2:-1] in {("outputs",), ("after",)} and isinstance(path[-1], int)
    is_entry = is_entry or path[-2:-1] in {("inputs",), ("env_file",)}
    if path[-1] not in _EXPANDED and not is_entry and HOME.match(text):
        document.caution(path, "~ and $HOME stay as they are here; write the full path")
        return True
    return False


def _judge_plain_value(document: Document, path: Path, text: str) -> None:
    """Add a notice if an `env` value looks like `$NAME`, `env:NAME` or `file:PATH`, but will be
    passed to the node as literal text.
    """
    if text.startswith(secret_references.LITERAL):
        return
    if secret_references.begins_like_reference(text):
        cause = "this names no variable or file, so it is passed on as text"
        document.notice(path, f"{cause}; {secret_references.AS_TEXT}")
    elif "$" in text and (match := re.search(r"\$(?:\{([A-Za-z_]\w*)|([A-Z_][A-Z0-9_]+\b))", text)):
        name = shortened(match[1] or match[2])
        remedy = f"to get the node's value, begin the command with `export {path[-1]}=...;`"
        if text in {f"${name}", f"${{{name}}}"} and not name.startswith("CLUSTER_RECONCILER_"):
            remedy += f'; to pass on your own, write "{secret_references.PLAIN_ENV}{name}"'
        document.notice(path, printable(f"${name} stays as it is here; {remedy}"))


def _judge_arguments(document: Document, texts: Mapping[Path, str]) -> None:
    for path, text in texts.items():
        if secret_references.is_read(text):
            _judge_reference(document, path, text)
        elif secret_references.begins_like_reference(text):
            _judge_secret(document, path, text)
        elif value_without_secrets(texts, path) != text:
            document.caution(path, f"this looks like a secret in plain text; write {_REFERENCE}")


def _judge_secret(document: Document, key_path: Path, text: str) -> None:
    if secret_references.is_reference(text):
        _judge_reference(document, key_path, text)
    else:  # Not quoted: it may be the secret itself.
        hint = None if key_path[-1] == "join_token_ref" else secret_references.AS_TEXT
        document.fault(key_path, _REFERENCE, "a string that names none", hint=hint)


def _judge_reference(document: Document, key_path: Path, text: str) -> None:
    full = full_reference(document.file, text)
    may_be_text = key_path[-1] != "join_token_ref" and secret_references.is_reference(text)
    hint = f"; {secret_references.AS_TEXT}" if may_be_text else ""
    try:
        value = secret_references.resolve(full)
    except secret_references.ReferenceUnresolved as unresolved:
        reason = unresolved.reason.replace(full, text)
        document.caution(key_path, f"leads to nothing here and now: {reason}{hint}", Unresolved)
        return
    is_uri = text.startswith("file:") and str(key_path[-1]).upper().endswith(("URI", "URL"))
    if is_uri and not re.match(r"[\w+.-]+:", value):
        document.notice(
            key_path, f"this stands for the content of that file, which is no URI{hint}"
        )


def _judge_join_after(document: Document, path: Path, group: GroupTable) -> None:
    shape = group.shape
    if "join_after" in shape.options:
        from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415  # slow
        from cluster_reconciler.executors.providers.common import node_spec  # noqa: PLC0415

        try:
            node_spec.join_after_of(shape.options["join_after"])
        except ProviderError:
            key_path, found = (*path, "shape", "options", "join_after"), shape.options["join_after"]
            document.fault(key_path, 'a time such as "500ms" or "2s"', quoted(found))


def _judge_settings(document: Document, file: keys.ShapeFile) -> None:
    if file.swarm.listen != keys.SwarmSettings().listen:
        from cluster_reconciler.actors.swarm import address  # noqa: PLC0415  # imports sockets

        try:
            host, _ = address.parse_address(file.swarm.listen)
            if host not in {"localhost", "::1"} and not host.startswith("127."):
                document.caution(("swarm", "listen"), "tokens cross the network unencrypted")
        except (address.SwarmListenError, ValueError):
            document.fault(("swarm", "listen"), _ADDRESS, quoted(file.swarm.listen))
    heartbeat, grace = format_duration(file.swarm.heartbeat), format_duration(file.swarm.grace)
    if file.swarm.grace <= file.swarm.heartbeat:
        expected = f"a duration above the heartbeat ({heartbeat})"
        document.fault(("swarm", "grace"), expected, grace, than=["heartbeat", "grace"])
    for key in ("operation_timeout", "endpoint_timeout", "join_timeout", "cancel_timeout"):
        if not getattr(file.retry, key):
            document.caution(("retry", key), 'every try fails at once; give it time, such as "30s"')
    wrong = any(fault.path.startswith("retry.") for fault in document.faults)
    if file.retry.initial_delay > file.retry.max_delay and not wrong:
        first = format_duration(file.retry.initial_delay)
        document.caution(("retry", "max_delay"), f"initial_delay ({first}) is longer than this")


def judge_budget(document: Document, checked: Checked) -> None:
    """Check the `budget` table, or add a notice if machines are rented without a budget."""
    budget, key_path = checked.file.budget, ("budget",)
    if document.has_fault(key_path):
        return
    if budget is None:
        _judge_missing_budget(document, checked)
    elif budget.per_hour is None and budget.total is None:
        hint = f"such as {BUDGET_EXAMPLE}"
        document.fault(key_path, "per_hour, total or both", "no limit", hint=hint)
    elif budget.margin is not None and budget.total is None:
        cause = "margin says how long before total the run stops, and there is no total"
        document.conflict((*key_path, "margin"), cause, "add total, or remove margin")


def _judge_missing_budget(document: Document, checked: Checked) -> None:
    for name, entry in checked.providers.items():
        # In TOML, a line below a plug-in's table is part of that table.
        argument = entry.arguments.get("budget")
        if isinstance(argument, dict) and argument.keys() & {"per_hour", "total"}:
            cause = "this is an argument of the plug-in, and does not limit the run"
            remedy = "for that, move it to the top of the file"
            document.notice(("providers", name, "budget"), f"{cause}; {remedy}")
    for path, group in checked.groups.items():
        if path in checked.lists:  # There a missing budget is an error.
            continue
        if group.is_used and kind_of(checked.providers[group.provider].kind).rents:
            if not document.has_fault_in(["budget"]):
                cause = "these machines cost money, and nothing limits the bill"
                remedy = f"write at the top of the file, in US dollars: {BUDGET_EXAMPLE}"
                document.notice((*path, "provider"), f"{cause}; {remedy}")
            return
