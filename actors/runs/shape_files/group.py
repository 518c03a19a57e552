"""`Group`: a group written in Python, with the keys, defaults and checks of a shape file."""

import os
import warnings
from abc import ABC
from collections.abc import Mapping, Sequence
from datetime import timedelta
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any, Unpack, cast

from msgspec import Struct
from msgspec.structs import fields, replace

from cluster_reconciler.actors.runs.shape_files.checks.each_provider import CheckedPerProvider
from cluster_reconciler.actors.runs.shape_files.checks.inputs import (
    check_inputs,
    check_requirements,
)
from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    check_copied_files,
    check_jobs,
    check_output_folders,
    check_uncopied_paths,
)
from cluster_reconciler.actors.runs.shape_files.checks.provider_lists import check_provider_lists
from cluster_reconciler.actors.runs.shape_files.checks.rules import check_groups
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import (
    Caution,
    Fault,
    Hazard,
    LoggedNotice,
    ShapeFileError,
    format_key_path,
)
from cluster_reconciler.actors.runs.shape_files.hazards import remember_hazards
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import GroupKeys
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import spec_of
from cluster_reconciler.actors.runs.shape_files.schema.job_default import implied_job
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds import BUILT_IN
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.redaction.secret_words import line_without_secrets
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages import ClusterShape, Lifecycle, RunId, RunNodeGroupSpec
from cluster_reconciler.messages.default_kind import DefaultRestart, as_default_job

_FILE = "Group"

if TYPE_CHECKING:
    from cluster_reconciler.executors.kinds.group_keys import KindKeys

    class _GroupArguments(GroupKeys, KindKeys): ...

    class Group(RunNodeGroupSpec, frozen=True):
        """Defines a group of nodes in Python, as `[groups.NAME]` does in a shape file."""

        def __init__(self, name: str, **keys: Unpack[_GroupArguments]) -> None: ...

else:
    # At run time, `Group` does not inherit from `RunNodeGroupSpec`.  msgspec forbids a custom
    # constructor in such a subclass, and its instances would never equal a plain spec.
    class Group(ABC):  # noqa: B024  # for `register`
        """Defines a group of nodes, with the same settings as `[groups.NAME]` in a shape file.

            Group("worker", count=3, command="python3 serve.py", ready={"output": "listening"})

        The call returns a plain `RunNodeGroupSpec`.  Relative paths begin at the current folder.
        Faults raise `ShapeFileError`, and probable mistakes give a `UserWarning` or are logged.
        A hazard refuses the start of a new run with this group.
        """

        def __new__(cls, name: str, **keys: object) -> RunNodeGroupSpec:
            """Validate the group's settings, and return them as a `RunNodeGroupSpec`."""
            return _build_group_spec(name, keys)

    Group.register(RunNodeGroupSpec)


def _build_group_spec(name: object, keys: Mapping[str, object]) -> RunNodeGroupSpec:
    """Validate the arguments of `Group(...)`, and return the group's spec.

    Raises ShapeFileError for invalid settings.
    """
    if not isinstance(name, str):
        raise TypeError(f"the first argument of Group (its name) must be a string, found {name!r}")
    if "allow" in keys:
        raise TypeError("`allow` applies to the whole run; pass it to `Cluster.start` or `up`")
    document = Document(_FILE, folder_name="the current folder")
    document.tree = to_plain_data({"groups": {name: keys}}, (), document.positions)
    each = CheckedPerProvider(document, _check_group_document)
    document = each.document
    check_provider_lists(each, is_whole=False)
    check_copied_files(document, each.first, starts=False, is_whole=False)
    if document.faults:
        cautions = [_point_at_python_call(finding, name) for finding in document.cautions]
        faults = (replace(f, found=line_without_secrets(f.found, "")) for f in document.faults)
        raise ShapeFileError((_point_at_python_call(finding, name) for finding in faults), cautions)
    [path] = each.first.groups
    spec = each.build_group_spec(path, _spec_on_provider)
    check_uncopied_paths(document, each.first, ClusterShape(RunId(0), 1, (spec,)), starts=False)
    findings = [_point_at_python_call(caution, name) for caution in document.cautions]
    remember_hazards(spec, [each for each in findings if isinstance(each, Hazard)])
    # Log the hazards too, since no start learns of them if the program edits the spec.
    for finding in findings:
        text = f"{finding.file}: {finding.path}: {finding.text}"
        if isinstance(finding, LoggedNotice):
            logger.warning("{}", text)
        else:
            warnings.warn(text, stacklevel=3)
    return as_default_job(spec) if each.first.default_kinds else spec


