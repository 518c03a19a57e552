"""What editors get: a schema that knows every key, its type and its bounds."""

import json
import re

from cluster_reconciler.actors.interfaces.cli.main import main


def test_schema_command_prints_the_shape_file_keys_with_their_types_and_bounds(capsys):
    assert main(["schema"]) == 0
    tables = json.loads(capsys.readouterr().out)["$defs"]
    file, group = tables["ShapeFile"], tables["Group"]["properties"]
    assert file["required"] == ["groups"]
    groups = {
        "description": "The groups of identical nodes.  Every file needs this key.",
        "type": ["object", "array"],
        "additionalProperties": {"$ref": "#/$defs/Group"},
        "items": {"$ref": "#/$defs/Group"},
    }
    assert file["properties"]["groups"] == groups
    assert [
        key for key in ("x-base", "$schema", "xbase") if re.search(*file["patternProperties"], key)
    ] == ["x-base", "$schema"]
    assert {"command", "env", "verify", "args", "count", "boot"} <= group.keys()
    bounds = {"type": "integer", "minimum": 0, "maximum": 1_000_000}
    assert group["count"] == {"description": "The number of nodes.  Default: 1.", **bounds}
    assert all("description" in group[key] for key in ("command", "args", "env", "verify"))
    assert tables["RetryPolicy"]["properties"]["max_delay"]["type"] == ["string", "number"]
    assert [name for name in tables if tables[name]["additionalProperties"]] == ["ProviderEntry"]
    ssh, docker = (tables[name]["properties"] for name in ("SshProvider", "DockerProvider"))
    assert ssh.keys() & docker.keys() == {"kind", "lost_after", "copy", "gpu", "ignore_gpu_use"} | {
        "requirements",
        "setup",
        "setup_time",
        "env",
    }
    assert ssh["slots"]["minimum"] == 1
    assert {"integer", "string"} <= {*docker["gpus"]["type"]}
