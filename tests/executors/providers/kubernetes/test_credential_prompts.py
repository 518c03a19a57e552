"""A kubeconfig's credential plug-in that waits for a login, with the real kubectl."""

import json

import pytest

from tests.kits.login_program import CODE, URL, LoginProgram
from tests.kits.schedulers.kubernetes_kit import SERVICE, project_on

pytestmark = [pytest.mark.server, pytest.mark.proof]
_API = "client.authentication.k8s.io/v1"


def test_a_plug_in_that_prompts_during_a_run_is_quoted_and_the_login_is_noticed(
    kubernetes, tmp_path
):
    sso = LoginProgram(tmp_path)
    with project_on(kubernetes, tmp_path) as project:
        with project.editing_kubeconfig() as config:
            status = {"token": config["users"][0]["user"]["token"]}
            answer = json.dumps({"apiVersion": _API, "kind": "ExecCredential", "status": status})
            plug_in = {"apiVersion": _API, "command": str(sso.path), "args": ["echo", answer]}
            config["users"][0]["user"] = {"exec": {**plug_in, "interactiveMode": "IfAvailable"}}
        sso.log_in()
        project.write(w=SERVICE)
        project.up()
        project.says("| started")

        sso.expire()

        project.shows("`kubectl` waits for a login", CODE, URL, "kubectl --context=test get pods")
        sso.log_in()
        kubernetes.until(lambda: "lists its machines again" in project.said(), takes_s=90)
        assert len(sso.prompts()) <= 2 and project.said().count("| started") == 1
