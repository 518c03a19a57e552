"""The laptop is closed, and the run goes on."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.node.machine import descendants, read_proc
from tests.kits.clouds.cloud_clock import CENT_S, PATIENT, PRICE, CloudClock
from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.lab_project import write_lab
from tests.kits.ssh.controller import laptop_in
from tests.kits.waiting import until
from tests.kits.webhook import webhook
from tests.kits.wheels import UV, wheel

pytestmark = pytest.mark.server


SWEEP = """
name = "sweep"
controller = "h0"

[retry]
initial_delay = "100ms"

[groups.task]
provider = "process"
count = 4
parallel = 2
copy = "."
inputs = { data = "../sets" }
env_file = ".env"
env = { TOKEN = "env:MY_TOKEN", KEY = "file:key.txt", NOTES = "plain-env:NOTES" }
command = "sh task.sh"
restart = "on-failure"
outputs = ["result"]
summary = "m.json"
"""
TASK = """
echo "$CLUSTER_RECONCILER_NODE" >> "$NOTES/starts"
echo "with $TOKEN $KEY $PASSWORD"
until [ -e "$NOTES/night" ]; do sleep 0.05; done
[ "$CLUSTER_RECONCILER_NODE" = task-2 ] && mkdir "$NOTES/failed" && exit 3
echo "$(cat data/set tracked.bin) $(echo "$TOKEN $KEY $PASSWORD" | rev)" > result
echo "{\\"index\\": $CLUSTER_RECONCILER_INDEX}" > m.json
"""
SECRETS = "s3cret-of-variable", "s3cret-of-file", "s3cret-of-dotenv"


def run_sweep_without_the_laptop(laptop, tmp_path):
    """Start a sweep, kill `up`, and let the sweep end.  Return the host's command lines."""
    # The sweep has data and three kinds of secrets, and is in a repository.
    (notes := tmp_path / "notes").mkdir()
    laptop.write("cluster.toml", SWEEP)
    laptop.write("task.sh", TASK)
    laptop.write("../sets/set", "cifar\n")
    laptop.write("key.txt", SECRETS[1])
    laptop.write(".env", "PASSWORD=${PART}-of-dotenv\n")
    laptop.write(".gitignore", "*.bin\nstd*\n")
    laptop.write("tracked.bin", "kept")
    laptop.write("ignored.bin", "large")
    for line in "init -q", "add -f tracked.bin", "-c user.name=a -c user.email=a@b commit -qmone":
        subprocess.run(["git", *line.split()], cwd=laptop.project, check=True)
    up = laptop.start("up", MY_TOKEN=SECRETS[0], PART="s3cret", NOTES=str(notes))
    starts = notes / "starts"
    until(
        lambda: (starts.exists() and len(starts.read_text().split()) == 2) or up.process.poll(),
        lambda: up.errors,
    )
    assert up.process.poll() is None, up.errors
    lines = b"".join(read_proc(pid, "cmdline") for pid in laptop.host.processes())

    # A task fails only after all processes of the laptop have been killed.
    subprocess.run(
        ["kill", "-KILL", *map(str, [up.process.pid, *descendants(up.process.pid)])], check=False
    )
    assert up.wait() == 128 + signal.SIGKILL
    (notes / "night").touch()
    until(lambda: any(laptop.there.glob("ended-runs/*")))
    return lines


def test_printed_numbers_come_home_also_from_a_run_without_outputs(laptop):
    job = 'provider = "process"\ncommand = "echo loss 25e-2"\nrestart = "never"\n'
    shape = f'name = "s"\ncontroller = "h0"\n[groups.task]\n{job}scalars.loss = "loss {{}}"'
    laptop.write("cluster.toml", shape)

    assert "0.25" in laptop("up").stdout

    assert "0.25" in laptop("results", "--all").stdout
    assert [*laptop.project.glob(".cluster-results/.results/*.jsonl")]
    logs = laptop.project.glob(".cluster-results/.results/logs/*/output/*/*")
    assert {log.stat().st_mode & 0o777 for log in logs} == {0o600}
    laptop.write("cluster.toml", shape.replace("scalars.loss", "scalars.error"))
    assert json.loads(laptop("results", "--json").stdout)["rows"][0]["error"] == 0.25


