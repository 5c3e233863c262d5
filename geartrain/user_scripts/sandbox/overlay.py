"""A copy-on-write view at the real paths: overlayfs in a mount namespace, and all else read-only."""

from __future__ import annotations

import errno
import os
import re
import shutil
import struct
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path

from geartrain.engines.launch.linux_syscalls import call_libc
from geartrain.user_scripts.sandbox.kernel import AT_FDCWD, open_as_seen_by
from geartrain.user_scripts.sandbox.view import (
    KERNEL_FOLDERS,
    SHARED_MEMORY,
    FileAction,
    FileView,
    call_in_fork,
    is_inside,
    walk,
)

_CLONE_NEWNS = 0x20000
_CLONE_NEWUSER = 0x10000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_AT_RECURSIVE = 0x8000
_MOUNT_SETATTR = 442
_SET_READ_ONLY = struct.pack("4Q", 1, 0, 0, 0)
_SET_WRITABLE = struct.pack("4Q", 0, 1, 0, 0)
_CAPABILITY_VERSION = 0x20080522
_SERVICE_FOLDERS = ("/run", "/var")
"""Sockets do not work through an overlay, and those in these folders look up users and hosts."""
_SYSTEM_FOLDERS = ("/boot", "/etc", "/lost+found", "/usr")
_MAX_INSPECTED_ENTRIES = 2000


