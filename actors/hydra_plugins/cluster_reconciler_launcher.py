"""`hydra/launcher=cluster_reconciler`: runs each job of Hydra's `--multirun` as a call.

Every Hydra program imports this module, so the rest of the package is imported only for a launch.
The folder must have no `__init__.py`, which would hide the plug-ins of other packages.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import as_completed
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from hydra import version
from hydra._internal.callbacks import Callbacks
from hydra.core.config_store import ConfigStore
from hydra.core.hydra_config import HydraConfig
from hydra.core.utils import (
    JobReturn,
    JobRuntime,
    JobStatus,
    configure_log,
    filter_overrides,
    run_job,
    setup_globals,
)
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext, TaskFunction
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.basecontainer import BaseContainer
from omegaconf.errors import OmegaConfBaseException

if TYPE_CHECKING:
    from cluster_reconciler import ClusterExecutor
    from cluster_reconciler.actors.functions.follower import CallFuture

FOLDER = "hydra-job"
"""The name of Hydra's output folder on a node."""
_OWN_RESOLVERS = frozenset({"now", "hydra", "python_version"})
_COMMON_KEYS = "name", "resume", "parallel", "gpu", "provider", "python", "setup", "copy"

log = logging.getLogger(__name__)

ConfigStore.instance().store(
    group="hydra/launcher",
    name="cluster_reconciler",
    node={"_target_": f"{__name__}.ClusterLauncher", **dict.fromkeys(_COMMON_KEYS)},
    provider="cluster-reconciler",
)


class ClusterLauncher(Launcher):  # type: ignore[misc]
    """Launches Hydra's jobs on a `ClusterExecutor`, whose arguments are the launcher's settings."""

    def __init__(self, **settings: object) -> None:
        """Keep the settings.  The run starts with the first batch of jobs."""
        self._settings: dict[str, Any] = {
            key: OmegaConf.to_object(value) if OmegaConf.is_config(value) else value
            for key, value in settings.items()
            if value is not None
        }
        outputs = self._settings.get("outputs", [])
        self._settings["outputs"] = [FOLDER, *([outputs] if isinstance(outputs, str) else outputs)]
        self._pool: ClusterExecutor | None = None

    def setup(
        self, *, hydra_context: HydraContext, task_function: TaskFunction, config: DictConfig
    ) -> None:
        """Receive the program's function and configuration from Hydra."""
        self._context, self._task, self._config = hydra_context, task_function, config

    def launch(
        self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int
    ) -> Sequence[JobReturn]:
        """Run a batch of jobs, and return their outcomes in order."""
        from cluster_reconciler import ClusterExecutor  # noqa: PLC0415

        setup_globals()
        configure_log(self._config.hydra.hydra_logging, self._config.hydra.verbose)
        # All batches share the machines and the budget.  The executor ends with the program.
        pool = self._pool = self._pool or ClusterExecutor(**self._settings)
        log.info("Launching %d jobs in the run %s", len(job_overrides), pool.run.name)
        function, jobs = _job_function(self._task), {}
        try:
            for number, overrides in enumerate(job_overrides, initial_job_idx):
                config = self._context.config_loader.load_sweep_config(self._config, [*overrides])
                config.hydra.job.id = config.hydra.job.num = number
                sent = _for_a_node(config)
                future = pool.submit(function, sent, [*_targets_in(deepcopy(sent))])
                jobs[future] = _job_of(config)
            for done in cast("Iterator[CallFuture[object]]", as_completed(jobs)):
                job = jobs[done]
                try:
                    job.return_value, job.status = done.result(), JobStatus.COMPLETED
                except Exception as error:  # noqa: BLE001 - the sweeper raises it
                    job.return_value, job.status = error, JobStatus.FAILED
                settings = " ".join(filter_overrides(job.overrides))
                log.info("%s %s: %s", done.node, job.status.name.lower(), settings)
                if done.outputs:
                    _link_folder(Path(done.outputs, FOLDER), job.working_dir)
        except BaseException as error:
            pool.__exit__(type(error), error, error.__traceback__)
            raise
        return [*jobs.values()]


def _job_function(task: TaskFunction) -> Callable[[DictConfig, list[str]], object]:
    """Return the function that runs one job on a node.

    A nested function is pickled with its code, so the node needs Hydra but not this package.
    """
    base = str(version.getbase())
    resolvers = {
        name: resolver
        for name, resolver in BaseContainer._resolvers.items()
        if not (name in _OWN_RESOLVERS or name.startswith("oc."))
    }

    def job(config: DictConfig, _targets: list[str]) -> object:
        version.setbase(base)
        setup_globals()
        BaseContainer._resolvers.update(resolvers)
        JobRuntime.instance().set("name", config.hydra.job.name)
        config.hydra.runtime.cwd = os.getcwd()
        context = HydraContext(config_loader=None, callbacks=Callbacks(config))
        return run_job(task, config, "hydra.sweep.dir", "hydra.sweep.subdir", context).return_value

    return job


def _for_a_node(config: DictConfig) -> DictConfig:
    """Return a job's configuration without what differs between starts, so that it can resume.

    That also keeps a provider's credentials from the node.
    """
    config = deepcopy(config)
    own = config.hydra
    own.sweep.dir, own.sweep.subdir, own.runtime.cwd = FOLDER, "", ""
    own.launcher, own.sweeper, own.overrides.hydra, own.runtime.config_sources = {}, {}, [], []
    if "${now:" not in OmegaConf.to_yaml(_without_hydra(config)):
        OmegaConf.get_cache(config).pop("now", None)
    return config


def _targets_in(config: Any) -> Iterator[str]:  # noqa: ANN401
    """Yield each interpolated `_target_` in full, so that the call and its key get that module.

    No other value is resolved, because resolvers are meant to run on the node.
    """
    for key in config if OmegaConf.is_dict(config) else range(len(config)):
        with suppress(OmegaConfBaseException):  # The job may never use this value.
            if OmegaConf.is_interpolation(config, key):
                if key == "_target_" and isinstance(target := config[key], str):
                    yield target
            elif OmegaConf.is_config(config[key]):
                yield from _targets_in(config[key])


def _without_hydra(config: DictConfig) -> DictConfig:
    config = deepcopy(config)
    with open_dict(config):
        del config["hydra"]
    return config


def _job_of(config: DictConfig) -> JobReturn:
    """Return what a sweeper wants to know about a job, apart from its outcome."""
    current, own = HydraConfig.instance(), config.hydra
    before = current.cfg
    current.set_config(config)  # The folder's name may use `${hydra:...}`.
    try:
        return JobReturn(
            overrides=[*own.overrides.task],
            cfg=_without_hydra(config),
            hydra_cfg=current.cfg,
            working_dir=os.path.join(str(own.sweep.dir), str(own.sweep.subdir)),
            task_name=own.job.name,
        )
    finally:
        current.cfg = before


def _link_folder(fetched: Path, target: str) -> None:
    """Make a job's fetched files appear where Hydra's own launcher would have written them."""

    def link(source: str, name: str) -> None:
        Path(name).unlink(missing_ok=True)  # It may be a link to an earlier result.
        try:
            os.link(source, name)
        except OSError:
            shutil.copy2(source, name)

    try:
        if fetched.is_dir() and not fetched.is_symlink():
            shutil.copytree(fetched, target, symlinks=True, copy_function=link, dirs_exist_ok=True)
    except OSError as error:
        log.warning("%s is incomplete: %s; the job's files are in %s", target, error, fetched)
