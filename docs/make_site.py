"""Serves or builds the manual as a site with search.  It needs the extra `docs`.

Zensical gets a copy of the README and of all that its links lead to, in the repository's layout.
So a link that leaves docs/ works in both places.  After you edit a page, start this again.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

DOCS = Path(__file__).resolve().parent
REPOSITORY = DOCS.parent
CODE_OR_LINK = re.compile(r"(?ms)^```.*?^```$|`[^`]*`|\]\((?!\w+:)(?P<path>[^)#\s]+)")
"""Also matches code, so that nothing in it is taken for a link."""
SHOWN_AS_THEY_ARE = {".md", ".png"}
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def navigation(index: str, heading: str = "##") -> list[object]:
    """Return a section for each heading of the index, with the pages that it links to."""
    text, *sections = index.split(f"\n{heading} ")
    entries: list[object] = []
    for title, path in re.findall(r"\[([^\]]+)\]\(([^)#]+\.md)\)", text):
        entries.append({title: str((DOCS / path).resolve().relative_to(REPOSITORY))})
    for section in sections:
        title = section.partition("\n")[0]
        entries.append({title: navigation(section, f"{heading}#")})
    return entries


def copy_with_links(source: Path, pages: Path) -> None:
    """Copy a file into `pages`, with all that it links to.  Source code becomes a page."""
    name = source.relative_to(REPOSITORY)
    target = pages / name_on_site(str(name))
    if target.exists():
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    target.touch()  # Pages link to each other in circles.

    def follow(match: re.Match[str]) -> str:
        path = match["path"]
        if path is None:
            return match[0]
        linked = (source.parent / path).resolve()
        if not linked.exists():
            sys.exit(f"{name} links to {path}, which does not exist")
        copy_with_links(linked, pages)
        return f"]({name_on_site(path)}"

    if source.suffix == ".md":
        text = CODE_OR_LINK.sub(follow, source.read_text("utf-8"))
        is_manual = source.is_relative_to(DOCS) or name == Path("README.md")
        target.write_text(text if is_manual else NOT_SEARCHED + text, "utf-8")
    elif source.suffix in SHOWN_AS_THEY_ARE:
        shutil.copyfile(source, target)
    else:
        target.write_text(f"{NOT_SEARCHED}# `{name}`\n\n{code_block(source)}", "utf-8")


def name_on_site(path: str) -> str:
    """Return the path of the page that shows this file or folder."""
    return path if Path(path).suffix in SHOWN_AS_THEY_ARE else f"{Path(path)}.md"


def code_block(source: Path) -> str:
    """Return a file's text, or the names in a folder, as Markdown."""
    if source.is_dir():
        text = "\n".join(sorted(path.name for path in source.glob("[!._]*")))
    else:
        text = source.read_text("utf-8")
    return f"````{source.suffix.removeprefix('.')}\n{text}\n````\n"


def may_build_in(folder: Path) -> bool:
    """Return whether the folder is new or empty, or holds an earlier build."""
    if not folder.is_dir():
        return not folder.exists()
    names = {path.name for path in folder.iterdir()}
    return not names or names >= {"CHANGELOG", "search.json", "site.css"}


def main() -> None:
    """Copy the pages into a temporary folder, and run Zensical there."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="on 127.0.0.1; default: 8000")
    parser.add_argument("--build", metavar="FOLDER", help="check the links, and write the site")
    options = parser.parse_args()
    if options.build and not may_build_in(Path(options.build)):
        sys.exit(f"the site could overwrite what is in {options.build}; name a new or empty folder")
    if find_spec("zensical") is None:
        sys.exit(f"the extra `docs` is missing; run `pip install -e '.[docs]'` in {REPOSITORY}")
    sections = navigation((DOCS / "README.md").read_text("utf-8"))
    entries = [{"Start": "README.md"}, {"Index": "docs/README.md"}, *sections]
    settings = (DOCS / "zensical.yml").read_text("utf-8")

    with TemporaryDirectory() as folder:
        copy_with_links(REPOSITORY / "README.md", Path(folder, "pages"))
        shutil.copy(DOCS / "site.css", Path(folder, "pages"))
        config = Path(folder, "zensical.yml")
        config.write_text(f"{settings}nav: {json.dumps(entries)}\n", "utf-8")
        if options.build:
            zensical("build", "--strict", f"--config-file={config}")
            shutil.copytree(Path(folder, "site"), options.build, dirs_exist_ok=True)
        else:
            with suppress(KeyboardInterrupt):
                zensical("serve", f"--dev-addr=127.0.0.1:{options.port}", f"--config-file={config}")


def zensical(*arguments: str) -> None:
    """Run the generator, and exit if it fails."""
    if code := subprocess.call([sys.executable, "-m", "zensical", *arguments]):
        sys.exit(code)


if __name__ == "__main__":
    main()
