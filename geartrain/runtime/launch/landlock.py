"""Forbids a process to change files; see landlock(7)."""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Iterable
from contextlib import suppress

from geartrain.runtime.launch.linux_syscalls import call_libc

PR_SET_NO_NEW_PRIVS = 38
_LANDLOCK_CREATE_RULESET = 444
_LANDLOCK_ADD_RULE = 445
_LANDLOCK_RESTRICT_SELF = 446
_LANDLOCK_GET_VERSION = 1
_LANDLOCK_PATH_RULE = 1
_LANDLOCK_WRITE_FILE = 0x2
_LANDLOCK_CHANGE_FOLDER = 0x3FF0  # create, remove, link and rename
_LANDLOCK_TRUNCATE = 0x4000


def restrict_writes(writable: Iterable[str]) -> None:
    """Use Landlock to let this process and its children write only to, or below, the given paths."""
    version = call_libc("syscall", _LANDLOCK_CREATE_RULESET, None, 0, _LANDLOCK_GET_VERSION)
    if version < 2:
        raise OSError("it needs Linux 5.19")
    file_rights = _LANDLOCK_WRITE_FILE
    if version > 2:
        file_rights |= _LANDLOCK_TRUNCATE
    all_rights = file_rights | _LANDLOCK_CHANGE_FOLDER
    rules = call_libc("syscall", _LANDLOCK_CREATE_RULESET, struct.pack("Q", all_rights), 8, 0)
    for path in writable:
        with suppress(OSError):  # a missing rule only forbids more
            descriptor = os.open(path, os.O_PATH)
            try:
                rights = all_rights if stat.S_ISDIR(os.fstat(descriptor).st_mode) else file_rights
                call_libc(
                    "syscall", _LANDLOCK_ADD_RULE, rules, _LANDLOCK_PATH_RULE, struct.pack("=Qi", rights, descriptor), 0
                )
            finally:
                os.close(descriptor)
    call_libc("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call_libc("syscall", _LANDLOCK_RESTRICT_SELF, rules, 0)
    os.close(rules)
