"""Chooses between a built-in kind and an installed plug-in of the same name.

A provider of a stored run keeps the kind that created its machines.  Any other provider uses the
built-in kind, unless only the plug-in accepts its configuration.
"""

from collections.abc import Callable, Container

from cluster_reconciler.actors.shapes.checks.values import CheckedFile
from cluster_reconciler.actors.shapes.schema.keys import ShapeFile
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import LATER_BUILT_IN, PLUG_IN
from cluster_reconciler.executors.kinds.key import Path


def validate_and_resolve_kinds(
    unchecked: Document,
    judge: Callable[[Document, CheckedFile], None],
    stored_kinds: Callable[[ShapeFile], Container[tuple[str, str]]],
) -> tuple[Document, CheckedFile]:
    """Validate a shape file by calling `judge`.  Return a copy of the document with the errors and
    warnings added, and the settings that are valid.

    A provider's `kind` may name both a built-in provider and an installed plug-in.  The file is
    then validated both ways, and the plug-in is chosen only if it gives fewer errors.

    A run that already exists sticks with what it chose before.  `stored_kinds` returns those
    choices as `(provider name, kind)` pairs.
    """

    def validate(plug_ins: set[str]) -> tuple[Document, CheckedFile]:
        """Validate a copy of the shape file, treating the providers in `plug_ins` as plug-ins."""
        document = unchecked.copy_for_check()
        checked = CheckedFile(document, plug_ins)
        judge(document, checked)
        return document, checked

    document, checked = validate(set())
    kinds = {
        name: entry.kind
        for name, entry in checked.providers.items()
        if entry.kind in LATER_BUILT_IN
    }
    if not kinds:
        return document, checked
    from cluster_reconciler.executors.kinds.plug_in import installed_plug_ins  # noqa: PLC0415  # slow

    stored, offered = stored_kinds(checked.file), installed_plug_ins()
    plug_ins: set[str] = {name for name, kind in kinds.items() if (name, PLUG_IN + kind) in stored}
    if plug_ins:
        document, checked = validate(plug_ins)
    notices = {}
    for name, kind in kinds.items():
        if kind not in offered or name in plug_ins or (name, kind) in stored:
            continue
        advice = f'write kind = "{offered[kind]}" in [providers.{name}]'
        other, other_checked = validate(plug_ins | {name})
        if len(other.faults) < len(document.faults):
            refused = next(fault for fault in document.faults if fault not in other.faults)
            notices[name] = (
                f"the installed plug-in {kind} is used, because the built-in kind refuses "
                f"{refused.path}; correct that, or {advice}"
            )
            document, checked, plug_ins = other, other_checked, plug_ins | {name}
        else:
            notices[name] = f"the built-in kind {kind} is used; for the installed plug-in, {advice}"
    for name, text in notices.items():
        document.add_notice(_provider_key_path(checked, name), text)
    return document, checked


def _provider_key_path(checked: CheckedFile, provider: str) -> Path:
    """Return the key path at which the shape file defines this provider, or first uses it."""
    if provider in checked.file.providers:
        return "providers", provider
    return next((*path, "provider") for path, g in checked.groups.items() if g.provider == provider)
