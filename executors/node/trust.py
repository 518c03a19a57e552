"""Decides which files may make this process run code, although the user has not named them.

A file is *foreign* if its owner is neither this user nor root, or if anybody may write it.  For a
symbolic link, the link's owner counts too.  The folder's owner does not count for a file, because
a file that was swapped has another owner, which `open_trusted` sees.

Every subcommand imports this module, so it imports only what Python has loaded at its start.
"""

from __future__ import annotations

import errno
import os
import stat

VARIABLE = "CLUSTER_RECONCILER_TRUST"
"""The environment variable that lists files and folders which are never foreign, as PATH does."""
NO_MODES = "its file system shows every file as writable by anybody"
MOUNTS = "/proc/self/mounts"
CONTAINER_MARKS = ("/.dockerenv", "/run/.containerenv", "/run/secrets/kubernetes.io")
_WITHOUT_OWNERS = (
    "9p", "cifs", "drvfs", "exfat", "fuse.gcsfuse", "fuse.rclone", "fuse.s3fs", "fuse.sshfs",
    "fuse.vmhgfs-fuse", "fuseblk", "ntfs", "ntfs3", "prl_fs", "smb3", "vboxsf", "vfat", "virtiofs",
)  # fmt: skip
"""The types of file systems that may show one owner and one mode for all of their files."""


def why_foreign(path: str, opened: os.stat_result | None = None) -> str:
    """Return why the file is foreign, such as "it belongs to alice", or "" if it is not.

    Pass the `fstat` of the file as `opened` if it is already open.  A missing file is not foreign.
    """
    try:
        facts = opened or os.stat(path)
        if why := _why_of_another_user(path, facts):
            return why
    except OSError:
        return ""
    if facts.st_mode & stat.S_IWOTH and not (_is_listed(path) or _has_no_real_owner(path, facts)):
        return "anybody may write it"
    return ""


def open_trusted(path: str, flags: int) -> int:
    """Open a file, and raise PermissionError if it is foreign.  Use it as an `opener` of `open`."""
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    if why := why_foreign(path, os.fstat(descriptor)):
        os.close(descriptor)
        raise PermissionError(errno.EACCES, why, path)
    return descriptor


def secure_state_folder(path: str) -> tuple[str, str]:
    """Close a state folder to other users if it is this user's, and return why it is foreign.

    The second text says how this user can repair it, or is "" if only another user can.  Both are
    "" if the folder can be used or created.
    """
    try:
        if not _is_listed(path) and (fault := _fault_of_place(path)):
            return fault
        facts = os.stat(path)
        if why := _why_of_another_user(path, facts):
            return why, ""
        if facts.st_uid == os.geteuid() and stat.S_ISDIR(facts.st_mode):
            if facts.st_mode & 0o022 and (name := _entry_of_another_user(path)):
                return f"another user has put {name} into it", f"move {name} out of it"
            if facts.st_mode & 0o077:
                os.chmod(path, stat.S_IMODE(facts.st_mode) & ~0o077)
            return "", ""
    except OSError:  # It is missing, or its file system is read-only or has no modes.
        pass
    return why_foreign(path) if os.path.isdir(path) else "", ""


def can_be_swapped(path: str) -> bool:
    """Return whether anybody may put something else in the place of `path`, unless it is listed."""
    above = os.path.dirname(path)
    try:
        return _lets_anybody_swap(above, os.stat(above)) and not _is_listed(path)
    except OSError:
        return False


def ignores_modes(folder: str) -> bool:
    """Return whether even something that is made private in `folder` shows as open to anybody.

    That explains a refusal, but is no reason for trust: such a mount may really let anybody write.
    """
    try:
        return bool(_sample_in(folder).st_mode & stat.S_IWOTH)
    except OSError:
        return False


def why_foreign_below(named: str, path: str) -> str:
    """Return why `path` is foreign, which this program keeps below the folder `named`.

    A disk may show another owner or mode for this user's own files, as NFS does with `root_squash`.
    So `path` is accepted if it looks like a file that this user creates in `named`.
    """
    if not (why := why_foreign(path)):
        return ""
    try:
        own = _sample_in(named)
        link, target = os.lstat(path), os.stat(path)
    except OSError:
        return why
    is_more_open = target.st_mode & ~own.st_mode & stat.S_IWOTH
    return "" if own.st_uid == link.st_uid == target.st_uid and not is_more_open else why


def extend(entries: str) -> None:
    """Add `entries`, in the format of VARIABLE, to what this process and its children trust."""
    joined = f"{os.environ.get(VARIABLE, '')}{os.pathsep}{entries}".split(os.pathsep)
    if entries:
        os.environ[VARIABLE] = os.pathsep.join(dict.fromkeys(filter(None, joined)))


def make_private(folder: str | os.PathLike[str]) -> None:
    """Create the folder and all missing folders above it with mode 700.  Raises OSError."""
    above = os.path.dirname(os.path.abspath(folder))
    if not os.path.lexists(above):
        make_private(above)
    os.makedirs(folder, 0o700, exist_ok=True)


def _fault_of_place(path: str) -> tuple[str, str] | None:
    """Return why a stranger may have swapped the state folder `path`, and how to repair that.

    The owner of the folder above can swap it too.  That is accepted of a group's or a service's
    folder, but not of one that anybody could have made.  Raises OSError.
    """
    above = os.path.dirname(path)
    facts = os.stat(above)
    is_anybodys = os.stat(os.path.dirname(above)).st_mode & stat.S_IWOTH
    if is_anybodys and _why_of_another_user(above, facts):
        return f"{above} belongs to another user", ""
    if not _lets_anybody_swap(above, facts):
        return None
    try:
        return _fault_in_open_place(path)
    except OSError as error:
        return f"anybody may replace what is in {above}, and it is unusable ({error.strerror})", ""


