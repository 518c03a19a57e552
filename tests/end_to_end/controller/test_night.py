"""The laptop is closed, and the run goes on."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import descendants, read
from tests.kits.cli.process_kit import until

pytestmark = pytest.mark.slow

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
"""
TASK = """
echo "$CLUSTER_RECONCILER_NODE" >> "$NOTES/starts"
echo "with $TOKEN $KEY $PASSWORD"
until [ -e "$NOTES/night" ]; do sleep 0.05; done
[ "$CLUSTER_RECONCILER_NODE" = task-2 ] && mkdir "$NOTES/failed" && exit 3
echo "$(cat data/set tracked.bin) $(echo "$TOKEN $KEY $PASSWORD" | rev)" > result
"""
SECRETS = "s3cret-of-variable", "s3cret-of-file", "s3cret-of-dotenv"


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