class OverlayView(FileView):
    """Needs the right to mount, or to create a user namespace."""

    _namespaces: tuple[int, ...] = ()

    def create(self) -> None:
        variables = [value for value in os.environ.values() if value.startswith("/")]
        paths = [self.spec.project, *self.spec.named_paths, str(self.spec.folder.parent), sys.prefix, *variables]
        self._likely_paths = {os.path.realpath(path) for path in (*paths, *self.spec.caches)}
        self._mounts = _mount_points()
        (self.spec.folder / "tmp").mkdir(exist_ok=True)
        # Descriptors keep the namespaces alive, so they vanish with the last process that uses them.
        self._namespaces = tuple(call_in_fork(self._build_namespaces))

    def enter(self) -> None:
        for descriptor in self._namespaces:
            call_libc("setns", descriptor, 0)
        if len(self._namespaces) > 1 and os.getuid():  # joining a user namespace has granted all rights in it
            call_libc("capset", struct.pack("Ii", _CAPABILITY_VERSION, 0), bytes(24))
        self.close()
        os.chdir(self.spec.project)
        if changed := self.environment({}):
            os.environ.update(changed)
            tempfile.tempdir = None

    def environment(self, variables: Mapping[str, str]) -> dict[str, str]:
        temporary_folder = str(self.spec.folder.parents[1])
        if self._has_mount_inside(temporary_folder):  # only its subfolders can be covered, so it stays read-only
            return {**variables, "TMPDIR": str(self.spec.folder / "tmp")}
        return dict(variables)

    def close(self) -> None:
        for descriptor in self._namespaces:
            os.close(descriptor)
        self._namespaces = ()

    def prepare(self, action: FileAction, path: str, pid: int) -> str | None:
        if action in ("enter", "list"):
            return None
        if action in ("write", "overwrite", "metadata"):
            with suppress(OSError), open_as_seen_by(pid, path) as file:
                path = os.readlink(file)
        folder, name = os.path.split(path.rstrip("/"))
        with ExitStack() as stack:
            try:
                parent = stack.enter_context(open_as_seen_by(pid, folder))
            except OSError:  # the kernel will tell the caller
                return None
            path = os.path.normpath(os.path.join(os.readlink(parent), name))
            if is_inside(path, [SHARED_MEMORY]):
                return path
            seen = f"{parent}/{name}"
            if action == "move" and os.path.isdir(path) and os.path.isdir(seen) and not os.path.islink(seen):
                # Without privileges, overlayfs renames only folders that were created in the view.
                temporary = f"{parent}/.moving-{os.urandom(4).hex()}"
                _move(seen, temporary)
                os.rename(temporary, seen)
        return None

    def _build_namespaces(self) -> list[int]:
        roots: set[str] = set()
        for mount in ("/", *self._mounts):
            roots.update(self._folders_to_cover(mount))
        if self.spec.is_trial:
            needed = (self.spec.project, self.spec.root)
            roots = {root for root in roots if any(is_inside(path, [root]) for path in needed)}
        if not os.path.exists(self.spec.root):
            self._create_upper_folders(roots)
        names = _unshare()
        call_libc("mount", None, "/", None, _MS_REC | _MS_PRIVATE, None)

        writable = {path: os.open(path, os.O_PATH) for path in self.spec.writable}
        os.chdir(self.spec.folder.parent)  # relative paths still reach the real folder once it is covered
        covered = []
        problem = "it contains a mount point, or is read-only"
        for root in roots:
            try:
                self._cover(root)
                covered.append(root)
            except OSError as error:
                problem = str(error)
        if not is_inside(self.spec.project, covered):
            raise OSError(f"cannot cover the working directory: {problem}")
        for path, descriptor in writable.items():
            os.makedirs(path, exist_ok=True)
            call_libc("mount", f"/proc/self/fd/{descriptor}", path, None, _MS_BIND, None)
        call_libc("syscall", _MOUNT_SETATTR, AT_FDCWD, "/", _AT_RECURSIVE, _SET_READ_ONLY, len(_SET_READ_ONLY))
        for path in (*covered, *writable, *self._mounts.intersection(["/proc", SHARED_MEMORY])):
            try:
                call_libc("syscall", _MOUNT_SETATTR, AT_FDCWD, path, 0, _SET_WRITABLE, len(_SET_WRITABLE))
            except OSError:
                # When another program removes a folder, its overlay goes too. What takes its place is read-only.
                if path not in covered or is_inside(self.spec.project, [path]):
                    raise
        return [os.open(f"/proc/self/ns/{name}", os.O_RDONLY) for name in names]

    def _has_mount_inside(self, folder: str) -> bool:
        return any(is_inside(mount, [folder]) for mount in self._mounts - {folder})

    def _folders_to_cover(self, folder: str) -> Iterator[str]:
        """Yield the outermost folders without a mount inside, which an overlay would hide."""
        if is_inside(folder, KERNEL_FOLDERS) or os.path.islink(folder) or not os.path.isdir(folder):
            return
        with suppress(OSError):
            if os.statvfs(folder).f_flag & os.ST_RDONLY:
                return
            if folder not in _SERVICE_FOLDERS and not self._has_mount_inside(folder):
                yield folder
                return
            for name in os.listdir(folder):
                child = os.path.join(folder, name)
                is_likely = child == "/var/tmp" or any(is_inside(path, [child]) for path in self._likely_paths)
                may_hold_data = folder not in _SERVICE_FOLDERS and child not in _SYSTEM_FOLDERS
                if is_likely or (may_hold_data and (folder == "/" or os.access(child, os.W_OK))):
                    yield from self._folders_to_cover(child)

    def _create_upper_folders(self, roots: set[str]) -> None:
        """In a user namespace, the kernel cannot copy up the folders of others, such as the parents of a project."""
        for path in roots | self._likely_paths:
            while not os.path.isdir(path):
                path = os.path.dirname(path)
            if is_inside(path, roots):
                os.makedirs(self.spec.root + path, exist_ok=True)

    def _cover(self, root: str) -> None:
        work = os.path.basename(tempfile.mkdtemp(prefix="work-", dir="."))
        folders = {"lowerdir": root, "upperdir": f"{self.spec.folder.name}/root{root}", "workdir": work}
        # Descriptors avoid quoting. "volatile" skips the flush of the whole disk at the end.
        options = [f"{name}=/proc/self/fd/{os.open(path, os.O_PATH)}" for name, path in folders.items()]
        call_libc("mount", "overlay", root, "overlay", 0, ",".join([*options, "userxattr", "volatile"]))


def has_files_of_others(project: str) -> bool:
    """Return whether the project has writable files of another user or group, which an overlay cannot change."""
    for entry in islice(walk(project), _MAX_INSPECTED_ENTRIES):
        with suppress(OSError):
            status = entry.stat(follow_symlinks=False)
            if (status.st_uid, status.st_gid) != (os.getuid(), os.getgid()) and os.access(entry.path, os.W_OK):
                return True
    return False


def _unshare() -> list[str]:
    """Move this process to a new mount namespace, and return the kinds of namespace that this took."""
    with suppress(PermissionError):  # in a user namespace, root could not read the files of others
        call_libc("unshare", _CLONE_NEWNS)
        return ["mnt"]
    user = os.getuid()
    group = os.getgid()
    call_libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNS)
    for name, text in {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}.items():
        Path("/proc/self", name).write_bytes(text.encode())
    return ["user", "mnt"]


def _mount_points() -> set[str]:
    points = set()
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        point = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), line.split()[4])
        points.add(os.fsdecode(point))
    return points


def _move(source: str, target: str) -> None:
    try:
        os.rename(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        os.mkdir(target)
        for name in os.listdir(source):
            _move(f"{source}/{name}", f"{target}/{name}")
        shutil.copymode(source, target)
        os.rmdir(source)