def _fault_in_open_place(path: str) -> tuple[str, str] | None:
    """Check a state folder that anybody may rename, and create it if necessary.  Raises OSError."""
    above = os.path.dirname(path)
    if not os.path.lexists(path):
        os.makedirs(path, 0o700, exist_ok=True)  # Or a stranger could make it after this check.
    facts = os.stat(path)
    if facts.st_mode & stat.S_IWOTH and ignores_modes(above):
        return NO_MODES, "set XDG_STATE_HOME to a folder on another file system"
    if why := _why_of_another_user(path, facts):
        return why, ""
    if facts.st_uid != os.geteuid():
        return f"anybody may replace what is in {above}", ""
    if facts.st_mode & 0o077:
        # A stranger may have filled another open folder of this user, and given it this name.
        for name in os.listdir(path):
            if why_foreign(os.path.join(path, name)):
                why = f"another user may have written {name!a} in it"
                return why, "if you trust what it holds, close it with `chmod 700`"
    return None


def _lets_anybody_swap(folder: str, facts: os.stat_result) -> bool:
    is_open = facts.st_mode & stat.S_IWOTH and not facts.st_mode & stat.S_ISVTX
    return bool(is_open) and not _has_no_real_owner(folder, facts)


def _sample_in(folder: str) -> os.stat_result:
    """Return how a private folder of this user looks in `folder`.  Raises OSError."""
    sample = os.path.join(folder, f".owner-{os.urandom(8).hex()}")
    os.mkdir(sample, 0o700)
    facts = os.lstat(sample)
    os.rmdir(sample)
    return facts


def _entry_of_another_user(folder: str) -> str:
    with os.scandir(folder) as entries:
        for entry in entries:
            if _why_of_another_user(entry.path, entry.stat(follow_symlinks=False)):
                return ascii(entry.name)
    return ""


def _why_of_another_user(path: str, target: os.stat_result) -> str:
    """Return a clause with the owner of the file or of the link to it, unless both are trusted."""
    for facts in (os.lstat(path), target):
        if not _is_owner_trusted(path, facts):
            return f"it belongs to {_name_of(facts.st_uid)}"
    return ""


def _is_owner_trusted(path: str, facts: os.stat_result) -> bool:
    if facts.st_uid in {0, os.geteuid()} or _is_listed(path) or _is_part_of_home(path, facts):
        return True
    if os.geteuid() == 0:
        if os.environ.get("SUDO_UID") == str(facts.st_uid):
            return True
        # The user has mounted a folder of their own into the container.
        if any(map(os.path.exists, CONTAINER_MARKS)) and _type_of_own_mount(path, facts):
            return True
    return _has_no_real_owner(path, facts)


def _is_part_of_home(path: str, facts: os.stat_result) -> bool:
    """Return whether the file is in this user's home directory, and has the same owner as that.

    NFS may show that owner as `nobody`.  A real other owner can edit the user's `.profile` anyway.
    """
    home = os.path.expanduser("~")
    if home in {"~", "/"}:  # This user has no home of their own.
        return False
    try:
        top = os.stat(home)
    except OSError:
        return False
    is_like_home = top.st_uid == facts.st_uid and not top.st_mode & stat.S_IWOTH
    return is_like_home and _is_in(_place_of(path, facts), os.path.realpath(home))


def _has_no_real_owner(path: str, facts: os.stat_result) -> bool:
    return _type_of_own_mount(path, facts) in _WITHOUT_OWNERS


def _type_of_own_mount(path: str, facts: os.stat_result) -> str:
    """Return the type of the file's file system if the file has the owner of the mount point."""
    place = _place_of(path, facts)
    point, kind = "/", ""
    try:
        with open(MOUNTS, "rb") as mounts:
            for line in mounts:
                _, escaped, its_kind = line.split()[:3]
                its_point = os.fsdecode(escaped.decode("unicode_escape").encode("latin-1"))
                if _is_in(place, its_point) and _is_in(its_point, point):
                    point, kind = its_point, os.fsdecode(its_kind)
        top = os.stat(point)
    except (OSError, ValueError):
        return ""
    return kind if (top.st_uid, top.st_dev) == (facts.st_uid, facts.st_dev) else ""


def _is_listed(path: str) -> bool:
    entries = filter(os.path.isabs, os.environ.get(VARIABLE, "").split(os.pathsep))
    return any(
        (place := _without_links(path)) == _without_links(entry)
        or _is_in(place, os.path.realpath(entry))
        for entry in entries
    )


def _place_of(path: str, facts: os.stat_result) -> str:
    """Return the real path of what `facts` describe, which is a link or else its target."""
    return _without_links(path) if stat.S_ISLNK(facts.st_mode) else os.path.realpath(path)


def _without_links(path: str) -> str:
    """Return the absolute path, with the links in all but its last component resolved."""
    folder, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(folder), name)


def _is_in(path: str, folder: str) -> bool:
    return os.path.commonpath((path, folder)) == folder


def _name_of(uid: int) -> str:
    import pwd  # noqa: PLC0415 - only a refusal needs it

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
