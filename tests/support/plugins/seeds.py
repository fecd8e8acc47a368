"""One seed for the whole run. It determines the order of the tests, the inputs of Hypothesis, the
order of Trio's tasks, and the `seed` fixture.

The seed is fixed, so that a run repeats. Only ``-m slow`` draws a new one, which it prints.
"""

from __future__ import annotations

import secrets
from typing import Any

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers
from pytest_trio.plugin import TrioFixture
from trio._core import _run as trio_run

DEFAULT_SEED = 1

# No deadlines, so that tests pass on a busy host. `derandomize` would override the seed, and is on
# by default in CI.
settings.register_profile(
    "trioraft",
    deadline=None,
    derandomize=False,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("trioraft")

# Hypothesis also draws from the literals of all local modules that are imported, so a test's inputs
# would depend on which tests ran before it. There is no setting for that.
providers._get_local_constants = lambda: providers._local_constants


class _OrderedSet(dict[Any, None]):
    add = dict.setdefault


def _dependencies_in_order(
    fixture: TrioFixture, collect: Any = TrioFixture.register_and_collect_dependencies
) -> list[TrioFixture]:
    for each in fixture._pytest_kwargs.values():
        if isinstance(each, TrioFixture) and not each.user_done_events:
            each.user_done_events = _OrderedSet()
    return sorted(collect(fixture), key=lambda each: each.name)


# pytest-trio starts and ends async fixtures in the order of sets, which follows memory addresses.
TrioFixture.register_and_collect_dependencies = _dependencies_in_order


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, help="the seed of the run, to replay a failure")
    parser.addoption(
        "--seeds",
        type=int,
        default=0,
        help="run each selected test with the seeds from 1 to this",
    )


@pytest.hookimpl(tryfirst=True)  # before the plugins whose options this sets
def pytest_configure(config: pytest.Config) -> None:
    option = config.option
    if hasattr(config, "workerinput"):
        option.seed = config.workerinput["seed"]
    elif option.seed is None:
        option.seed = secrets.randbits(32) if option.markexpr == "slow" else DEFAULT_SEED
    option.hypothesis_seed = option.randomly_seed = option.seed


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["seed"] = node.config.option.seed


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if config.option.seed != DEFAULT_SEED:
        terminalreporter.write_line(f"to repeat this run: --seed {config.option.seed}")


@pytest.fixture(autouse=True)
def _seeded_task_order(seed: int) -> None:
    """Seed the order of tasks for the tests that run outside `virtual_world`."""
    trio_run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio_run._r.seed(seed)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    count: int = metafunc.config.getoption("--seeds")
    marks = metafunc.definition.iter_markers("parametrize")
    has_own = any("seed" in str(mark.args[0]) for mark in marks)
    if count and not has_own and not is_hypothesis_test(metafunc.function):
        metafunc.parametrize("seed", range(1, count + 1), indirect=True)


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of the run, or one of ``--seeds``. It is printed if the test fails."""
    chosen: int = getattr(request, "param", request.config.option.seed)
    request.node.add_report_section("call", "seed", f"to replay: --seed {chosen}")
    return chosen