def _spec_on_provider(group: GroupTable, provider: ProviderEntry) -> RunNodeGroupSpec:
    """Convert the settings of a `Group(...)` call to the spec that runs on this provider."""
    return spec_of(_FILE, group, provider, knows_kind=provider.kind in BUILT_IN)


def _check_group_document(unchecked: Document) -> tuple[Document, CheckedFile]:
    """Validate the arguments of `Group(...)`, which `unchecked` holds as a one-group shape file.

    Return a copy of the document with the errors and warnings added, and the valid settings.
    """
    document = unchecked.copy_for_check()
    checked = CheckedFile(document)
    check_groups(document, checked)
    check_jobs(document, checked, is_whole=False)
    check_output_folders(document, checked, refuses=False, is_stored=lambda: False)
    check_inputs(document, checked, takes_over=lambda: False)
    check_requirements(document, checked, is_needed=True)
    return document, checked


def to_plain_data(value: object, path: Path, positions: dict[Path, int]) -> object:
    """Convert an argument of `Group(...)` to plain dicts, lists and scalars, so that it can be
    validated like a parsed shape file.

    The checks use `positions` to tell which keys were set, so each key's path is added there with a
    dummy offset.
    """
    positions[path] = 0
    boot = _field_of(value, "boot")
    if isinstance(value, Struct):
        given = ((field, getattr(value, field.name)) for field in fields(value))
        value = {field.name: item for field, item in given if item != field.default}
        # A shape file has no key for this mark, since all of its services get it.
        value.pop("rolls_by_default", None)
    if isinstance(value, Mapping):
        table = {
            _plain_str(k): to_plain_data(v, (*path, _plain_str(k)), positions)
            for k, v in value.items()
            if v is not DefaultRestart.JOB
        }
        # A `Lifecycle` always states its kind, but its default of `restart` was left out above.
        lifecycle = _field_of(boot, "lifecycle")
        if (
            isinstance(lifecycle, Lifecycle)
            and not lifecycle.is_job
            and implied_job(table) == "results"
        ):
            cast("dict[str, Any]", table["boot"])["lifecycle"]["restart"] = "always"
        return table
    if isinstance(value, str | os.PathLike):
        return _plain_str(os.fsdecode(value))
    if isinstance(value, Sequence) and not isinstance(value, bytes):
        return [to_plain_data(item, (*path, n), positions) for n, item in enumerate(value)]
    # Convert other numeric types, such as NumPy's, to built-in ones.
    if not isinstance(value, bool) and isinstance(value, Real):
        return int(value) if isinstance(value, Integral) else float(value)
    return value.total_seconds() if isinstance(value, timedelta) else value


def _field_of(value: object, name: str) -> object:
    """Return a field of a struct or an item of a mapping, or None if there is none."""
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _plain_str(value: object) -> str:
    """Convert a value to a plain `str`.  A `(str, Enum)` member gives its value, not its name."""
    return str.__str__(value) if isinstance(value, str) else str(value)


def _point_at_python_call[Finding: (Fault, Caution)](finding: Finding, name: str) -> Finding:
    """Make a validation error or warning point at the Python call `Group(name, ...)`, instead of at
    a line in a shape file.
    """
    path = finding.path.removeprefix(f"{format_key_path(('groups', _plain_str(name)))}.")
    return replace(finding, file=f"Group({quoted(name)})", path=path, line=None, column=None)
