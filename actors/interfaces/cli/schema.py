"""The subcommand `schema`: prints the JSON schema of shape files."""

import json

from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema


def schema(_options: object, output: Output) -> int:
    """Print the JSON schema of shape files."""
    output.data(json.dumps(json_schema(), indent=2))
    return DONE
