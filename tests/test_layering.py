"""Rules for imports and other constructs in the library's source. Each test lists the offenders.

The rules are checked on syntax trees, so no optional dependency has to be installed.
"""

from __future__ import annotations

import ast
import graphlib
import re
import sys
import tomllib

from tests.support.sources import PACKAGE, Source, imports, sources

TOP = {"__init__", "__main__", "blocking"}
"""Modules that only re-export or wrap the layers, and so may import any of them."""

BASE = {
    "_types", "_errors", "_machine", "_fairness", "_features", "_paths", "_tasks", "_wakeup",
    "_discovery", "_platform", "_release", "_deprecation", "_lazy", "_bad_arguments", "_exit",
}  # fmt: skip
"""Modules that every layer may import."""

BELOW_GROUPS = {"core", "wire", "observe", "storage", "transport", "sessions"}
BELOW_NODES = BELOW_GROUPS | {"group", "replicated", "objects", "client"}

# The layers that each layer may import, besides itself and the base modules.
# `docs/architecture.md` shows the same structure.
LAYERS: dict[str, set[str]] = {
    "core": set(),
    "wire": {"core"},
    "observe": {"core", "wire"},
    "storage": {"core", "wire", "observe"},
    "transport": {"core", "wire", "observe"},
    "sessions": {"core", "wire"},
    "group": BELOW_GROUPS,
    "replicated": BELOW_GROUPS | {"group"},
    "objects": BELOW_GROUPS | {"group", "replicated"},
    "client": BELOW_GROUPS | {"group", "replicated", "objects"},
    "manager": BELOW_NODES,
    "web": BELOW_NODES | {"manager"},
    "serve": BELOW_NODES | {"manager", "web"},
    "bridge": BELOW_NODES | {"manager", "web", "serve"},
    "testing": BELOW_NODES | {"manager", "serve", "blocking"},
    "cli": BELOW_NODES | {"manager", "web", "serve", "testing"},
}

# A core that reads a clock, opens a file or uses global randomness cannot be replayed.
IMPURE_MODULES = {
    "asyncio", "concurrent", "datetime", "logging", "multiprocessing", "os", "pathlib",
    "secrets", "select", "shutil", "signal", "socket", "ssl", "subprocess",
    "tempfile", "threading", "time", "trio", "trio_util", "uuid",
}  # fmt: skip

# These would execute code sent by a peer, or tie a format to a Python version.
FORBIDDEN_EVERYWHERE = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "asyncio"}

# The library runs on Trio only. This file lets asyncio tasks call it.
ASYNCIO_SIDE = "bridge/_asyncio.py"

PURE_LAYERS = {"core", "wire"}

GLOBAL_RANDOM = {
    "choice", "choices", "getrandbits", "randint", "random", "randrange", "sample", "seed",
    "shuffle", "uniform",
}  # fmt: skip

DISTRIBUTIONS = {"opentelemetry": "opentelemetry-api", "backports": "backports-zstd"}
"""Dependencies whose distribution is not named after the module."""


def test_every_module_belongs_to_a_layer() -> None:
    known = {*TOP, *BASE, *LAYERS}
    assert [source.name for source in sources() if source.layer not in known] == []


def test_a_layer_imports_only_lower_layers() -> None:
    def allowed(layer: str) -> set[str]:
        return BASE | LAYERS.get(layer, set()) | {layer}

    offenders = [
        str(each)
        for each in imports()
        if each.is_internal
        and each.source.layer not in TOP
        and not (each.target and each.target[0] in allowed(each.source.layer))
    ]
    assert offenders == []


def test_no_layer_imports_private_modules_of_another() -> None:
    offenders = [
        str(each)
        for each in imports()
        if each.is_internal
        and each.source.layer != "testing"  # the simulator runs private parts directly
        and len(each.target) > 1
        and each.target[0] != each.source.layer
        and each.target[1].startswith("_")
    ]
    assert offenders == []


def imports_within(layer: str) -> dict[str, set[str]]:
    """The files of `layer` that each of its files imports, even if only for types."""
    names = {source.name for source in sources() if source.layer == layer}
    found: dict[str, set[str]] = {name: set() for name in names}
    for each in imports():
        if each.is_internal and each.source.layer == layer:
            path = "/".join(each.target)
            found[each.source.name] |= {f"{path}.py", f"{path}/__init__.py"} & names
    return found


def test_the_modules_of_a_group_have_no_import_cycle() -> None:
    graphlib.TopologicalSorter(imports_within("group")).prepare()  # the error lists a cycle


def test_only_the_handles_of_a_group_import_its_driver() -> None:
    users = {name for name, used in imports_within("group").items() if "group/_driver.py" in used}
    handles = {"__init__", "_group", "_local_group", "_deprecated"}
    assert users == {f"group/{name}.py" for name in handles}


