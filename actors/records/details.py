"""Fills in the parts of a job's record that come from its origin and from its fetched folder."""

from msgspec.structs import replace

from cluster_reconciler.actors.records.contents import SAMPLED, digest_of
from cluster_reconciler.actors.records.homes import relative
from cluster_reconciler.actors.records.summary import read_summary
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.records import JobRecord


def with_origin(job: JobRecord, origin: origins.Origin, project: str) -> JobRecord:
    """Return the record with the command and settings of `origin`, whose secrets are masked."""
    return replace(
        job,
        began_at=origin.began_at,
        provider=origin.provider,
        image=origin.image,
        setup=origin.setup,
        command=origin.command,
        args=origin.args,
        env=origin.env,
        env_file=tuple(relative(path, project) for path in origin.env_file),
        inputs={name: relative(path, project) for name, path in origin.inputs.items()},
        count=origin.count,
        source=relative(origin.source, project),
        commit=origin.commit.id if origin.commit else "",
        is_dirty=bool(origin.commit and origin.commit.is_dirty),
    )


def with_folder(job: JobRecord, folder: str | None, summary: str, *, in_workdir: bool) -> JobRecord:
    """Return the record with the digest and numbers of its outputs, which are now in `folder`."""
    if folder is None:
        fault = summary and f"{summary} is missing"
        return replace(
            job, fetched_at=None, files="", result_id="", numbers={}, summary_fault=fault
        )
    origin, files = origins.read(folder), digest_of(folder)
    # A fetch compares large files itself, and keeps the earlier ids if nothing differs.
    first_fetch = origin.ids[-1] if origin else ""
    job = replace(
        job,
        fetched_at=origin.fetched_at if origin else job.ended_at,
        files=files,
        result_id=first_fetch if files.startswith(SAMPLED) else files,
    )
    if not summary:
        return job
    # From a folder that outlasts the job, the file of an earlier run is fetched too.
    found = read_summary(folder, summary, job.began_at if in_workdir else None)
    return replace(job, numbers=found.numbers, summary_fault=found.fault)
