"""Builds the content of a `results_file`, in the way in which `results --json` builds its table."""

import json

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.summaries import Summaries
from cluster_reconciler.actors.numbers.printed import STEP
from cluster_reconciler.actors.runtime.results_files import Folders
from cluster_reconciler.actors.service.own_files import OwnRunFiles
from cluster_reconciler.actors.service.own_run import ClusterSource


def step_table(files: OwnRunFiles, folders: Folders) -> bytes:
    """Return the table of the ended jobs in `folders` as JSON, with the paths that a step sees."""
    source = ClusterSource(files)
    status = source.status(details=False)
    # A step does not wait until the machine of a success is gone.
    nodes = (replace(job, state=job.result or job.state) for job in status.nodes)
    status = replace(status, nodes=tuple(nodes))
    judged = source.judged(status)
    if not folders:  # Without any name, the table would have all jobs of the run.
        judged = replace(judged, status=replace(judged.status, nodes=()))
    summaries = Summaries()
    numbers = summaries.table(judged, [*folders], source.files()).numbers
    # A trial is pruned by its best value, so a step must be able to choose by that too.
    extremes = [f"{name}.{end}" for name in numbers if name != STEP for end in ("min", "max")]
    table = summaries.table(judged, [*folders], source.files(), extremes)
    rows = (row | {str(table.folder): folders[str(row["node"])]} for row in table.rows)
    table = replace(table, rows=tuple(rows), moved={})
    return json.dumps(msgspec.to_builtins(table)).encode() + b"\n"
