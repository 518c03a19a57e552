"""Lists the files from which a shape file reads secrets."""

import os

import msgspec

from cluster_reconciler.actors.runs.shape_files.checks.controller import strings_with_key_paths
from cluster_reconciler.actors.runs.shape_files.schema.keys import ShapeFile
from cluster_reconciler.executors.kinds.paths import with_absolute_file_reference
from cluster_reconciler.executors.redaction.secret_references import is_reference
from cluster_reconciler.messages import ClusterShape


def referenced_secret_files(
    file: str, shape: ClusterShape, settings: ShapeFile | None
) -> tuple[str, ...]:
    """Return the real paths that any group, provider or notification names with `file:`."""
    parts: list[object] = [(group.boot.env, group.swarm_join) for group in shape.on_each_provider()]
    if settings:
        parts += ((entry.settings, entry.arguments) for entry in settings.providers.values())
        parts.append(settings.notify)
    tree = msgspec.to_builtins(parts, enc_hook=str)
    texts = (text for _, text in strings_with_key_paths(tree) if is_reference(text))
    references = {with_absolute_file_reference(file, text) for text in texts}
    paths = (text.removeprefix("file:") for text in references if text.startswith("file:"))
    return tuple(sorted(map(os.path.realpath, paths)))
