"""Builds the content of a `results_file`, in the way in which `results --json` builds its table."""

import json

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.results.series.printed import STEP
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobMetricsReader
from cluster_reconciler.actors.runs.manager.own_files import OwnRunFiles
from cluster_reconciler.actors.runs.manager.own_run import InProcessRunSource
from cluster_reconciler.actors.runtime.results_files import Folders


def build_results_file(files: OwnRunFiles, folders: Folders) -> bytes:
    """Build the JSON `results_file` that tells a pipeline step about the jobs before it.

    `folders` maps each of those jobs to the path at which the step finds the job's outputs.
    """
    source = InProcessRunSource(files)
    status = source.status(details=False)
    # Report each ended job's result, such as "succeeded", as its state.  The real state can lag
    # behind, because the next pipeline step starts before the job's machine is removed.
    nodes = (replace(job, state=job.result or job.state) for job in status.nodes)
    status = replace(status, nodes=tuple(nodes))
    judged = source.mark_stale_results(status)
    # If there are no jobs to list, remove all nodes from the status.  `summaries.table` would take
    # an empty list of names to mean all jobs.
    if not folders:
        judged = replace(judged, status=replace(judged.status, nodes=()))
    summaries = JobMetricsReader()
    numbers = summaries.table(judged, [*folders], source.files()).numbers
    # Add columns such as `loss.min` and `loss.max`, so that the next pipeline step can rank the
    # trials by their best values, as pruning does.
    extremes = [f"{name}.{end}" for name in numbers if name != STEP for end in ("min", "max")]
    table = summaries.table(judged, [*folders], source.files(), extremes)
    rows = (row | {str(table.folder): folders[str(row["node"])]} for row in table.rows)
    table = replace(table, rows=tuple(rows), moved={})
    return json.dumps(msgspec.to_builtins(table)).encode() + b"\n"