@pytest.mark.proof
def test_the_software_of_results_comes_home(laptop):
    for version in "12":
        wheel(laptop.project / "wheels", "tiny", version)
    laptop.write("requirements.txt", "--no-index\n-f wheels\ntiny==${V}\n")
    job = 'provider = "process"\ncommand = "tiny >seen"\nrestart = "never"\noutputs = ["seen"]\n'
    job += 'requirements = "requirements.txt"\nmatrix.V = [1, 2]\n'
    laptop.write("cluster.toml", f'name = "s"\ncontroller = "h0"\n[groups.t]\n{job}')

    for verb in "up", "results":
        assert "tiny 1 (t-0) or 2 (t-1)" in " ".join(laptop(verb).said.split())

    assert "tiny==2" in laptop("origin", "--pins", "outputs/t-1").stdout


@pytest.mark.proof
def test_a_package_gets_the_laptops_version_and_only_an_edit_of_install_makes_it_stale(laptop):
    def git(*words):
        user = "-c", "user.name=a", "-c", "user.email=a@example.org"
        subprocess.run(["git", *user, *words], cwd=laptop.project, check=True)

    # given a tagged project, whose backend notes the version that it is given
    write_lab(laptop.project / "code", needs=())
    with open(laptop.project / "code/backend.py", "a") as backend:
        backend.write("import os; os.system('echo $SETUPTOOLS_SCM_PRETEND_VERSION >version')")
    git("init", "-q")
    git("commit", "--allow-empty", "-qm", "first")
    git("tag", "v2.5")
    shape = 'name = "s"\ncontroller = "h0"\n[groups.t]\nprovider = "process"\ncopy = "code"\n'
    shape += 'command = "cp version seen"\nrestart = "never"\noutputs = ["seen"]\n'
    shape += f'env.PATH = "{os.path.dirname(UV)}:/usr/bin:/bin"\nenv.UV_OFFLINE = "1"\n'
    laptop.write("cluster.toml", f'{shape}install = "."')

    laptop("up")

    assert (laptop.project / "outputs/t-0/seen").read_text() == "2.5\n"
    git("commit", "--allow-empty", "-qm", "second")
    assert "changed" not in laptop("plan", "--stale").said
    laptop.write("cluster.toml", shape)
    assert "`install` has changed" in laptop("plan", "--stale").said


class TestSweepThatEndedWithoutTheLaptop:
    @pytest.fixture(scope="class")
    @staticmethod
    def sweep(tmp_path_factory, shared_lab):
        """Run the sweep and then `wait`, and record what the laptop saw before `wait`."""
        folder = tmp_path_factory.mktemp("sweep")
        with laptop_in(folder, shared_lab) as laptop:
            sweep = SimpleNamespace(laptop=laptop, starts=folder / "notes/starts")
            sweep.command_lines = run_sweep_without_the_laptop(laptop, folder)
            sweep.outputs_before_wait = laptop.outputs("result")
            sweep.ps = laptop("ps")
            sweep.results = laptop("results", "--sort", "index", "--descending", "--json")
            sweep.wait = laptop("wait")
            yield sweep

    def test_the_failed_task_is_retried_and_every_other_task_runs_once(self, sweep):
        starts = sorted(sweep.starts.read_text().split())

        assert starts == ["task-0", "task-1", "task-2", "task-2", "task-3"]

    def test_ps_command_explains_how_to_fetch_outputs_that_are_still_on_the_controller_host(
        self, sweep
    ):
        assert sweep.outputs_before_wait == {}
        assert "`fetch -r sweep` downloads its outputs" in sweep.ps.stderr

    def test_results_command_shows_each_tasks_summary_values_before_the_outputs_are_downloaded(
        self, sweep
    ):
        assert [row["index"] for row in json.loads(sweep.results.stdout)["rows"]] == [3, 2, 1, 0]

    def test_wait_command_fetches_the_outputs_of_all_tasks(self, sweep):
        result = f"cifar\nkept {' '.join(SECRETS)[::-1]}"

        assert sweep.laptop.outputs("result") == {f"task-{n}": result for n in range(4)}
        assert "4 of 4 jobs succeeded" in sweep.wait.stdout
        assert " outputs/task-3" in sweep.wait.stdout

    def test_origin_command_names_the_shape_file_and_commit_that_produced_an_output(self, sweep):
        origin = json.loads(sweep.laptop("origin", "outputs/task-2", "--json").stdout)

        assert origin["file"] == str(sweep.laptop.project / "cluster.toml")
        assert (origin["node"], len(origin["commit"]["id"])) == ("task-2", 40)

    def test_no_secret_appears_in_a_log_a_command_line_or_a_stored_file(self, sweep):
        assert "with *** *** ***" in sweep.laptop("logs", "task-0").stdout
        assert b"s3cret" not in sweep.command_lines
        assert [
            path for path in files_with(sweep.laptop, "s3cret") if "releases" not in path.parts
        ] == []

    def test_the_env_file_and_files_that_git_ignores_are_not_uploaded(self, sweep):
        uploaded = {path.name for path in sweep.laptop.mirror.iterdir()}

        assert uploaded.isdisjoint({".env", "ignored.bin"})


