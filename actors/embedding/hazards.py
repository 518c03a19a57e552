"""Refuses the groups with hazards that a Python program passes to a cluster."""

import shlex
from collections.abc import Callable, Container, Iterator, Sequence

from msgspec import Struct

from cluster_reconciler.actors.runs.shape_files.faults import Hazard, ShapeFileError
from cluster_reconciler.actors.runs.shape_files.hazards import (
    Override,
    as_faults,
    remembered_hazards,
)
from cluster_reconciler.actors.runtime.shape_edits import with_kept_services
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.shell_code import IN_BACKGROUND, ends_in_background
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.default_kind import default_jobs_among
from cluster_reconciler.messages.spec_changes import COPY
from cluster_reconciler.messages.turns import checkpoint_conflict, parallel_conflict
from cluster_reconciler.messages.unedited import unedited_groups
lazy from cluster_reconciler.actors.runs.shape_files.checks import uploaded_secrets


class HazardGate(Struct, frozen=True):
    """The `Gate` that refuses what a program asks of its cluster, if that has a hazard."""

    allow: frozenset[HazardName]

    def check_shape(
        self,
        providers: Sequence[Provider],
        given: ClusterShape,
        running: Callable[[], Sequence[RunNodeGroupSpec]],
    ) -> None:
        """Raise ShapeFileError for the hazards of new or edited groups, and log the others."""
        hazards = [
            (group.group_id, hazard)
            for group in given.groups
            for hazard in _hazards_of(group)
            if hazard.name not in self.allow
        ]
        if not (hazards or self._uploading_groups(providers, given)):
            return
        present = running()
        shape = with_kept_services(given.canonical(), default_jobs_among(given.groups), present)
        edited = {group.group_id for group in shape.groups} - unedited_groups(present, shape.groups)
        if new := dict.fromkeys(hazard for name, hazard in hazards if name in edited):
            # Only a hazard of a shape file has a line.
            is_in_file = all(each.line for each in new)
            raise ShapeFileError(as_faults(new, Override.KEY if is_in_file else Override.ARGUMENT))
        self.check_uploads(providers, shape, edited)
        for hazard in dict.fromkeys(hazard for _, hazard in hazards):
            logger.warning("{}", hazard)

    def check_uploads(
        self, providers: Sequence[Provider], shape: ClusterShape, names: Container[str]
    ) -> None:
        """Raise ShapeFileError if the named groups would now send a secret to a rented machine."""
        uploading = self._uploading_groups(providers, shape)
        if groups := [group for group in uploading if group.group_id in names]:
            uploads = uploaded_secrets.find_secret_uploads("", groups, shape)
            if faults := as_faults((each.as_hazard() for each in uploads), Override.ARGUMENT):
                raise ShapeFileError(faults)

    def _uploading_groups(
        self, providers: Sequence[Provider], shape: ClusterShape
    ) -> list[RunNodeGroupSpec]:
        """Return the groups that send files to rented machines, unless secrets may go there."""
        if HazardName.EXPOSED_SECRET in self.allow:
            return []
        rented = {each.kind for each in providers if Capabilities.of(each).is_paid}
        return [
            group
            for group in shape.on_each_provider()
            if group.provider in rented and group.is_used
            if group.shape.options.get(COPY) or lifecycle_of(group).inputs
        ]


def _hazards_of(group: RunNodeGroupSpec) -> Sequence[Hazard]:
    """Return the hazards that validation has found, and those that even a hand-built spec shows."""
    found = remembered_hazards(group)
    names = {each.name for each in found}
    return [*found, *(each for each in _evident_hazards(group) if each.name not in names)]


def _evident_hazards(group: RunNodeGroupSpec) -> Iterator[Hazard]:
    """Yield the hazards that need no shape file and no access to the disk."""
    place = f"group {quoted(group.group_id)}"
    for boot in (alone.boot for alone in group.on_each_provider()):
        line = f"{boot.start_swactor_command} {shlex.join(boot.args)}"
        if boot.is_job and ends_in_background(line):
            yield Hazard(place, "; ".join(IN_BACKGROUND), name=HazardName.HIDDEN_FAILURE)
    if why := parallel_conflict(group) or checkpoint_conflict(group):
        yield Hazard(place, "; ".join(why), name=HazardName.SHARED_RESOURCE)
