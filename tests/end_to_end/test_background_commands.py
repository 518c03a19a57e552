"""A job's command that ends in `&` is refused before anything starts."""

import os
import subprocess
import sys

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, ShapeRefused
from cluster_reconciler.actors.runtime import launch
from cluster_reconciler.executors.support.shell_code import ends_in_background
from tests.kits.control.fixtures import user

__all__ = ["user"]

pytestmark = pytest.mark.process
REFUSAL = "must not end in `&`"


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("nohup train >log 2>&1 &\n", True),
        ("prepare\ntrain & # it's slow", True),
        ("exec sh -c 'train &'", True),
        ("train & wait $!", False),
        ("echo '&' \\& # &", False),
        ("cat <<EOF\na &\nEOF", False),
    ],
)
def test_only_the_operator_at_the_end_counts(line, is_refused):
    assert ends_in_background(line) is is_refused


@pytest.mark.parametrize("options", [(), ("-d",)])
def test_up_starts_nothing(options, tmp_path):
    shape = f'[groups.a]\nrestart = "never"\ncommand = "touch {tmp_path}/ran &"\n'
    (tmp_path / "cluster.toml").write_text(shape)

    done = subprocess.run(
        [sys.executable, "-m", "cluster_reconciler", "up", *options],
        cwd=tmp_path, env=os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")},
        capture_output=True, text=True, check=False,
    )  # fmt: skip

    assert done.returncode == 2 and done.stderr.count(REFUSAL) == 1
    assert not (tmp_path / "ran").exists()


def test_run_refuses_such_a_script(user):
    assert user("run -- sh -c 'true &'", 2).count(REFUSAL) == 1


@pytest.mark.parametrize("verb", ["validate", "plan"])
def test_a_check_of_the_file_exits_as_up_does(verb, user):
    (user.folder / "cluster.toml").write_text("[groups.a]\nrestart = 'never'\ncommand = 'true &'")

    assert user(verb, 2).count(REFUSAL) == 1


def test_the_file_of_a_stored_run_still_loads(user):
    file = user.folder / "cluster.toml"
    file.write_text("[groups.a]\nrestart = 'never'\ncommand = 'sleep 300'")
    user("up -d")

    file.write_text(file.read_text().replace("300", "300 &"))

    assert REFUSAL in user("validate")
    user("down")


def shape_with(**commands):
    groups = [Group(name, command=line, restart="never") for name, line in commands.items()]
    return ClusterShape(groups=groups, generation=len(groups))


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_new_cluster_is_refused(is_stored, tmp_path):
    store = tmp_path / "run.json" if is_stored else None

    with pytest.raises(ShapeRefused, match=REFUSAL):
        Cluster.start(shape_with(a="true &"), providers=[ProcessProvider()], store=store)


def test_a_stored_run_with_such_a_job_is_taken_over_but_gets_no_other(tmp_path, monkeypatch):
    # given a run that was started without the rule
    def start():
        return Cluster.start(shape_with(a="true &"), providers=[ProcessProvider()], store=store)

    store = tmp_path / "run.json"
    with monkeypatch.context() as patch:
        patch.setattr(launch, "refuse_background_jobs", lambda _shape: None)
        cluster = start()
    cluster.wait_finished(timeout=60)
    cluster.close(drain=False)

    with start() as cluster:
        cluster.update_desired(shape_with(a="true &", b="true"))

        with pytest.raises(ShapeRefused, match=f"'c': .*{REFUSAL}"):
            cluster.update_desired(shape_with(a="true &", b="true", c="true &"))
