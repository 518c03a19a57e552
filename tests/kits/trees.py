"""Random trees of files, and a description of a tree that ignores what a copy may not keep."""

import hashlib
import os
import shutil
import stat
import subprocess
from pathlib import Path

from cluster_reconciler.executors.node.trees.listing import TreeBuilder
from tests.kits.ssh.hosts import lacks

NAMES = "a", "b c", "-x", "é", "日本", "new\nline", "$(x)", "*", "'q\"", "\udcff", "n" * 255, ".dot"
HOLE = 8 * 1024 * 1024


def random_tree(folder, chance, count=40):
    """With empty, large and sparse files, hard links, links within the tree, and odd names."""
    folder.mkdir(parents=True)
    folders, files = [folder], []
    for number in range(count):
        name = chance.choice(NAMES)
        path = chance.choice(folders) / f"{name[:250]}{number}"
        kind = chance.choice(
            ("folder", "folder", "text", "text", "bytes", "sparse", "hard", "link")
        )
        if kind == "folder" and len(os.fsencode(path)) < 1000:
            path.mkdir()
            folders.append(path)
        elif kind == "hard" and files:
            os.link(chance.choice(files), path)
        elif kind == "link" and files:
            path.symlink_to(os.path.relpath(chance.choice(files), path.parent))
        else:
            _write(path, kind, chance)
            files.append(path)
    for path in *files, *folders[1:]:
        path.chmod(chance.choice((0o755, 0o700, 0o775) if path.is_dir() else (0o644, 0o444, 0o775)))
        os.utime(path, ns=(0, chance.randrange(10**18, 17 * 10**17)))
    return folder


def _write(path, kind, chance):
    with path.open("wb") as file:
        if kind == "sparse":
            file.seek(chance.choice((0, HOLE)))
            file.write(b"data")
            file.truncate(chance.choice((HOLE + 4, 2 * HOLE)))
        else:
            size = chance.choice((0, 1, 100, 5000, 600_000))
            file.write(chance.randbytes(size) if kind == "bytes" else b"text\n" * (size // 5))


def described(folder):
    """By path: mode, time, content, whether it has holes, and the first name of the same file."""
    found, first_names = {}, {}
    for path in sorted(Path(folder).rglob("*")):
        about, name = path.lstat(), str(path.relative_to(folder))
        if stat.S_ISLNK(about.st_mode):
            found[name] = os.readlink(path)
        elif stat.S_ISDIR(about.st_mode):
            found[name] = oct(about.st_mode), about.st_mtime_ns
        else:
            content = hashlib.sha256(path.read_bytes()).hexdigest()
            is_sparse = about.st_blocks * 512 < about.st_size - HOLE // 2
            first = first_names.setdefault(about.st_ino, name)
            found[name] = oct(about.st_mode), about.st_mtime_ns, content, is_sparse, first
    return found


def as_rsync_brings(folder, copy):
    """`described`, of a copy by rsync."""
    if not shutil.which("rsync"):
        lacks("rsync")
    subprocess.run(["rsync", "-aHS", f"{folder}/", copy], check=True)
    return described(copy)


def tree_of(folder):
    lister = TreeBuilder()
    for path in sorted(Path(folder).rglob("*")):
        lister.add(str(path.relative_to(folder)), str(path), path.lstat())
    return lister.tree
