"""A secret that a shape writes out is shown in nothing that is printed or kept about its node."""

import json
import os
import subprocess
import sys

import pytest

from cluster_reconciler.executors.redaction.secret_words import literal_secrets
from cluster_reconciler.messages import BootSpec
from tests.kits.cli.process_kit import MODULE, command
from tests.kits.waiting import NEVER_S, until

__all__ = ["command"]

BOOTS = {
    "start": 'start_swactor_command = "API_TOKEN=hunter2secret false https://u:pwpw12345@h/x?api_key=kkkk12345"',
    "args": 'start_swactor_command = "exec false"\nargs = ["--password", "hunter2secret", "--token=tttt12345"]',
    "check": 'verify_commands = ["echo --token=tttt12345; false"]',
    "twice": 'start_swactor_command = "echo I am hunter2secret; exec false --password hunter2secret"',
    "number": 'start_swactor_command = "echo 8839201775; exit 3"\nenv = { DB_PASSWORD = "8839201775" }',
    "speaks": 'start_swactor_command = "echo starting password=hunter2secret >&2; exit 3"',
}
GROUP = (
    '[[groups]]\ngroup_id = "{}"\nrole = "r"\ncount = 1\nprovider = "process"\n[groups.boot]\n{}\n'
)
SHAPE = 'run_id = 7\n[retry]\ninitial_delay = "1h"\n' + "".join(
    GROUP.format(name, boot) for name, boot in BOOTS.items()
)
SECRETS = ("hunter2secret", "8839201775", "pwpw12345", "kkkk12345", "tttt12345")
WITH_STEPPED_TIMEOUT = f"""
import os, sys, time
from cluster_reconciler.actors.interfaces.cli.program import run
from cluster_reconciler.actors.runs.manager import startup

startup.monotonic = lambda: time.monotonic() + ({NEVER_S} if os.path.exists("expired") else 0)
sys.exit(run())
"""
"""The command line, in which the timeout of `up` passes when the file `expired` appears."""


def test_plain_text_secrets_are_detected_in_a_nodes_commands_and_arguments():
    boot = BootSpec(
        verify_commands=("test -w .", "curl -H 'Authorization: Bearer bbbb12345' localhost"),
        start_swactor_command="serve --password hunter2secret --port 8080",
        args=("--token", "tttt12345", "--verbose"),
        env={"GREETING": "hello"},
    )
    assert set(literal_secrets(boot)) == {"bbbb12345", "hunter2secret", "tttt12345"}


def test_references_to_variables_are_not_treated_as_literal_secrets():
    boot = BootSpec(
        start_swactor_command='serve --password "$PASSWORD" --token ${TOKEN}',
        env={"PASSWORD": "env:PASSWORD"},
    )
    assert literal_secrets(boot) == ()


@pytest.mark.process
@pytest.mark.parametrize("form", [[], ["--json"]], ids=["for_people", "for_programs"])
def test_a_secret_in_the_shape_file_appears_in_no_output_log_or_state_file(tmp_path, command, form):
    # given nodes that fail, when all that there is about them is printed
    (tmp_path / "shape.toml").write_text(SHAPE)
    once = "up", "shape.toml", "--once", "--timeout", f"{NEVER_S:g}s"
    verbose = "-vvv", "--log", "log.txt", "--trace", "run.jsonl"
    up = command(*once, *verbose, *form, program=("-c", WITH_STEPPED_TIMEOUT))

    def ask(*words):
        env = os.environ | {"XDG_STATE_HOME": str(up.state)}
        line = [sys.executable, *MODULE, *words]
        return subprocess.run(
            line, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )

    def failed_nodes():
        nodes = json.loads(ask("status", "--json").stdout or "{}").get("nodes", [])
        return {node["node"] for node in nodes if node["last_failure"]}

    until(lambda: failed_nodes() == {f"{group}-0" for group in BOOTS}, lambda: up.errors)
    timed_out = ask("wait", "--timeout", "1ms", *form)
    (tmp_path / "expired").touch()
    assert up.wait() == 4
    told = {"up": up.out + up.errors, "wait": timed_out.stdout + timed_out.stderr}
    for words in ["trace", "run.jsonl"], ["trace", "run.jsonl", "--summary"]:
        run = command(*words, *form)
        run.wait()
        told[" ".join(words)] = run.out + run.errors
    kept = [tmp_path / "log.txt", *(tmp_path / "state").rglob("*")]
    told |= {str(path): path.read_text() for path in kept if path.is_file()}
    # then each node has failed, and no secret is shown
    assert all(f"{group}-0" in told["up"] for group in BOOTS)
    assert timed_out.returncode == 4
    assert [(where, each) for where, text in told.items() for each in SECRETS if each in text] == []
