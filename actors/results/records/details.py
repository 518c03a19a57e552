"""Fills in the parts of a job's record that come from its origin and from its fetched folder."""

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import SAMPLED, with_file_listing
from cluster_reconciler.actors.results.records.homes import absolute_path, relative_if_inside
from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.actors.results.records.summary import (
    Mask,
    Summary,
    SummaryReader,
    with_summary,
)
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.redaction.secret_references import MASK
from cluster_reconciler.messages.records import JobRecord

TEXTS_HIDDEN = "the job's secrets were unknown when it was recorded, so its texts are hidden"


def with_origin(job: JobRecord, origin: origins.Origin, project: str) -> JobRecord:
    """Return the job's record with the command, settings and Git commit from `origin`.

    An `Origin` describes what produced a folder of outputs, and contains no secrets.
    """
    return replace(
        job,
        began_at=origin.began_at,
        provider=origin.provider,
        image=origin.image,
        setup=origin.setup,
        command=origin.command,
        args=origin.args,
        env=origin.env,
        env_file=tuple(relative_if_inside(path, project) for path in origin.env_file),
        inputs={name: relative_if_inside(path, project) for name, path in origin.inputs.items()},
        count=origin.count,
        source=relative_if_inside(origin.source, project),
        commit=origin.commit.id if origin.commit else "",
        is_dirty=bool(origin.commit and origin.commit.is_dirty),
    )


def with_outputs_and_metrics(
    job: JobRecord, folder: str | None, summary: str, *, in_workdir: bool, mask: Mask = str
) -> JobRecord:
    """Return the job's record with a hash of its outputs, and the metrics that the job reported.

    `folder` holds the outputs, or is None if they are gone.  `summary` names the metrics file in
    it.  With `in_workdir`, a file older than the job is rejected.  `mask` redacts secrets.
    """
    if folder is None:
        fault = summary and f"{summary} is missing"
        job = replace(job, files="", listed=(), file_count=0)
        return with_summary(replace(job, fetched_at=None, result_id=""), Summary(fault=fault))
    origin = origins.read(folder)
    job = with_file_listing(job, folder, mask)
    # For a large result, `job.files` hashes only samples of the data, so it is not a reliable id.
    # Use the full digest instead or, if there is none, the id of the files' first download.
    as_fetched = (origin.digest or origin.ids[-1]) if origin else ""
    job = replace(
        job,
        fetched_at=origin.fetched_at if origin else job.ended_at,
        result_id=as_fetched if job.files.startswith(SAMPLED) else job.files,
    )
    if not summary:
        return job
    # Reject a summary older than the job, because a `workdir` may hold an earlier run's file.
    not_before = job.began_at if in_workdir else None
    is_cut = job.outcome != "succeeded"
    retried_at = job.began_at if job.is_retry_in_place or job.made_from.checkpoint else None
    found = SummaryReader().read(
        folder,
        summary,
        not_before,
        mask,
        is_growing=is_cut,
        retried_at=retried_at,
        was_absent=summary == job.absent_summary
        or bool(origin and origin.was_absent_at_start(summary)),
    )
    return with_summary(replace(job, summary=summary if found.series else ""), found)


def mask_text_values(job: JobRecord) -> JobRecord:
    """Hide every text value of the record's summary, for a job whose secrets are unknown."""
    texts = {name: MASK for name, cell in job.numbers.items() if isinstance(cell, str)}
    return replace(job, numbers=job.numbers | texts, summary_fault=TEXTS_HIDDEN) if texts else job


def rebuild_outputs_origin(job: JobRecord, start: RecordedStart) -> origins.Origin:
    """Rebuild the metadata that says which job an outputs folder came from, using the job's record.

    It is stored in an extended attribute, which `cp -r` does not copy.
    """
    return origins.Origin(
        ids=(job.fetch,),
        run=job.run,
        run_id=start.record.run_id,
        file=start.file,
        node=job.node,
        attempt=job.attempt,
        fetched_at=job.fetched_at or job.checkpoint_at or job.ended_at or start.record.began_at,
        began_at=job.began_at,
        exit_code=job.exit_code,
        provider=job.provider,
        image=job.image,
        setup=job.setup,
        command=job.command,
        args=job.args,
        env=job.env,
        env_file=tuple(absolute_path(path, start.project) for path in job.env_file),
        inputs={name: absolute_path(path, start.project) for name, path in job.inputs.items()},
        count=job.count,
        source=absolute_path(job.source, start.project),
        code=job.made_from.code or "",
        commit=origins.Commit(job.commit, job.is_dirty) if job.commit else None,
        values=job.values,
        digest=job.result_id if job.result_id.startswith(origins.DIGEST_PREFIX) else "",
    )
