"""A key that looks like a Git commit is masked where it is used to log in."""

import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors.made_from import recorded_settings_of
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.executors.redaction.secret_words import (
    mask_secret_arguments,
    node_secrets_to_mask,
    secret_values,
    with_secrets_masked,
)
from cluster_reconciler.messages import BootSpec
from tests.kits.control.fixtures import user

__all__ = ["user"]

KEY = "0123456789abcdef" * 2 + "01234567"
COMMIT = KEY[::-1]


@pytest.mark.parametrize(
    "form",
    [
        "wandb login {}",
        "pip install wandb && python -m wandb login --relogin '{}'; echo done",
        "wandb login --host https://wandb.example.org local-{}",
        "wandb login \\\n  {}",
        'sh -c "wandb login \\"{}\\""',
        "echo {} | wandb login",
        "K={}; wandb login $K",
        "python -c 'import wandb; wandb.login(key=\"{}\")'",
        "echo machine api.wandb.ai login user password {} >> .netrc",
        "huggingface-cli login --token {}",
        "train --api-key={}",
        "train --key {}",
        "train --wandb {}",
        "MY_TOKEN={} train",
        "docker login -u me -p {} example.org",
        "git clone https://{}@example.org/a.git",
        "git clone https://me:{}@example.org/a.git",
        "git clone https://{}:x-oauth-basic@example.org/a.git",
        "pip install git+https://ghp_{}@example.org/a.git",
    ],
)
def test_a_key_is_masked_in_a_command_and_in_its_output_but_a_commit_is_not(form):
    command = f"{form.format(KEY)} && git checkout {COMMIT}"

    shown = with_secrets_masked(command)
    output = mask(command, node_secrets_to_mask(BootSpec(before_stop=command), {}))

    assert KEY not in shown + output
    assert shown.endswith(COMMIT) and output.endswith(COMMIT)


@pytest.mark.parametrize(
    "form",
    [
        "git checkout -b fix-login {}",
        "wandb login\ngit checkout {}",
        "wandb login $KEY; REVISION={}",
        "WANDB_GIT_COMMIT={} train",
        "pip install git+ssh://git@example.org/wandb/wandb@{}",
        "train --revision {}",
        "bash --login {}",
        "ssh login /runs/{}/train.sh",
    ],
)
def test_a_commit_stays_readable(form):
    assert with_secrets_masked(form.format(COMMIT)) == form.format(COMMIT)


def test_a_key_is_masked_among_arguments():
    assert mask_secret_arguments(("login", "--relogin", KEY)) == ("login", "--relogin", "***")


@pytest.mark.parametrize(
    "env", [{"KEY": KEY}, {"WANDB": KEY}, {"MINE": KEY}, {"PREPARE": f"wandb login {KEY}"}]
)
def test_a_key_in_a_variable_is_a_secret_of_the_node_and_still_counts_in_digests(env):
    env = {**env, "REVISION": COMMIT}
    boot = BootSpec(start_swactor_command='wandb login "$MINE"; git checkout $REVISION', env=env)

    assert node_secrets_to_mask(boot, env) == (KEY,)
    assert secret_values(env) == set()


def test_the_recorded_shell_stays_as_earlier_versions_have_stored_it():
    boot = BootSpec(shell=f"env KEY={COMMIT} bash")

    assert recorded_settings_of(boot, 1, is_matrix=False).shell == boot.shell


SHAPE = f"""
[groups.job]
copy = "."
restart = "never"
setup = "git() {{ :; }}; git checkout {COMMIT}; echo wandb login {KEY}"
command = "echo the key is {KEY}; echo loss: 1; touch model"
scalars = {{ loss = "loss: {{}}" }}
outputs = ["model"]
"""


@pytest.mark.process
@pytest.mark.parametrize(
    "line", ["up", f"run --outputs model -- touch model login {KEY}"], ids=["up", "run"]
)
def test_no_file_of_the_outputs_holds_the_key(user, line):
    # given a key in an uncommitted edit of the shape file, or on the command line
    git = "git -c user.name=a -c user.email=a@example.org"
    commit = f"echo 'state*' >.gitignore; : >cluster.toml; git add .; {git} commit -qm a"
    subprocess.run(f"git init -q; {commit}", shell=True, check=True)
    if line == "up":
        Path("cluster.toml").write_text(SHAPE)
    else:
        Path("cluster.toml").unlink()

    said = user(line)

    files = (path for path in Path("outputs").rglob("*") if path.is_file())
    kept = "".join(path.read_text(errors="replace") for path in files)
    assert KEY not in kept + said
    if line == "up":
        assert f"git checkout {COMMIT}; echo wandb login ***" in kept
        assert "the key is ***" in kept
        assert "Left out (may hold a secret): cluster.toml" in kept
    else:
        assert '"login","***"' in kept
