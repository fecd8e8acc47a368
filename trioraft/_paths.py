"""File paths that users give us."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TypeAlias

from ._errors import ConfigError, repr_of

StrPath: TypeAlias = str | os.PathLike[str]
"""A path given as `str`, `pathlib.Path` or `trio.Path`."""


def expand_home(path: object, name: str = "the path") -> str:
    """Expand a leading ``~`` or ``~user``. Shells leave it alone in ``1=~/data``, in ``--out=~/x``
    and in environment files.

    Args:
        name: the option or argument that holds the path, for error messages.

    Raises:
        ConfigError: it is not a path, it is empty, or the home directory is unknown.
    """
    text = os.fspath(path) if isinstance(path, str | os.PathLike) else None
    if not isinstance(text, str) or not text or "\0" in text:
        raise ConfigError(f"{name} must be a file system path, not {repr_of(path)}")
    # Not `Path.expanduser`: `Path` drops the "./" with which users protect a literal "~".
    expanded = os.path.expanduser(text)  # noqa: PTH111  # `Path` raises for an unknown user
    if expanded.startswith("~"):
        raise ConfigError(
            f"{name} is {text!r}, but the home directory for {text.partition('/')[0]!r} is unknown:"
            f" use an absolute path, or {'./' + text!r} if the name really starts with a tilde"
        )
    return expanded


def absolute_path(path: object, name: str = "the path") -> Path:
    """Expand ``~`` as `expand_home` does, and make the path absolute.

    Call this once, where the path is given, so that a later `os.chdir` does not change its
    meaning. Symbolic links and ``..`` are kept: a link may be repointed later, for example to
    rotate a certificate.

    Raises:
        ConfigError: as `expand_home`; or the path is relative, and the working directory no longer
            exists.
    """
    expanded = expand_home(path, name)
    try:
        return Path(expanded).absolute()
    except OSError as error:
        raise ConfigError(
            f"{name} is relative ({expanded!r}), but the working directory cannot be found"
            f" ({error.strerror}): use an absolute path"
        ) from None
