"""A process that gevent or eventlet has patched is rejected with the cause and a remedy."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

import trioraft
from tests.support.bridge.things import Things
from trioraft.blocking import Portal


def pretend(monkeypatch: pytest.MonkeyPatch, module: str, patched: str) -> None:
    def is_patched(*names: str) -> bool:
        return ".".join(names) == patched

    checks = ("is_module_patched", "is_object_patched", "is_monkey_patched")
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**dict.fromkeys(checks, is_patched)))


@pytest.mark.parametrize(
    ("module", "patched"),
    [("gevent.monkey", name) for name in ("threading", "queue", "select.epoll")]
    + [("eventlet.patcher", name) for name in ("thread", "select", "socket")],
)
def test_connect_is_rejected(monkeypatch: pytest.MonkeyPatch, module: str, patched: str) -> None:
    pretend(monkeypatch, module, patched)
    with pytest.raises(trioraft.ConfigError, match=f"{module.partition('.')[0]} has .* gthread"):
        trioraft.blocking.connect([])


@pytest.mark.real
@pytest.mark.parametrize("module", ["gevent.monkey", "eventlet.patcher"])
def test_harmless_patches_are_accepted(monkeypatch: pytest.MonkeyPatch, module: str) -> None:
    pretend(monkeypatch, module, "subprocess")
    with Portal(Things.opened(), is_node=False) as things:
        assert things.double(2) == 4
