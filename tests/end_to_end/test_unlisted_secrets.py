"""Secrets that a job has although its group does not list them are masked all the same."""

import pytest

from tests.kits.control.real_providers import provider

__all__ = ["provider"]

pytestmark = pytest.mark.process

DOTENV = "API_KEY=made-up-key\nMONITOR_KEY=val_loss\nDB_PASSWORD=1234\n"
SCRIPT = """. ./.env
echo "$API_KEY $MONITOR_KEY 0.$DB_PASSWORD"
echo "{\\"key\\": \\"$API_KEY\\", \\"$MONITOR_KEY\\": 0.$DB_PASSWORD}" > result.json
"""
JOB = '[groups.w]\ncommand = "sh job.sh"\nsummary = "result.json"\n'
ON_SERVER = pytest.mark.server


@pytest.mark.parametrize(
    ("provider", "key"),
    [
        ("process", "copy"),
        ("process", "workdir"),
        pytest.param("ssh", "copy", marks=ON_SERVER),
        pytest.param("ssh", "workdir", marks=ON_SERVER),
        pytest.param("docker", "copy", marks=ON_SERVER),
    ],
    indirect=["provider"],
)
def test_a_key_from_a_dotenv_is_masked_but_metrics_are_not(user, provider, key):
    (code := user.folder / "code").mkdir()
    (code / ".env").write_text(DOTENV)
    (code / "job.sh").write_text(SCRIPT)
    (user.folder / "cluster.toml").write_text(f'{JOB}{key} = "{code}"\n{provider}')

    user("up")

    assert user("logs w-0").endswith("*** val_loss 0.1234\n")
    results = user("results --json")
    assert "made-up-key" not in results and "val_loss" in results and "0.1234" in results


def test_a_key_from_a_dotenv_that_setup_writes_is_masked(user):
    (user.folder / "cluster.toml").write_text(
        '[groups.w]\nrestart = "never"\ncommand = "cat .env"\n'
        "setup = 'printf %s%s API_K EY=made-up- > .env; echo key >> .env'\n"
    )

    user("up")

    assert user("logs w-0").endswith("API_KEY=***\n")
