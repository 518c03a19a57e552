"""Lets an environment use the packages of the machine's Python."""

from __future__ import annotations

import site
from importlib.metadata import distributions
from pathlib import Path

from cluster_reconciler.executors.node.environments.software import LENT_FILE


def lend(folder: str, lent: dict[str, str]) -> None:
    """Let the environment use this Python's packages, after its own.

    `--system-site-packages` would miss those of an image's own virtual environment.  Their programs
    are written anew, since a `torchrun` with this Python would not see the environment.
    """
    if not lent:
        return
    sites = site.getsitepackages()
    own = next(Path(folder).glob("lib/*/site-packages"))
    lines = (f"import site; site.addsitedir({path!a})\n" for path in sites)
    (own / LENT_FILE).write_text("".join(lines))
    for point in (point for one in distributions(path=sites) for point in one.entry_points):
        program = Path(folder, "bin", point.name)
        if point.group == "console_scripts" and not program.exists():
            module, _, function = point.value.partition("[")[0].strip().partition(":")
            # `import a.main as module` would give the function, if `a` has imported that.
            program.write_text(
                f"#!{folder}/bin/python\nimport sys\nimport {module}\n"
                f"module = sys.modules[{module.strip()!r}]\n"
                f"if __name__ == '__main__':\n    sys.exit(module.{function}())\n"
            )
            program.chmod(0o755)
