"""`--provider`, the defaults in a provider's table, and providers that a run does not use."""

import select
import socket

import pytest

from cluster_reconciler import Cluster, load_shape
from cluster_reconciler.actors.results.records.judge import sources_by_group
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.manager.project_provider import project_keys_for_provider
from tests.kits.waiting import until

LAB = '[providers.lab]\nkind = "process"\nsetup = "true"\nenv = { A = "1", B = 2 }\n'
JOB = '[groups.t]\ncommand = "true"\nrestart = "never"\n'


def write(user, text):
    (user.folder / "cluster.toml").write_text(text)


def providers(user):
    return [node["provider"] for node in user.json("status")["nodes"]]


@pytest.mark.parametrize(
    ("keys", "provider", "setup", "env"),
    [
        ("", "lab", "true", {"A": "1", "B": "2"}),
        ('provider = "process"', "process", "", {}),
        ('setup = "make"\nenv.A = "x"', "lab", "make", {"A": "x", "B": "2"}),
        ('setup = ""\nboot.env.A = "x"', "lab", "", {"A": "x", "B": "2"}),
        ('boot.lifecycle.setup = "make"\nmatrix.A = [5]', "lab", "make", {"B": "2"}),
    ],
)
def test_a_group_gets_only_the_defaults_that_it_does_not_set(user, keys, provider, setup, env):
    write(user, LAB + JOB + keys)

    [group] = load_shape("cluster.toml", provider="lab").shape.groups

    assert (group.provider, group.boot.lifecycle.setup, group.boot.env) == (provider, setup, env)


def test_a_result_from_a_kind_without_a_table_is_not_compared_with_the_defaults_of_another(user):
    write(user, LAB + JOB)
    made, now = (load_shape("cluster.toml", provider=name) for name in ("slurm", "lab"))

    expected = sources_by_group(now.shape, now.elsewhere)["t"].elsewhere["slurm"]

    original = sources_by_group(made.shape)["t"]
    assert (expected.command, expected.settings) == (original.command, original.settings)


def test_a_plug_in_keeps_setup_and_env_as_its_arguments(user):
    write(user, LAB.replace('"process"', '"json:Cloud"') + JOB)

    loaded = load_shape("cluster.toml", provider="lab")

    assert [*loaded.providers["lab"].arguments] == ["setup", "env"]
    assert loaded.shape.groups[0].boot.env == {}


@pytest.mark.parametrize(
    "line",
    [
        "up {}",
        "up -d {}",
        "plan {}",
        "validate {}",
        "run {} true",
        "doctor {}",
        "offers {}",
        "gc cluster.toml {}",
    ],
)
def test_an_unknown_provider_is_refused(user, line):
    write(user, LAB + JOB)

    said = user(line.format("--provider labb"), 2)

    assert "--provider: expected a known provider" in said


def test_run_takes_the_budget_and_the_table_with_absolute_paths(user):
    write(user, f'budget.total = 5\n[providers.ssh]\nhosts_file = "h"\nenv.K = "file:k"\n{LAB}')

    assert project_keys_for_provider("ssh", has_controller=False) == {
        "budget": {"total": 5},
        "providers": {
            "ssh": {"hosts_file": f"{user.folder}/h", "env": {"K": f"file:{user.folder}/k"}}
        },
    }


@pytest.mark.process
def test_a_watched_edit_and_a_takeover_keep_the_provider(user):
    user.write(count=1, more=LAB)
    user("up -d --watch --provider lab")
    user.write(count=2, more=LAB)
    until(lambda: providers(user) == ["lab", "lab"])
    user("wait")
    commands = user.commands(2)
    assert "cannot move" in user("up -d --provider process", 2)
    user.kill()
    assert "started with --provider lab" in user("up -d --provider process", 2)

    said = user("up -d")

    assert "--provider lab, which still applies" in said
    assert (providers(user), user.commands(2)) == (["lab", "lab"], commands)
    assert not user.json("status")["differences"]
    user("down")


@pytest.mark.process
def test_a_python_program_chooses_the_provider(user):
    write(user, LAB + JOB)

    with Cluster.from_file("cluster.toml", provider="lab") as cluster:
        assert cluster.shape.groups[0].provider == "lab"


@pytest.mark.process
def test_a_start_needs_no_key_of_an_unused_cloud_and_contacts_no_unused_host(user):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ssh = f'[providers.ssh]\nhosts = ["127.0.0.1:{silent.getsockname()[1]}"]\n'
        write(user, f'[providers.vast]\napi_key = "env:NO_SUCH_KEY"\n{ssh}{JOB}')

        said = user("up")

        assert "warning" not in said
        assert not select.select([silent], [], [], 0)[0]


@pytest.mark.process
def test_a_provider_that_apply_has_begun_to_use_is_cleaned_up_even_without_the_store(user):
    user.write(count=1, more=LAB)
    user("up -d")
    user.write(count=1, more=f'provider = "lab"\n{LAB}')
    user("apply --yes")
    assert providers(user) == ["lab"]
    user.kill()
    find_run(None).store.unlink()
    user.write(count=1, more=LAB)

    user("down")

    user.commands(0)


@pytest.mark.process
def test_resuming_a_killed_run_on_another_provider_moves_only_the_unfinished_job(user):
    command = f"echo $x$A >>{user.folder}/ran && if [ $x$A = b ]; then exec sleep 300; fi"
    write(user, LAB + JOB.replace("true", command) + 'matrix.x = ["a", "b"]')
    user("up -d")
    until(lambda: user.json("status")["run"]["succeeded"])
    user.commands(1)
    user.kill()

    assert "started without --provider" in user("up --failed --provider lab", 2)
    user("up --resume --provider lab")

    assert sorted((user.folder / "ran").read_text().split()) == ["a", "b", "b1"]
    user.commands(0)
