"""Conformance tests (laws) for `FetchesOutputs`.  A failure shows the law's docstring."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import Struct

from cluster_reconciler.executors.conformance.subject import LawBroken, require
from cluster_reconciler.executors.conformance.trial import Lease, Trial, skip_unless
from cluster_reconciler.messages import Fetched, Fetching, Lifecycle, NotFetched


def law_outputs_are_fetched(trial: Trial) -> None:
    """All outputs must be downloaded when Fetched is returned, as the machine is then deleted."""
    names = "model.pt", "runs/a.json", "logs/deep/b", "runs/c.txt", "step-9"
    files = "; ".join(f"echo {name} > {name}" for name in names)
    command = f"mkdir -p runs logs/deep; {files}; ln -s step-9 latest; exit 3"
    with temporary_project_folder(trial) as home:
        job = _run_job(trial, home, command, "model.pt", "runs/*.json", "logs", "latest")
        job.fetch_or_fail()
        for name, text in (*zip(names[:3], names, strict=False), ("latest", "step-9")):
            require(
                read_text_if_exists(job.folder / name) == text,
                f"{name} has not arrived with its content",
            )
        require(not (job.folder / "runs/c.txt").exists(), "runs/*.json has also brought runs/c.txt")


def law_a_missing_output_is_named(trial: Trial) -> None:
    """Output paths that match nothing must be reported as missing, and the others downloaded."""
    with temporary_project_folder(trial) as home:
        job = _run_job(trial, home, "echo new > model.pt", "absent", "model.pt", "*.none")
        missing = job.fetch_or_fail().missing
        require(
            {*missing} == {"absent", "*.none"},
            f"expected `absent` and `*.none` to be reported as missing, found {missing}",
        )
        require(
            read_text_if_exists(job.folder / "model.pt") == "new",
            "the output that exists has not arrived",
        )


def law_earlier_outputs_are_never_overwritten(trial: Trial) -> None:
    """A second run must not destroy the results of the first, also if its fetch is repeated."""
    with temporary_project_folder(trial) as home:
        job = _run_job(trial, home, "echo new > model.pt", "model.pt")
        job.folder.mkdir(parents=True)
        (job.folder / "model.pt").write_text("old\n")
        earlier = job.fetch_or_fail().earlier
        require(earlier, "the folder had other content, but Fetched.earlier names no place")
        job.fetch_or_fail()
        require(
            read_text_if_exists(Path(earlier, "model.pt")) == "old",
            f"the old model.pt is not in {earlier}",
        )
        require(
            read_text_if_exists(job.folder / "model.pt") == "new",
            "the new model.pt is not in the folder",
        )


def law_no_output_leads_out_of_its_folder(trial: Trial) -> None:
    """A downloaded symlink must not point outside its folder, or writes could reach other files."""
    with temporary_project_folder(trial) as home:
        (user_file := home / "own").write_text("mine\n")
        links = f"ln -s {shlex.quote(str(user_file))} logs/far; ln -s ../../../own logs/up"
        job = _run_job(trial, home, f"mkdir -p logs; echo new > logs/a; {links}", "logs")
        job.try_fetch()
        fetched = job.folder.rglob("*")
        away = [path.name for path in fetched if not path.resolve().is_relative_to(job.folder)]
        require(not away, f"the fetched links {away} lead out of the folder")
        others = {path.name for path in home.iterdir()} - {"own", "outputs"}
        require(
            not others and read_text_if_exists(user_file) == "mine",
            "the fetch has written outside its folder",
        )


class EndedJob(Struct, frozen=True):
    """A test job whose command has ended, and whose outputs can be fetched."""

    trial: Trial
    lease: Lease
    paths: tuple[str, ...]
    folder: Path

    def try_fetch(self) -> Fetched | NotFetched:
        """Download the job's outputs, and return whether that has succeeded as `Fetched` or
        `NotFetched`.
        """

        def poll_fetch() -> list[Fetched | NotFetched]:
            asked = self.lease.identity, self.lease.facts, self.paths, str(self.folder)
            state = self.trial.call("fetch_outputs", *asked)
            return [] if isinstance(state, Fetching) else [state]

        return self.trial.poll_until(poll_fetch, "fetch_outputs keeps answering Fetching")[0]

    def fetch_or_fail(self) -> Fetched:
        """Fetch the job's outputs, and raise LawBroken unless that succeeds."""
        if isinstance(answer := self.try_fetch(), NotFetched):
            raise LawBroken(
                "the job's outputs exist on the machine, but the provider's `fetch_outputs` did "
                f"not download them; it returned {answer}"
            )
        return answer


@contextmanager
def temporary_project_folder(trial: Trial) -> Iterator[Path]:
    """Yield a temporary folder that plays the role of the user's project folder in a check."""
    skip_unless(trial.capabilities.outputs is not None, "does not implement FetchesOutputs")
    with TemporaryDirectory(prefix=trial.word, ignore_cleanup_errors=True) as folder:
        yield Path(folder).resolve()


def _run_job(trial: Trial, home: Path, command: str, *paths: str) -> EndedJob:
    """Run a test job to its end on a new machine, without yet fetching its outputs, `paths`."""
    lifecycle = Lifecycle("never", outputs=paths, outputs_to=str(home / "outputs"))
    lease = trial.create_reusable_machine(command, lifecycle)
    trial.run_command_to_end(lease, 1)
    return EndedJob(trial, lease, paths, home / "outputs" / lease.identity.node)


def read_text_if_exists(file: Path) -> str | None:
    """Return the file's stripped text, or None if there is no such file."""
    return file.read_text(errors="replace").strip() if file.is_file() else None
