"""Converters for paths, IP addresses, pydantic's secrets and numpy's scalars.

No module is imported for them: a program that has such a class has done that. They need level 5.
"""

from __future__ import annotations

import math
import re
import sys
from functools import lru_cache
from typing import Any, Final

from ._converter import SECRETS, Converter, MisfitError, Walk, checked_scalar, show
from ._numpy import NUMPY, python_type
from ._scalars import Text

_PATHS: Final = ("Path", "PurePath", "PosixPath", "PurePosixPath", "WindowsPath", "PureWindowsPath")
_ADDRESSES: Final = {
    "IPv4Address": "192.0.2.1",
    "IPv4Interface": "192.0.2.1/24",
    "IPv4Network": "192.0.2.0/24",
    "IPv6Address": "2001:db8::1",
    "IPv6Interface": "2001:db8::1/32",
    "IPv6Network": "2001:db8::/32",
}
_MAPPED: Final = r"^::ffff:([0-9a-f]+):([0-9a-f]+)(?![0-9a-f:])"


@lru_cache(maxsize=4096)
def library_converter(kind: Any) -> Converter | None:
    """Return the converter for a class of this module, or None for any other."""
    name = kind.__name__
    if name in _PATHS and _is_in("pathlib", kind):
        # A concrete path of another operating system has no instances here.
        is_foreign = name == ("PosixPath" if sys.platform == "win32" else "WindowsPath")
        return None if is_foreign else _Path(kind)
    if name in _ADDRESSES and _is_in("ipaddress", kind):
        return _Address(kind, _ADDRESSES[name])
    if name in SECRETS and _is_in("pydantic.types", kind):
        return _Secret(kind)
    return None if python_type(kind) is None else _NumpyScalar(kind)


def address_versions(kind: type) -> list[type]:
    """Return the two classes that one of pydantic's ``IPvAny`` types stands for, or none."""
    if not (kind.__name__.startswith("IPvAny") and _is_in("pydantic.networks", kind)):
        return []
    names = [kind.__name__.replace("Any", version) for version in "46"]
    return [getattr(sys.modules["ipaddress"], name) for name in names]


def numpy_converter(name: str) -> Converter | None:
    """Return the converter of this name, if it is for a numpy scalar and numpy is imported."""
    known = vars(sys.modules["numpy"]) if "numpy" in sys.modules else {}
    kind = known.get(name.removeprefix(NUMPY))
    return library_converter(kind) if isinstance(kind, type) and python_type(kind) else None


def _is_in(module: str, kind: type) -> bool:
    return getattr(sys.modules.get(module), kind.__name__, None) is kind


class _Path(Text):
    """A path, with forward slashes on every operating system."""

    is_external = True

    def __init__(self, kind: Any) -> None:
        super().__init__(type(kind()), "data/report.txt")  # `Path()` is of a subclass
        self.name = kind.__name__

    def format(self, value: Any) -> str:
        text: str = checked_scalar(value.as_posix())
        return text

    def parse(self, plain: Any) -> Any:
        return self.kind(plain)


class _Address(Text):
    """An address, an interface or a network."""

    is_external = True

    def format(self, value: Any) -> str:
        # Only newer versions of Python write a mapped IPv4 address with dots.
        text: str = checked_scalar(re.sub(_MAPPED, _dotted, str(value)))
        return text

    def parse(self, plain: Any) -> Any:
        # Without its prefix length, a network would look like an address in a union.
        if type(plain) is not str or ("/" in plain) != ("/" in self.example):
            raise ValueError
        return self.kind(plain)


def _dotted(groups: re.Match[str]) -> str:
    octets = [octet for group in groups.groups() for octet in divmod(int(group, 16), 256)]
    return f"::ffff:{'.'.join(map(str, octets))}"


class _Secret(Converter):
    """The plain form is the secret itself, so no error has it."""

    is_external = True

    def __init__(self, kind: Any) -> None:
        self.kind, self.name = kind, kind.__name__
        self.forms = frozenset({SECRETS[self.name]})

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not self.kind:
            raise self.wrong_type(value, self.kind)
        if type(plain := value.get_secret_value()) not in self.forms:
            raise MisfitError(f"this {self.name} holds a {type(plain).__name__}")
        return checked_scalar(plain)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) not in self.forms:
            wanted = SECRETS[self.name].__name__
            raise MisfitError(f"expected {wanted} for a {self.name}, not {type(plain).__name__}")
        return self.kind(plain)


class _NumpyScalar(Converter):
    """A numpy scalar that comes back as its own type."""

    is_external = True

    def __init__(self, kind: Any) -> None:
        self.kind, self._python_type = kind, python_type(kind)
        self.name = NUMPY + ("bool_" if self._python_type is bool else kind.__name__)
        self.forms = frozenset({self._python_type or object})

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not self.kind:
            raise self.wrong_type(value, self.kind)
        return checked_scalar(value.item())

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        # JSON may have an int for a float.
        is_whole = type(plain) is int and self._python_type is float
        if (type(plain) is self._python_type or is_whole) and self._has_room_for(plain):
            return self.kind(plain)
        raise MisfitError(f"expected {self.name}, not {show(plain)}")

    def _has_room_for(self, plain: Any) -> bool:
        """Depending on its version, numpy would wrap the number around, warn or raise."""
        numpy = sys.modules["numpy"]
        if self._python_type is int:
            return bool(numpy.iinfo(self.kind).min <= plain <= numpy.iinfo(self.kind).max)
        if self._python_type is float and (type(plain) is int or math.isfinite(plain)):
            return bool(abs(plain) <= float(numpy.finfo(self.kind).max))
        return True
