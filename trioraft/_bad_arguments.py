"""Where the standard library raises an error of a local kind because of a bad argument.

Such an error occurs on all replicas, so it must not stop them (`is_process_local_error`). It is
recognized by its traceback, and only if this host shows no sign of a local cause.

The list comes from the handlers of `ImportError`, `OSError`, `MemoryError` and `RecursionError` in
Python 3.11 and 3.14 that raise another exception. The others are left out on purpose:

- `logging.config`, `pickle`, `pkgutil`, `pydoc`, `runpy`, `warnings` and `tarfile` report a module
  that is not installed on this host.
- `argparse`, `mailbox`, `plistlib`, `shutil`, `zipfile` and the network modules report a failure of
  a real file or socket.
- `gettext.c2py` reports a `RecursionError`, which depends on the depth of the caller's stack.
- `gzip`, `bz2`, `socket.inet_aton` and `socket.inet_pton` reject bad data with an `OSError` that
  has no ``errno``, which is not local in the first place.
"""

from __future__ import annotations

import errno
import functools
import importlib.util
import stat
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

_NO_SUCH_FILE: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG})

_COMMON_ZONE: Final = "America/New_York"
"""In every time zone database. Minimal hosts have UTC alone."""

_ZONE_DEPTH_MAX: Final = 16
"""The most separators in a key that is looked up in ``tzdata``. Real keys have up to two."""


@functools.cache
def limit_zone_depth() -> None:
    """Make `zoneinfo` report a very deep key as unknown, in the whole process.

    It imports a package for each part of the key, recursively. So from about 230 parts, the depth
    of the caller's stack decides between `ZoneInfoNotFoundError` and `RecursionError`. Accepting
    the latter as a result would let replicas diverge in a command that handles the former.
    """
    common: Any = getattr(importlib.import_module("zoneinfo"), "_common", None)
    if (load := getattr(common, "load_tzdata", None)) is None:
        return  # the names are private, and a Python without them must still run a node

    def load_tzdata(key: object) -> Any:
        if isinstance(key, str) and key.count("/") + key.count(".") > _ZONE_DEPTH_MAX:
            raise common.ZoneInfoNotFoundError(f"No time zone found with key {key}")
        return load(key)

    common.load_tzdata = load_tzdata


def _is_unknown_zone(error: BaseException, variables: Mapping[str, Any]) -> bool:
    """Judge an error from the search for a time zone in the package ``tzdata``.

    `zoneinfo` replaces most of them by `ZoneInfoNotFoundError`. It lets through those for a key
    that is too long, and in older versions of Python that for a directory.
    """
    if not isinstance(key := variables.get("key"), str):
        return False
    if isinstance(error, ModuleNotFoundError):
        is_of_the_key = (error.name or "").partition(".")[0] == "tzdata"
    else:
        is_of_the_key = isinstance(error, OSError) and error.errno in _NO_SUCH_FILE
    if not is_of_the_key:
        return False
    import zoneinfo  # late, to keep `import trioraft` cheap

    # `zoneinfo` reports a missing database or an unreadable directory as an unknown key too.
    try:
        zoneinfo.ZoneInfo.no_cache(_COMMON_ZONE)
        package = importlib.util.find_spec("tzdata")
        places = (package and package.submodule_search_locations) or ()
        roots = [*map(Path, zoneinfo.TZPATH), *(Path(each, "zoneinfo") for each in places)]
        return not any(_is_file(root / key) for root in roots)
    except Exception:  # noqa: BLE001  # any failure of these checks is local
        return False


def _is_file(path: Path) -> bool:
    """Like `Path.is_file`, but raise if the answer is unknown."""
    try:
        return stat.S_ISREG(path.stat().st_mode)
    except ValueError:  # no file can have this name
        return False
    except OSError as error:
        if error.errno not in _NO_SUCH_FILE:
            raise
        return False


_PLACES: Final[Mapping[tuple[str, str], Callable[[BaseException, Mapping[str, Any]], bool]]] = {
    ("zoneinfo._common", "load_tzdata"): _is_unknown_zone,
}
"""By module and function: whether an error that reached it, with these local variables, is due to
the argument.
"""


def is_of_an_argument(error: BaseException) -> bool | None:
    """Whether an error of a local kind is due to a bad argument. None if its traceback has none of
    the listed places.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        place = frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
        if (judge := _PLACES.get(place)) is not None:
            return judge(error, frame.f_locals)
    return None
