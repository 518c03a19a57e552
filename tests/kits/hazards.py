"""Finds the hazards of a shape file, for the tests of the checks."""

from cluster_reconciler.actors.runs.shape_files.faults import Hazard
from cluster_reconciler.actors.runs.shape_files.shape_file import load


def hazards_of(file, **options):
    """Return the name and the text of each hazard that would stop a new run of a valid file."""
    loading = load(str(file), **options)
    assert not loading.faults, loading.faults
    return [(each.name, each.text) for each in loading.cautions if isinstance(each, Hazard)]
