"""Programs with real providers that end, or are killed, while their nodes run."""

import os
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    Group,
    JobsFailed,
    MachinesProvider,
    ProcessProvider,
    collect_garbage,
    list_runs,
    load_shape,
)
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.executors.providers.ec2.machines import Ec2Machines
from cluster_reconciler.executors.providers.state_dir import RENTALS, default_state_dir
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from tests.kits.clouds.ec2_kit import cloud_in, shape_of
from tests.kits.clouds.fake_ec2 import REGION
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import DEADLINE_S, until

HEAD = """
import os, sys, threading
from pathlib import Path
from cluster_reconciler import *
"""
JOB = """
here = os.getcwd()
command = f"echo >> {here}/began; until [ -e {here}/go ]; do sleep 0.05; done; echo 7 > out"
job = Group("job", command=f"{command}; touch {here}/ended", outputs=["out"])
shape = ClusterShape(groups=[job])
"""
JOB_FILE = "Path('job.toml').write_text(f'[groups.job]\\ncommand = \"{command}; touch {here}/ended\"\\noutputs = [\"out\"]')"


@contextmanager
def program(text, **options):
    """Run a program until the end of the block, and kill it then."""
    with subprocess.Popen([sys.executable, "-c", HEAD + text], text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.process
@pytest.mark.parametrize(
    "start",
    [
        "Cluster.start(shape, providers=[ProcessProvider()], store=Path('run.json'))",
        "Cluster.start(shape, providers=[ProcessProvider()], store=Path('run.json'), resume=True)",
        "Cluster.start(shape, providers=[ProcessProvider()], serve='night')",
        "Cluster.start(shape, providers=[ProcessProvider()], serve=True)",
        "Cluster.from_file('job.toml', store=Path('run.json'))",
        "Cluster.from_file('job.toml', serve=True)",
    ],
)
def test_a_job_of_a_stored_run_finishes_after_its_program_is_killed(user, start):
    # given a program that is killed while its job runs
    text = f"{JOB}{JOB_FILE}\ncluster = {start}\n"
    with program(text + "threading.Event().wait()"):
        until(Path("began").exists, "the job begins")

    # when the job ends alone, and the program is started again
    Path("go").touch()
    until(Path("ended").exists, "the job ends")
    with program(text + f"cluster.wait_finished({DEADLINE_S}); cluster.close()") as again:
        assert again.wait(DEADLINE_S) == 0

    # then it has the result of the only try
    assert [path.read_text() for path in Path("outputs").rglob("out")] == ["7\n"]
    assert Path("began").read_text() == "\n"


@pytest.mark.process
@pytest.mark.parametrize(
    ("arguments", "options", "finishes", "by_default"),
    [
        ({}, {"serve": "night"}, True, True),
        ({}, {"store": Path("run.json")}, True, True),
        ({"finishes_jobs": True}, {"serve": "night"}, True, False),
        ({"finishes_jobs": False}, {"serve": "night"}, False, False),
        ({"unattended": 0}, {"serve": "night"}, False, False),
        ({"unattended": 60}, {"store": Path("run.json")}, False, False),
        ({}, {}, False, False),
    ],
)
def test_the_default_begins_with_the_first_job_and_yields_to_an_explicit_value(
    user, arguments, options, finishes, by_default
):
    provider, service = ProcessProvider(**arguments), Group("web", command="sleep 1000")
    with Cluster.start(ClusterShape(groups=[service]), providers=[provider], **options) as cluster:
        assert provider.finishes_jobs is arguments.get("finishes_jobs", False)

        job = Group("job", command="true", restart="never")
        cluster.update_desired(ClusterShape(groups=[service, job]))

        assert provider.finishes_jobs is finishes
        jobs = cluster.internals.hosts.unattended_jobs
        assert (jobs is UnattendedJobs.FINISH_BY_DEFAULT) is by_default
        assert [run.finishes_jobs for run in list_runs()] == [finishes] * ("serve" in options)


@pytest.mark.process
def test_another_program_with_the_default_id_does_not_remove_a_job_that_finishes_alone(user):
    start = JOB + "cluster = Cluster.start(shape, providers=[ProcessProvider()], store=Path('a'))\n"
    with program(start + "threading.Event().wait()"):
        until(Path("began").exists, "the job begins")

    Cluster.start(ClusterShape(groups=[]), providers=[ProcessProvider()], store=Path("b")).close()

    Path("go").touch()
    with program(start + f"cluster.wait_finished({DEADLINE_S}); cluster.close()") as again:
        assert again.wait(DEADLINE_S) == 0
    assert Path("began").read_text() == "\n"


@pytest.mark.process
@pytest.mark.parametrize("serve", ["'night'", "True"])
@pytest.mark.parametrize("end", ["", "os._exit(0)"])
def test_a_served_program_that_got_its_results_runs_its_jobs_again(user, serve, end):
    # given a program that has seen its job end, but has not closed its cluster
    text = f"""
job = Group("job", copy="code", command="cp version out", outputs=["out"])
cluster = Cluster.start(ClusterShape(groups=[job]), providers=[ProcessProvider()], serve={serve})
cluster.wait_finished({DEADLINE_S})
{end}
"""
    Path("code").mkdir()
    for version in "123":
        # when it is started again after an edit
        Path("code/version").write_text(version)
        with program(text) as process:
            assert process.wait(DEADLINE_S) == 0

        # then the result is that of the new code
        assert Path("outputs/job-0/out").read_text() == version


@pytest.mark.process
def test_a_served_program_that_saw_a_step_fail_tries_that_step_again(user):
    steps = [
        Group("first", command=f"test -e {os.getcwd()}/fixed", restart="never"),
        Group("second", command="true", restart="never", after=["first"]),
    ]
    start = partial(Cluster.start, ClusterShape(groups=steps), serve="night")
    with start(providers=[ProcessProvider()]) as cluster:
        with pytest.raises(JobsFailed):
            cluster.wait_finished(DEADLINE_S)
        cluster.close(drain=False)

    Path("fixed").touch()

    with start(providers=[ProcessProvider()]) as cluster:
        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 2


@pytest.mark.process
def test_a_plain_start_takes_over_the_results_in_a_state_file_that_was_asked_for(user):
    job = Group("job", command=f"echo >> {os.getcwd()}/began", restart="never")
    for resume in True, False, False:
        shape, providers = ClusterShape(groups=[job]), [ProcessProvider()]
        with Cluster.start(shape, providers=providers, serve="night", resume=resume) as cluster:
            cluster.wait_finished(DEADLINE_S)
            cluster.close(drain=False)

    assert Path("began").read_text() == "\n"


@pytest.mark.process
def test_an_unnamed_served_job_spares_the_nodes_that_another_program_has_left(user):
    def start_service():
        shape = ClusterShape(groups=[Group("web", command="sleep 1000")])
        return Cluster.start(shape, providers=[ProcessProvider(unattended=60)], store=Path("a"))

    with start_service() as first:
        first.wait_converged(DEADLINE_S)
        first.close(drain=False)

    jobs = ClusterShape(groups=[Group("job", command="true", restart="never")])
    with Cluster.start(jobs, providers=[ProcessProvider()], serve=True) as other:
        other.wait_finished(DEADLINE_S)

    with start_service() as again:
        assert [*again.found.kept] == ["web-0"]


@pytest.mark.process
@pytest.mark.parametrize("options", [{}, {"store": Path("run.json")}])
def test_an_unnamed_served_run_with_jobs_goes_by_the_id_in_its_shape(user, options):
    jobs = ClusterShape(groups=[Group("job", command="echo hello", restart="never")])
    with Cluster.start(jobs, providers=[ProcessProvider()], serve=True, **options) as cluster:
        cluster.wait_finished(DEADLINE_S)

        assert [run.name for run in list_runs()] == ["1"]
        assert "job" in user("status --run 1")

    assert "hello" in user("logs --run 1")


@pytest.mark.process
@pytest.mark.parametrize("options", ["", "serve=True", "resume=True"])
def test_a_program_collects_its_job_after_its_folder_was_renamed(user, options):
    # given a program that is killed while its job runs
    text = f"""{JOB}
os.chdir("old" if os.path.exists("old") else "new")
shape = ClusterShape(groups=[Group("job", command=command, outputs=["out"])])
cluster = Cluster.start(shape, providers=[ProcessProvider()], store=Path("run.json"), {options})
"""
    Path("old").mkdir()
    with program(text + "threading.Event().wait()"):
        until(Path("began").exists, "the job begins")

    # when its folder is renamed, and it is started again
    Path("old").rename("new")
    Path("go").touch()
    with program(text + f"cluster.wait_finished({DEADLINE_S}); cluster.close()") as again:
        assert again.wait(DEADLINE_S) == 0

    # then it has the result of the only try
    assert Path("new/outputs/job-0/out").read_text() == "7\n"
    assert Path("began").read_text() == "\n"


@pytest.mark.process
@pytest.mark.parametrize(
    ("setting", "options", "finishes"),
    [
        ("", {"store": Path("run.json")}, True),
        ("", {}, False),
        ("unattended = 0", {"store": Path("run.json")}, False),
        ("unattended = 60", {"store": Path("run.json")}, False),
    ],
)
def test_the_providers_of_a_file_follow_the_default_unless_it_sets_unattended(
    user, setting, options, finishes
):
    Path("job.toml").write_text(f'{setting}\n[groups.job]\ncommand = "true"\nrestart = "never"')
    file = load_shape("job.toml")
    providers = file.make_providers()

    with Cluster.start(file.shape, providers=providers, **options):
        assert [provider.finishes_jobs for provider in providers] == [finishes]


@pytest.mark.process
@pytest.mark.parametrize(
    "start",
    [
        "Cluster.start(shape, providers=[ProcessProvider()], store=Path('run.json'))",
        "Cluster.from_file('job.toml', store=Path('run.json'))",
    ],
)
@pytest.mark.parametrize("is_kept", [True, False])
def test_gc_spares_the_result_of_a_killed_program_while_its_state_file_exists(user, start, is_kept):
    # given a job that has ended after its program was killed
    text = f"{JOB}{JOB_FILE}\ncluster = {start}\n"
    with program(text + "threading.Event().wait()"):
        until(Path("began").exists, "the job begins")
    Path("go").touch()
    until(Path("ended").exists, "the job ends")

    # when `gc` runs, then it names the state file
    assert "run.json" in user("gc --yes", 1)

    # and the program can collect the result, or else `gc` removes it once that file is deleted
    if is_kept:
        with program(text + f"cluster.wait_finished({DEADLINE_S}); cluster.close()") as again:
            assert again.wait(DEADLINE_S) == 0
        assert [path.read_text() for path in Path("outputs").rglob("out")] == ["7\n"]
        assert Path("began").read_text() == "\n"
    else:
        for file in "run.json", "run.json.changes":
            Path(file).unlink(missing_ok=True)
        assert "job-0" in user("gc --yes")
    assert not os.listdir(default_state_dir() / RENTALS)


KILLED_IN_DRAIN = """
class Doomed(ProcessProvider):
    def destroy_lease(self, *_):
        os._exit(9)

jobs = Group("job", count=2, command="echo >> %s/began; exec sleep 1000" % os.getcwd(), restart="never")
cluster = Cluster.start(ClusterShape(groups=[jobs]), providers=[Doomed(ARGUMENTS)], serve="night", OPTIONS)
sys.stdin.readline()
cluster.close()
"""


@pytest.mark.process
@pytest.mark.parametrize(
    ("arguments", "options"), [("", ""), ("", "store=Path('run.json')"), ("unattended=60", "")]
)
def test_down_names_the_machines_of_a_program_that_was_killed_while_it_drained(
    user, arguments, options
):
    text = KILLED_IN_DRAIN.replace("ARGUMENTS", arguments).replace("OPTIONS", options)
    with program(text, stdin=subprocess.PIPE) as process:
        user.commands(2)
        process.communicate("\n", DEADLINE_S)
    assert process.returncode == 9

    said = user("down", 1)

    assert "job-0 at provider process" in said and "job-1 at provider process" in said
    assert "job-1" in user("gc --yes")
    user.commands(0)


RENTING = """
from cluster_reconciler.messages import DesiredNodeShape
group = Group(
    "w", provider="vast", shape=DesiredNodeShape(image="pytorch/pytorch"),
    command="echo 7 > out; echo > /run/began; sleep 1000", outputs=["out"],
)
provider = VastProvider(**SETTINGS)
cluster = Cluster.start(ClusterShape(groups=[group]), providers=[provider], OPTIONS)
sys.stdin.readline()
raise KeyError
"""


@pytest.fixture
def cloud(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        yield project


@contextmanager
def renting_program(cloud, options=""):
    text = RENTING.replace("SETTINGS", repr(cloud.fake.settings())).replace("OPTIONS", options)
    with program(text, cwd=cloud.folder, env=cloud.env, stdin=subprocess.PIPE) as process:
        until(
            lambda: (
                process.poll() is not None
                or any(one.box and one.box.read("/run/began") for one in cloud.fake.running())
            ),
            "the job begins",
        )
        assert process.returncode is None
        yield process


def notes(cloud):
    return os.listdir(Path(cloud.env["XDG_STATE_HOME"], "cluster-reconciler", "rentals"))


@pytest.mark.server
def test_an_exception_in_a_program_removes_its_rented_machine_after_fetching_the_outputs(cloud):
    with renting_program(cloud) as process:
        process.communicate("\n", DEADLINE_S)

    assert process.returncode == 1 and not cloud.fake.existing() and not notes(cloud)
    assert [path.read_text() for path in (cloud.folder / "outputs").rglob("out")] == ["7\n"]


@pytest.mark.server
def test_gc_finds_the_rented_machine_of_a_program_only_once_that_is_killed(cloud):
    with renting_program(cloud):
        assert cloud.run("gc", "--yes")[0] == 0 and cloud.fake.existing()

    assert "w-0" in cloud.run("gc")[1] and cloud.fake.existing()
    assert cloud.run("gc", "--yes")[0] == 0
    assert not cloud.fake.existing() and not notes(cloud)


@pytest.mark.server
def test_gc_names_but_spares_rented_machines_that_a_state_file_keeps_for_a_takeover(cloud):
    with renting_program(cloud, "store=Path('run.json')"):
        pass

    code, said = cloud.run("gc", "--yes")
    assert code == 1 and "run.json" in said and cloud.fake.existing()

    (cloud.folder / "run.json").unlink()
    assert cloud.run("gc", "--yes")[0] == 0 and not cloud.fake.existing()


@pytest.mark.server
def test_ps_warns_of_the_machines_in_a_programs_state_file_while_that_program_is_dead(cloud):
    def warning():
        code, said = cloud.run("ps")
        assert code == 0, said
        return " ".join(said.split()).partition("an ended Python program")[2]

    store = cloud.folder / "run.json"
    with renting_program(cloud, "store=Path('run.json')"):
        until(lambda: any(one.stopped_price for one in RunStore(store).read().attempts), "stored")
        assert not warning()
    [machine], listings = cloud.fake.existing(), len(cloud.fake.calls("list"))

    said = warning()

    assert f"w-0 (machine {machine.id}); once it has stopped, its disk costs $" in said
    assert "start the program again" in said and f"delete {store} and" in said
    assert len(cloud.fake.calls("list")) == listings

    with renting_program(cloud, "store=Path('run.json')") as again:
        until(lambda: sum(name.endswith(".json") for name in notes(cloud)) == 2, "it has started")
        assert not warning()
        again.kill()
    assert warning().count("w-0") == 1

    store.unlink()
    assert cloud.run("gc", "--yes")[0] == 0 and not cloud.fake.existing()
    assert not warning()


@pytest.mark.server
def test_gc_finds_the_instance_that_a_program_has_left_at_ec2(tmp_path):
    shape = ClusterShape(groups=[Group("w", provider="ec2", command="serve", shape=shape_of())])
    with cloud_in(tmp_path):
        provider = MachinesProvider(Ec2Machines(REGION), owner="me")
        with Cluster.start(shape, providers=[provider]) as cluster:
            until(lambda: any(left.lease_id for left in cluster.possibly_left()), cluster.status)
            cluster.close(drain=False)

        report = collect_garbage()

    assert [(orphan.provider, orphan.node) for orphan in report.machines] == [("ec2", "w-0")]
