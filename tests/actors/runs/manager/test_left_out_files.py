"""Leaving out a secret, or a file in Git's global ignore list, makes no result stale."""

import subprocess
from pathlib import Path

import pytest

from tests.kits.file_trees import write

pytestmark = pytest.mark.process

JOB = '[groups.t]\ncommand = "touch m"\ncopy = "."\noutputs = ["m"]\n'
TOKEN = "HF_TOKEN=made-up-value\n"
ENV = f"LR=0.1\n{TOKEN}"
KEY = f"-----BEGIN PRIVATE KEY-----\n{'MadeUp' * 10}\n-----END PRIVATE KEY-----\n"


def run_job(user, files, text=JOB):
    write(Path(), {".gitignore": "/state*\n", "cluster.toml": text} | files)
    user("up")


def is_stale_after(user, files):
    write(Path(), files)
    return "would run 0 of 1 job" not in user("plan --stale")


@pytest.mark.parametrize(
    "edit",
    [
        {"cluster.toml": f'{JOB}copy_exclude = [".env", "keys/"]'},
        {".gitignore": "/state*\n.env\nkeys/\n"},
        {"cluster.toml": f'{JOB}env_file = ".env"'},
    ],
    ids=["copy_exclude", "gitignore", "env_file"],
)
def test_a_result_stays_current_when_a_secret_is_left_out_but_not_when_code_is_edited(user, edit):
    run_job(user, {".env": TOKEN, "keys/deploy": KEY, "train.py": ""})

    assert not is_stale_after(user, edit)
    assert "stale" not in user("results")
    assert is_stale_after(user, {"train.py": "edited"})
    user("accept --yes")
    assert not is_stale_after(user, {})


def test_a_setting_that_changes_after_the_move_to_env_file_makes_the_result_stale(user):
    run_job(user, {".env": ENV})
    assert not is_stale_after(user, {"cluster.toml": f'{JOB}env_file = ".env"'})

    assert is_stale_after(user, {".env": ENV.replace("0.1", "0.2")})


@pytest.mark.parametrize("key", ['copy_exclude = [".env"]', 'env_file = ".env"'])
def test_leaving_out_a_dot_env_without_secrets_makes_the_result_stale(user, key):
    run_job(user, {".env": "LR=0.1"})

    assert is_stale_after(user, {"cluster.toml": JOB + key})


@pytest.mark.parametrize(
    "edit",
    [
        {"cluster.toml": f'{JOB}copy_exclude = [".env"]'},
        {".gitignore": "/state*\n.env\n"},
        {"cluster.toml": f'{JOB}[groups.other]\ncommand = "true"\nenv_file = ".env"'},
    ],
    ids=["copy_exclude", "gitignore", "env_file of another group"],
)
def test_losing_the_ordinary_settings_beside_a_secret_makes_the_result_stale(user, edit):
    run_job(user, {".env": ENV})

    write(Path(), edit)

    assert "stale" in user("results")


@pytest.mark.parametrize("name", ["b.key", "s.env", "ca.pem"])
def test_removing_a_file_that_may_be_data_from_an_input_makes_the_result_stale(user, name):
    run_job(user, {f"in/{name}": "LR=1", "in/id_rsa": KEY, "in/a": ""}, f'{JOB}inputs.in = "in"')

    Path("in/id_rsa").unlink()
    assert not is_stale_after(user, {})
    Path("in", name).unlink()
    assert is_stale_after(user, {})


def test_a_result_stays_current_when_a_file_that_a_provider_names_is_left_out(user):
    text = f'providers.vast.api_key = "file:word"\n{JOB}provider = "process"\n'
    run_job(user, {"word": "made-up"}, text)

    assert not is_stale_after(user, {"cluster.toml": f'{text}copy_exclude = ["word"]'})


def test_a_result_stays_current_when_a_secret_is_removed_from_an_input_but_not_data(user):
    run_job(user, {"data/.env": ENV, "data/a": "", "data/b": ""}, f'{JOB}inputs.data = "data"')

    Path("data/.env").unlink()
    assert not is_stale_after(user, {})
    Path("data/a").unlink()
    assert is_stale_after(user, {})


def test_a_result_stays_current_when_the_global_ignore_list_leaves_a_file_out(
    user, tmp_path_factory, monkeypatch
):
    settings = tmp_path_factory.mktemp("settings")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(settings))
    subprocess.run(["git", "init", "-q"], check=True)
    run_job(user, {".idea/workspace.xml": "", "train.py": ""})

    write(settings, {"git/ignore": ".idea/"})

    assert not is_stale_after(user, {".idea/workspace.xml": "edited"})
    Path("train.py").unlink()
    assert is_stale_after(user, {})
