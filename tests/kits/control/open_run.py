"""A whole reconciler in this process, with an open matrix in which many rows have succeeded."""

import threading
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import Mock

from msgspec.structs import replace

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.manager.run_identity import run_folder_of_file
from cluster_reconciler.actors.runs.manager.run_service import RunSettings
from cluster_reconciler.actors.runs.manager.supervisor import RunEnd, Supervisor
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    ReuseCandidate,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
    empty_stored_state,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runs.start.own_process import run_reconciler
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.messages.records import JobRecord
from tests.kits.waiting import DEADLINE_S, until

GROUP = """
open_matrix = true
parallel = 1
command = "echo $x > score"
restart = "never"
outputs = ["score"]
copy = "code"
inputs.data = "data"
"""


@contextmanager
def run_after(count):
    """Yield a function that adds a row as a client does, and waits for its success."""
    name, file = f"after{count}", Path(f"after{count}.toml").absolute()
    Path("code").mkdir(exist_ok=True)
    Path("code/train").touch()
    Path("data").touch()
    file.write_text(f'name = "{name}"\n[groups.{name}]{GROUP}')
    loaded, rows = load(str(file)).loaded, tuple({"x": f"old{n}"} for n in range(count))
    job = JobRecord(id="", group=name, node="", outcome="succeeded")
    done = tuple(
        ReuseCandidate(replace(job, node=f"{name}-{n}", attempt=n + 1, values=rows[n]), "")
        for n in range(count)
    )
    shape = loaded.shape.with_added_rows({name: rows})
    empty = replace(empty_stored_state(shape), next_attempt=count + 1)
    stored = decide_which_jobs_to_reuse(
        EarlierWork(empty, StateFileCompleteness.NEW, shape, done), datetime.now(UTC)
    ).stored
    RunStore(run_folder_of_file(loaded).store).write(stored)
    ended, caller = SimpleQueue(), Mock()
    listener = Mock(event=lambda event: event.kind == "destroyed" and ended.put(event.node))
    supervisor = Supervisor(RunSettings(file=str(file), background=True), listener)
    thread = threading.Thread(target=run_reconciler, args=[supervisor, caller])
    thread.start()

    def one_more(value):
        [node] = run.add_rows(name, [{"x": value}])
        assert ended.get(timeout=DEADLINE_S) == node
        assert run.jobs(node)[0].result == "succeeded"

    try:
        until(lambda: supervisor._events, supervisor.report)
        run = connect(name)
        one_more("first")
        yield one_more
    finally:
        supervisor.stop(RunEnd.COMPLETED)
        thread.join()
        supervisor.release()
        run_folder_of_file(loaded).remove()
