"""``trioraft/blocking.pyi`` matches the code. ``tests/typing/blocking_api.py`` tests its effect."""

import ast
from decimal import Decimal
from pathlib import Path

import pytest

from tests.support.real_node import node
from tests.tools import blocking_stub
from trioraft import blocking
from trioraft.objects import Map

STUB = ast.parse(blocking_stub.PATH.read_text())
CLASSES = {each.name: each for each in STUB.body if isinstance(each, ast.ClassDef)}


def test_the_stub_is_up_to_date() -> None:
    expected = ast.unparse(ast.parse(blocking_stub.Stub().text()))
    assert ast.unparse(STUB).splitlines() == expected.splitlines(), (
        "run `python -m tests.tools.blocking_stub`"
    )


def test_the_public_classes_are_those_at_run_time() -> None:
    declared = {name for name in CLASSES if not name.startswith("_")}
    assert {name for name in dir(blocking) if name[0].isupper()} == declared | {"Blocking"}
    for kind in blocking_stub.BUILT_IN:
        assert getattr(blocking, f"Blocking{kind.__name__}") is kind


@pytest.mark.real
def test_every_member_of_a_portal_is_declared(tmp_path: Path) -> None:
    with (
        blocking.timeout(60),
        blocking.open_manager(**node(tmp_path)) as manager,
        blocking.connect(manager.bound_addresses, cluster_id="test") as cluster,
    ):
        for name, portal in {"BlockingCluster": cluster, "BlockingManager": manager}.items():
            declared = {
                getattr(each, "name", None) or each.target.id for each in CLASSES[name].body
            }
            public = {each for each in dir(portal) if not each.startswith("_")}
            assert public - declared == {"open", "close"}  # inherited from `Portal`

        manager.add_group(1, Map(), members={1})
        prices = blocking.BlockingShardedMap([cluster.open(1, blocking.BlockingMap[Decimal])])
        prices.put("tea", Decimal(1))
        assert prices.get("tea") == Decimal(1)
