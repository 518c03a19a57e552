"""Loads a shape file with the `--provider` that its run remembers."""

from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.client.selection import matches_run_name_or_id
from cluster_reconciler.actors.runs.control.run_dir.controlled import runs_on_controllers
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path, declared_name
from cluster_reconciler.actors.runs.shape_files.faults import Notice
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading, load
from cluster_reconciler.actors.runs.shape_files.syntax.reading import Opener
from cluster_reconciler.executors.support.text import printable


def provider_option_of_active_run(file: str, run: str | None = None) -> str:
    """Return the `--provider` of the shape file's run, if that has not ended, or else "".

    `run` is the value of `--run`.  The file is not loaded, since it may be valid only with that
    provider.
    """
    return next(_provider_options_of_runs(file, run), "")


def _provider_options_of_runs(file: str, run: str | None) -> Iterator[str]:
    """Yield the `--provider` option with which each active run of this shape file was started."""
    for folder in active_run_folders():
        origin = folder.origin()
        if not origin.default_provider:
            continue
        path = Path(canonical_path(file))
        is_beside = any(path.parent == known.parent for known in origin.files)
        has_its_name = is_beside and origin.name and origin.name == declared_name(path)
        if matches_run_name_or_id(folder, run) if run else path in origin.files or has_its_name:
            yield origin.default_provider
    for remote in runs_on_controllers():
        if (
            remote.is_open
            and remote.default_provider
            and remote.has_shape_file(canonical_path(file))
        ):
            yield remote.default_provider


def load_shape_with_provider(
    file: str,
    provider: str | None = None,
    *,
    run: str | None = None,
    starts: bool = False,
    checks_staleness: bool = False,
    advises: bool = True,
    opener: Opener | None = None,
) -> Loading:
    """Load a shape file, with `provider` for the groups that name none.

    If `provider` is not given and the file's run has not ended, use the `--provider` with which
    that run was started, and add a notice.  `run` is the value of `--run`.
    """
    kept = "" if provider else provider_option_of_active_run(file, run)
    loading = load(
        file,
        starts=starts,
        checks_staleness=checks_staleness,
        provider=provider or kept,
        advises=advises,
        opener=opener,
    )
    if not kept:
        return loading
    notice = Notice(
        file, printable(f"this file's run was started with --provider {kept}, which still applies")
    )
    return replace(loading, cautions=(*loading.cautions, notice))
