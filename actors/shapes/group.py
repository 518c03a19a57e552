"""`Group`: a group written in Python, with the keys, defaults and checks of a shape file."""

import os
import warnings
from abc import ABC
from collections.abc import Mapping, Sequence
from datetime import timedelta
from numbers import Integral, Real
from typing import TYPE_CHECKING, TypeVar, Unpack

from msgspec import Struct
from msgspec.structs import fields, replace

from cluster_reconciler.actors.shapes.checks.each_provider import CheckedOnEach
from cluster_reconciler.actors.shapes.checks.inputs import judge_inputs, judge_requirements
from cluster_reconciler.actors.shapes.checks.jobs import (
    judge_copies,
    judge_jobs,
    judge_output_folders,
)
from cluster_reconciler.actors.shapes.checks.kind_choice import with_chosen_kinds
from cluster_reconciler.actors.shapes.checks.provider_lists import judge_lists
from cluster_reconciler.actors.shapes.checks.rules import judge_groups
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import (
    Caution,
    Fault,
    LoggedNotice,
    ShapeFileError,
    format_path,
)
from cluster_reconciler.actors.shapes.schema.group_keys import GroupKeys
from cluster_reconciler.actors.shapes.schema.group_spec import spec_of
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import BUILT_IN
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.redaction.secret_words import line_without_secrets
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages import RunNodeGroupSpec

_FILE = "Group"
_Finding = TypeVar("_Finding", Fault, Caution)

if TYPE_CHECKING:
    from cluster_reconciler.executors.kinds.group_keys import KindKeys

    class _Keys(GroupKeys, KindKeys): ...

    class Group(RunNodeGroupSpec, frozen=True):
        """Defines a group of nodes in Python, as `[groups.NAME]` does in a shape file."""

        def __init__(self, name: str, **keys: Unpack[_Keys]) -> None: ...

else:
    # A subclass of a Struct can have no constructor, and would not equal the cluster's own copy.
    class Group(ABC):  # noqa: B024  # for `register`
        """Defines a group of nodes, with the same settings as `[groups.NAME]` in a shape file.

            Group("worker", count=3, command="python3 serve.py", ready={"output": "listening"})

        The call returns a plain `RunNodeGroupSpec`.  Relative paths begin at the current folder.
        Faults raise `ShapeFileError`, and probable mistakes give a `UserWarning` or are logged.
        """

        def __new__(cls, name: str, **keys: object) -> RunNodeGroupSpec:
            """Validate the group's settings, and return them as a `RunNodeGroupSpec`."""
            return _checked_spec(name, keys)

    Group.register(RunNodeGroupSpec)


def _checked_spec(name: object, keys: Mapping[str, object]) -> RunNodeGroupSpec:
    if not isinstance(name, str):
        raise TypeError(f"the first argument of Group is its name, found {name!r}")
    document = Document(_FILE, folder_name="the current folder")
    document.tree = as_written({"groups": {name: keys}}, (), document.positions)
    each = CheckedOnEach(document, _check)
    document = each.document
    judge_lists(each, is_whole=False)
    judge_copies(document, each.first, starts=False, is_whole=False)
    cautions = [_in_the_call(finding, name) for finding in document.cautions]
    if document.faults:
        faults = (replace(f, found=line_without_secrets(f.found, "")) for f in document.faults)
        raise ShapeFileError((_in_the_call(finding, name) for finding in faults), cautions)
    for finding in cautions:
        text = f"{finding.file}: {finding.path}: {finding.text}"
        if isinstance(finding, LoggedNotice):
            logger.warning("{}", text)
        else:
            warnings.warn(text, stacklevel=3)
    [path] = each.first.groups
    return each.spec(path, _spec_on)


def _spec_on(group: GroupTable, provider: ProviderEntry) -> RunNodeGroupSpec:
    return spec_of(_FILE, group, provider, knows_kind=provider.kind in BUILT_IN)


def _check(unchecked: Document) -> tuple[Document, Checked]:
    document, checked = with_chosen_kinds(unchecked, _judge, lambda _: ())
    judge_output_folders(document, checked, refuses=False, is_stored=lambda: False)
    judge_inputs(document, checked, takes_over=lambda: False)
    judge_requirements(document, checked, is_needed=True)
    return document, checked


def _judge(document: Document, checked: Checked) -> None:
    judge_groups(document, checked)
    judge_jobs(document, checked, is_whole=False)


def as_written(value: object, path: Path, positions: dict[Path, int]) -> object:
    """Convert an argument of `Group(...)` to plain dicts, lists and scalars, so that it can be
    validated like a parsed shape file.

    The checks use `positions` to tell which keys were set, so each key's path is added there with a
    dummy offset.
    """
    positions[path] = 0
    if isinstance(value, Struct):
        given = ((field, getattr(value, field.name)) for field in fields(value))
        value = {field.name: item for field, item in given if item != field.default}
    if isinstance(value, Mapping):
        return {_text(k): as_written(v, (*path, _text(k)), positions) for k, v in value.items()}
    if isinstance(value, str | os.PathLike):
        return _text(os.fsdecode(value))
    if isinstance(value, Sequence) and not isinstance(value, bytes):
        return [as_written(item, (*path, n), positions) for n, item in enumerate(value)]
    if not isinstance(value, bool) and isinstance(value, Real):  # Such as the numbers of NumPy.
        return int(value) if isinstance(value, Integral) else float(value)
    return value.total_seconds() if isinstance(value, timedelta) else value


def _text(value: object) -> str:
    """Convert a value to a plain `str`.  A `(str, Enum)` member gives its value, not its name."""
    return str.__str__(value) if isinstance(value, str) else str(value)


def _in_the_call(finding: _Finding, name: str) -> _Finding:
    """Make a validation error or warning point at the Python call `Group(name, ...)`, instead of at
    a line in a shape file.
    """
    path = finding.path.removeprefix(f"{format_path(('groups', _text(name)))}.")
    return replace(finding, file=f"Group({quoted(name)})", path=path, line=None, column=None)
