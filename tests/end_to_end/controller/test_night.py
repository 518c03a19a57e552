"""The laptop is closed, and the run goes on."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import descendants, read
from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import until
from tests.kits.webhook import webhook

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


@pytest.mark.slow
def test_a_sweep_goes_on_without_the_laptop_and_wait_brings_all_outputs_home(laptop, tmp_path):
    # given a sweep with data and three kinds of secrets, in a repository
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
    lines = b"".join(read(pid, "cmdline") for pid in laptop.host.processes())

    # when all on the laptop's side is killed, and a task then fails
    subprocess.run(
        ["kill", "-KILL", *map(str, [up.process.pid, *descendants(up.process.pid)])], check=False
    )
    assert up.wait() == 128 + signal.SIGKILL
    (notes / "night").touch()
    until(lambda: any(laptop.there.glob("ended-runs/*")))
    assert laptop.outputs("result") == {}
    assert "`fetch -r sweep` brings its outputs home" in laptop("ps").stderr
    table = json.loads(laptop("results", "--sort", "index", "--descending", "--json").stdout)
    assert [row["index"] for row in table["rows"]] == [3, 2, 1, 0]
    done = laptop("wait")

    # then each task was done once, and all results are here with their origin
    assert sorted(starts.read_text().split()) == ["task-0", "task-1", "task-2", "task-2", "task-3"]
    result = f"cifar\nkept {' '.join(SECRETS)[::-1]}"
    assert laptop.outputs("result") == {f"task-{n}": result for n in range(4)}
    assert "4 of 4 jobs succeeded" in done.stdout and " outputs/task-3" in done.stdout
    origin = json.loads(laptop("origin", "outputs/task-2", "--json").stdout)
    assert (origin["file"], origin["node"]) == (str(laptop.project / "cluster.toml"), "task-2")
    assert len(origin["commit"]["id"]) == 40
    assert "with *** *** ***" in laptop("logs", "task-0").stdout

    # and no secret was stored, there or here
    assert b"s3cret" not in lines
    files = [*laptop.host.home.rglob("*"), *laptop.state.rglob("*")]
    kept = (path for path in files if path.is_file() and "releases" not in path.parts)
    assert [path for path in kept if b"s3cret" in path.read_bytes()] == []
    assert {path.name for path in Path(laptop.mirror).iterdir()}.isdisjoint({".env", "ignored.bin"})


RENTED = """
name = "train"
controller = "h0"
budget = {{ total = 0.30, margin = "10s" }}
notify = ["env:HOOK", "sh tell.sh"]

[providers.vast]
{table}
[groups.job]
provider = "vast"
image = "pytorch/pytorch"
command = "trap 'echo saved > model; exit 1' TERM; while :; do sleep 0.1; done"
stop_time = "2s"
restart = "on-failure"
outputs = ["model"]
"""


@pytest.mark.proof
@pytest.mark.timeout(300)
def test_the_controller_stops_a_rented_job_at_its_budget_and_sends_notifications(laptop, tmp_path):
    (folder := tmp_path / "cloud").mkdir()
    with project_at_vast(folder, speed=20, load=0.1, lag=0.1) as project, webhook() as hook:
        # given a job that never ends, at a cent for each second
        for offer in (fake := project.fake).offers:
            offer["dph_base"] = 36.0
        laptop.write("cluster.toml", RENTED.format(table=fake.table()))
        laptop.write("tell.sh", f"echo $CLUSTER_RECONCILER_EVENT >> {tmp_path}/told")

        # when no process of the laptop is left
        laptop("up", "-d", "-y", VAST_API_KEY=KEY, HOOK=hook.url)
        assert fake.existing() and files_with(laptop, KEY, hook.url) == []
        lines = b"".join(read(pid, "cmdline") for pid in laptop.host.processes())
        until(lambda: not fake.existing() and "budget_spent" in hook.events, lambda: hook.events)
        until(lambda: any(laptop.there.glob("ended-runs/*")))

    assert fake.cost() < 0.30 and len(fake.rentals) == 1
    told = (tmp_path / "told").read_text().split()
    assert hook.events == told == ["budget_low", "budget_spent", "stopped"]
    laptop("wait", code=6)
    assert laptop.outputs("model") == {"job-0": "saved"}
    assert KEY.encode() not in lines and files_with(laptop, KEY, hook.url) == []


def files_with(laptop, *secrets):
    """On the host, and in the laptop's state."""
    files = (path for top in (laptop.host.home, laptop.state) for path in top.rglob("*"))
    texts = ((path, path.read_bytes()) for path in files if path.is_file())
    return [path for path, text in texts if any(one.encode() in text for one in secrets)]