RENTED = """
name = "train"
controller = "h0"
budget = {{ total = 0.30, margin = {margin} }}
{retry}
notify = ["env:HOOK", "sh tell.sh"]

[providers.vast]
{table}
[groups.job]
provider = "vast"
image = "pytorch/pytorch"
command = "trap 'echo saved > model; exit 1' TERM; echo 1 >/run/began; while :; do sleep 0.1; done"
stop_time = "2m"
restart = "on-failure"
outputs = ["model"]
"""


@contextmanager
def controller_using(clock, laptop):
    """Make the runs that start in this block use the clock.  The program must be installed."""
    sites = laptop.there.glob("controller/releases/*/lib/*/site-packages")
    startup_files = [site / "clock.pth" for site in sites]
    for file in startup_files:
        file.write_text(f"import sys; exec({clock.source!r}, {{}})\n")
    try:
        yield
    finally:
        for file in startup_files:
            file.unlink()


@pytest.mark.timeout(300)
def test_the_controller_stops_a_cloud_job_and_notifies_the_user_when_the_budget_runs_out(
    laptop, tmp_path, monkeypatch
):
    (folder := tmp_path / "cloud").mkdir()
    with project_at_vast(folder, speed=20, load=0.1, lag=0.1) as project, webhook() as hook:
        # given a job that never ends
        for offer in (fake := project.fake).offers:
            offer["dph_base"] = PRICE
        clock = CloudClock(tmp_path / "clock", fake, monkeypatch)
        clock.stay_awake()
        laptop.write(
            "cluster.toml", RENTED.format(table=fake.table(), margin=10 * CENT_S, retry=PATIENT)
        )
        laptop.write("tell.sh", f"echo $CLUSTER_RECONCILER_EVENT >> {tmp_path}/told")
        laptop("offers", VAST_API_KEY=KEY, HOOK=hook.url)  # This installs the program there.

        # when no process of the laptop is left
        with controller_using(clock, laptop):
            laptop("up", "-d", "-y", VAST_API_KEY=KEY, HOOK=hook.url)
        assert fake.existing() and files_with(laptop, KEY, hook.url) == []
        lines = b"".join(read_proc(pid, "cmdline") for pid in laptop.host.processes())
        [rental] = fake.existing()
        until(lambda: rental.box and rental.box.read("/run/began"), "the job runs")
        clock.advance_with_renewals(rental.box, 15 * CENT_S)
        until(lambda: hook.events == ["budget_low"], lambda: hook.events)
        clock.advance_with_renewals(rental.box, 5 * CENT_S)
        until(lambda: not fake.existing() and "budget_spent" in hook.events, lambda: hook.events)
        until(lambda: any(laptop.there.glob("ended-runs/*")))

    assert fake.cost() < 0.30 and len(fake.rentals) == 1
    told = (tmp_path / "told").read_text().split()
    assert hook.events == told == ["budget_low", "budget_spent", "stopped"]
    laptop("wait", code=6)
    assert laptop.outputs("model") == {"job-0": "saved"}
    assert KEY.encode() not in lines and files_with(laptop, KEY, hook.url) == []


def files_with(laptop, *secrets):
    """Return the files on the controller and in the laptop's state that contain a secret."""
    files = (path for top in (laptop.host.home, laptop.state) for path in top.rglob("*"))
    texts = ((path, path.read_bytes()) for path in files if path.is_file())
    return [path for path, text in texts if any(one.encode() in text for one in secrets)]
