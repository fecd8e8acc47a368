"""Makes the standard library look to trioraft as it does on the system in ``PRETEND_PLATFORM``.

With this directory on ``PYTHONPATH``, child processes are affected too. Only imports by trioraft
see the difference: Trio and the standard library still have to run on Linux.
"""

import builtins
import os
import types

LINUX_ONLY = {
    "caio": "*",
    "fcntl": "F_OFD_SETLK F_SETPIPE_SZ",
    "os": "fdatasync posix_fadvise posix_fallocate pipe2 eventfd pidfd_open sched_getaffinity"
    " RWF_NOWAIT O_DIRECT O_TMPFILE O_PATH memfd_create",
    "select": "epoll",
    "signal": "pidfd_send_signal",
    "socket": "SO_PEERCRED SOCK_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT MSG_MORE",
    "time": "CLOCK_BOOTTIME",
}
POSIX_ONLY = {
    **dict.fromkeys(("fcntl", "resource", "pwd", "grp", "termios"), "*"),
    "os": "fork register_at_fork getuid geteuid chown fchmod pread pwrite preadv pwritev killpg"
    " setsid getpgid statvfs uname major minor O_CLOEXEC O_DIRECTORY O_DSYNC O_NOFOLLOW O_NONBLOCK",
    "select": "poll",
    "signal": "SIGKILL SIGHUP SIGPIPE SIGQUIT SIGUSR1 SIGUSR2 SIGCHLD SIGALRM pthread_sigmask",
    "socket": "AF_UNIX SO_REUSEPORT MSG_DONTWAIT",
    "time": "clock_gettime CLOCK_MONOTONIC",
}

PLATFORM = os.environ["PRETEND_PLATFORM"]
MISSING = {"sys": set()}
for table in {"darwin": [LINUX_ONLY], "win32": [LINUX_ONLY, POSIX_ONLY]}[PLATFORM]:
    for module, names in table.items():
        MISSING.setdefault(module, set()).update(names.split())

F_FULLFSYNC = 51
ADDED = {
    "sys": {"platform": PLATFORM},
    "os": {"name": "nt"} if PLATFORM == "win32" else {},
    "fcntl": {"F_FULLFSYNC": F_FULLFSYNC, "fcntl": lambda descriptor, _: os.fsync(descriptor)},
}


class Disguised(types.ModuleType):
    def __getattr__(self, name):
        if name in MISSING[self.__name__]:
            raise AttributeError(f"{self.__name__}.{name} does not exist on {PLATFORM}")
        added = ADDED.get(self.__name__, {})
        return added[name] if name in added else getattr(real_import(self.__name__), name)


def disguising_import(name, globals=None, locals=None, fromlist=(), level=0):  # noqa: A002
    importer = (globals or {}).get("__name__", "")
    if level or name not in MISSING or importer.partition(".")[0] != "trioraft":
        return real_import(name, globals, locals, fromlist, level)
    if "*" in MISSING[name]:
        raise ModuleNotFoundError(f"{name} does not exist on {PLATFORM}", name=name)
    return Disguised(name)


real_import, builtins.__import__ = builtins.__import__, disguising_import