def test_a_group_uses_only_declared_hooks_of_its_state_machine() -> None:
    """mypy checks their types, but would miss a use through `Any`."""
    declared = {
        node.name if isinstance(node, ast.FunctionDef) else ast.unparse(node.target)
        for source in sources()
        if source.name in {"_machine.py", "group/_object.py"}
        for node in source.nodes
        if isinstance(node, ast.FunctionDef | ast.AnnAssign)
    }
    offenders = [
        f"{source.name}:{node.lineno} uses {node.attr}"
        for source in sources()
        if source.layer == "group"
        for node in source.nodes
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_trioraft")
        and node.attr not in declared
    ]
    assert offenders == []


def test_groups_and_nodes_do_not_hide_an_object_from_mypy() -> None:
    def hides(node: ast.AST) -> bool:
        if isinstance(node, ast.Constant):  # for `getattr` and the like
            return str(node.value).startswith("_trioraft")
        untyped = r"(self\.)?_?(machine|hosted|object): (Final\[)?Any\b"
        is_annotated = isinstance(node, ast.AnnAssign | ast.arg)
        return is_annotated and re.match(untyped, ast.unparse(node)) is not None

    offenders = [
        f"{source.name}: {ast.unparse(node)}"
        for source in sources()
        if source.layer in {"group", "manager"}
        for node in source.nodes
        if hides(node)
    ]
    assert offenders == []


def test_core_and_wire_import_no_io_clock_or_threads() -> None:
    offenders = [
        str(each)
        for each in imports()
        if each.source.layer in PURE_LAYERS
        and not each.is_internal
        and each.target[0] in IMPURE_MODULES
    ]
    assert offenders == []


def test_core_and_wire_call_no_impure_builtins() -> None:
    offenders = [
        f"{source.name}:{node.lineno} calls {node.func.id}"
        for source in sources()
        if source.layer in PURE_LAYERS
        for node in source.nodes
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in {"open", "print", "input", "eval", "exec", "hash"}
    ]
    assert offenders == []


def test_randomness_is_injected() -> None:
    """Only `random.Random` is used, because the module's functions share a global generator."""
    offenders = [
        f"{source.name}:{node.lineno} uses random.{node.attr}"
        for source in sources()
        for node in source.nodes
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "random"
        and node.attr in GLOBAL_RANDOM
        and not is_local(source, "random", node.lineno)
    ]
    assert offenders == []


def is_local(source: Source, name: str, line: int) -> bool:
    """Whether `name` is a parameter or variable of a function that contains `line`."""
    return any(
        (isinstance(inner, ast.arg) and inner.arg == name)
        or (isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Store) and inner.id == name)
        for node in source.nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.lineno <= line <= (node.end_lineno or line)
        for inner in ast.walk(node)
    )


def test_nothing_can_execute_received_code() -> None:
    offenders = [
        str(each)
        for each in imports()
        if not each.is_internal
        and each.target[0] in FORBIDDEN_EVERYWHERE
        and (each.source.name, each.target[0]) != (ASYNCIO_SIDE, "asyncio")
    ]
    assert offenders == []


def test_safety_does_not_depend_on_assert() -> None:
    """``python -O`` removes asserts, so safety checks raise `InvariantError`."""
    offenders = [
        f"{source.name}:{node.lineno}"
        for source in sources()
        if source.layer != "testing"  # does not run in production
        for node in source.nodes
        if isinstance(node, ast.Assert)
    ]
    assert offenders == []


def test_memory_channels_are_bounded() -> None:
    offenders = [
        f"{source.name}:{node.lineno}"
        for source in sources()
        for node in source.nodes
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute | ast.Name | ast.Subscript)
        and "open_memory_channel" in ast.unparse(node.func)
        and any("inf" in ast.unparse(each) for each in (*node.args, *node.keywords))
    ]
    assert offenders == []


def test_every_imported_dependency_is_declared() -> None:
    project = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text())["project"]
    requirements = [*project["dependencies"]]
    for extra, more in project["optional-dependencies"].items():
        if extra != "examples":
            requirements += more
    declared = {re.split(r"[^\w-]", requirement)[0] for requirement in requirements}
    # `compression` is new in Python 3.14, and `_typeshed` exists only for type checkers.
    provided = {*sys.stdlib_module_names, "compression", "_typeshed", "_trioraft_pytest"}
    offenders = [
        str(each)
        for each in imports()
        if not each.is_internal
        and (module := each.target[0]) not in provided
        and DISTRIBUTIONS.get(module, module.replace("_", "-")) not in declared
    ]
    assert offenders == []
