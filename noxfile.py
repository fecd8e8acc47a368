"""The project's checks and tools, one per session. Plain `nox` runs those that a change must pass.

Start with ``nox -s tests`` and ``nox -s cluster``. Arguments after ``--`` are passed to the program
that the session runs.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import nox
from packaging.requirements import Requirement
from packaging.version import Version

nox.needs_version = ">=2024.4.15"
nox.options.sessions = ["tests", "long", "lint", "typing"]
nox.options.reuse_existing_virtualenvs = True
nox.options.error_on_external_run = True

# Without cached bytecode, every worker and every process that a test starts would compile the
# library again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

ROOT = Path(__file__).parent
CONSTRAINTS = str(ROOT / "requirements" / "constraints.txt")
GROUPS = nox.project.load_toml("pyproject.toml")
PROJECT = GROUPS["project"]

# Three workers even on two cores, because cluster tests often wait for their child processes.
# Each gets consecutive tests, so that it rarely repeats the module fixtures of another.
WORKERS = ("-n", "3", "--dist=worksteal")

# This many slow tests take up to about a minute on two cores.
SLOW_SAMPLE = 8

# These layers decide what is committed and decode untrusted input, so every branch needs a test.
FULLY_COVERED = ("trioraft/core/*", "trioraft/wire/*")

# All flake8-async rules except ASYNC120 (an error that a cancellation replaces no longer matters to
# the caller), ASYNC128 (`task_status` is often passed on), and ASYNC910 to 912 (private helpers
# need not checkpoint on every path).
ASYNC_OPTIONS = (
    "--enable=ASYNC",
    "--disable=ASYNC120,ASYNC128,ASYNC910,ASYNC911,ASYNC912",
    "--startable-in-context-manager=serve_manager,serve_storage,serve,run,_serve,_keep",
)

# After Ctrl-C, the cluster tools verify their data and stop their processes. By default, nox would
# kill them after 0.3 seconds.
GRACEFUL_STOP: Final = {"interrupt_timeout": 60, "terminate_timeout": 20}


def install(session: nox.Session, *groups: str, project: bool = True) -> None:
    """Install dependency groups in their pinned versions, and the project in editable mode."""
    wanted = nox.project.dependency_groups(GROUPS, *groups) if groups else ()
    session.install("-c", CONSTRAINTS, *(("-e", ".") if project else ()), *wanted)


def run_pytest(session: nox.Session, *arguments: str) -> None:
    # The order of a set of strings depends on this seed, which Python reads only when it starts.
    session.run("python", "-m", "pytest", *arguments, env={"PYTHONHASHSEED": "1"})


@nox.session
def tests(session: nox.Session) -> None:
    """Run the main tests of each feature in virtual time, and the README's example."""
    install(session, "test")
    # These tests never wait, so more workers than CPUs would only repeat the collection.
    workers = ("-n", "auto", "--maxprocesses=4", "--dist=worksteal")
    selection = session.posargs or ("-m", "short")
    run_pytest(session, *workers, "--durations=5", *selection)


@nox.session
def long(session: nox.Session) -> None:
    """Run the tests that `tests` leaves out, with a fixed sample of the slow ones."""
    install(session, "test-full")
    selection = ("-m", "not short", f"--sample={SLOW_SAMPLE}", *session.posargs)
    run_pytest(session, *WORKERS, "--durations=15", *selection)


# Tests that together exercise every dependency, including those of the extras.
DEPENDENCY_TESTS = (
    "tests/test_readme.py",
    "tests/test_pages.py",
    "tests/cli/test_certificates.py",
    "tests/examples/test_counter.py",
    "tests/features/test_objects.py",
    "tests/manager/test_cluster.py",
    "tests/features/test_tracing.py",
    "tests/storage/test_ring.py",
    "tests/transport/test_quic.py",
    "tests/transport/test_tcp.py",
    "tests/transport/test_tls.py",
    "tests/web/test_server.py",
    "tests/wire/test_messages.py",
)


@nox.session(python=nox.project.python_versions(GROUPS))
@nox.parametrize("versions", [nox.param(name, id=name) for name in ("oldest", "newest")])
def supported(session: nox.Session, versions: str) -> None:
    """Test each supported Python with the oldest allowed or the newest dependencies, for example
    ``nox -s "supported-3.11(oldest)"``.
    """
    constraints = Path(session.create_tmp()).resolve() / "versions.txt"
    constraints.write_text("\n".join(oldest_versions()) if versions == "oldest" else "")
    test = nox.project.dependency_groups(GROUPS, "test")
    session.install(
        "-c", str(constraints), f".[{','.join(PROJECT['optional-dependencies'])}]", *test
    )
    run_pytest(session, *WORKERS, *(session.posargs or DEPENDENCY_TESTS))


def oldest_versions() -> list[str]:
    """The lower bounds of all dependencies, as constraints. Where extras differ, the highest."""
    extras = itertools.chain.from_iterable(PROJECT["optional-dependencies"].values())
    bounds = sorted(
        (Version(bound.version), needed.name)
        for needed in map(Requirement, [*PROJECT["dependencies"], *extras])
        for bound in needed.specifier
        if bound.operator == ">="
    )
    return [*{name: f"{name}=={version}" for version, name in bounds}.values()]


@nox.session
def coverage(session: nox.Session) -> None:
    """Run all tests, and require 100 % branch coverage of core and wire, and 95 % of the rest."""
    install(session, "test")
    session.run("python", "-m", "coverage", "erase")
    run_pytest(session, *WORKERS, "--cov", "--cov-report=", *session.posargs)
    strict = ",".join(FULLY_COVERED)
    session.log("layers that need full coverage: %s", strict)
    session.run(
        "python",
        "-m",
        "coverage",
        "report",
        f"--include={strict}",
        "--fail-under=100",
        success_codes=[0, 2],
    )
    session.log("all other layers")
    session.run("python", "-m", "coverage", "report", f"--omit={strict}", "--fail-under=95")
    session.run(
        "python",
        "-m",
        "coverage",
        "report",
        f"--include={strict}",
        "--fail-under=100",
        "--format=total",
    )


@nox.session
def sim(session: nox.Session) -> None:
    """Simulate the core under seeded faults: ``nox -s sim -- --seeds 2000``."""
    install(session)
    session.run("python", "-m", "trioraft.testing.sim", *session.posargs)


@nox.session
def stack(session: nox.Session) -> None:
    """Run complete nodes in virtual time for many seeds, and check every result."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.whole_stack", *session.posargs)


@nox.session
def models(session: nox.Session) -> None:
    """Check Lock, Queue and Map against sequential models under faults, for many seeds."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.models", *session.posargs)


@nox.session
def transactions(session: nox.Session) -> None:
    """Check transactions, messages and timers under faults in virtual time, for many seeds."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.transactions", *session.posargs)


@nox.session
def lint(session: nox.Session) -> None:
    """Check style, formatting, misuse of Trio, and spelling."""
    install(session, "lint", project=False)
    session.run("ruff", "check", ".")
    session.run("ruff", "format", "--check", ".")
    session.run("codespell")
    # flake8-async takes seconds per file and uses one CPU, so it runs last, in parallel, and only
    # on files with async code.
    paths = sorted(Path("trioraft").rglob("*.py"), key=lambda path: path.stat().st_size)
    files = [str(path) for path in paths if "async " in path.read_text()]
    jobs = min(os.cpu_count() or 1, len(files))
    with ThreadPoolExecutor(jobs) as pool:
        runs = [
            pool.submit(session.run, "flake8-async", *ASYNC_OPTIONS, *files[job::jobs], log=False)
            for job in range(jobs)
        ]
    for run in runs:
        run.result()


@nox.session
def typing(session: nox.Session) -> None:
    """Type-check the library, and programs that use all of its public API."""
    install(session, "typing")
    session.run("mypy", "--strict", "trioraft", "_trioraft_pytest.py", "tests/typing")


@nox.session
def docs(session: nox.Session) -> None:
    """Build the documentation; a broken reference is an error."""
    install(session, "docs")
    output = ROOT / "docs" / "_build"
    shutil.rmtree(output, ignore_errors=True)
    session.run(
        "sphinx-build",
        "-n",
        "-W",
        "--keep-going",
        "-b",
        "html",
        "docs",
        str(output / "html"),
        *session.posargs,
    )


@nox.session
def bench(session: nox.Session) -> None:
    """Measure real processes: ``nox -s bench``, or ``-- --scenario years``,
    ``groups``, ``snapshot``, ``quic``, ``clients``, ``objects``, ``transactions`` or ``variants``;
    with ``-- --peers`` other systems beside this library.
    """
    session.install("-c", CONSTRAINTS, "-e", ".[examples,quic]")
    if any("peers" in word or "clients" in word for word in session.posargs):
        install(session, "peers", "peer-clients", project=False)
    session.run("python", "examples/bench.py", *session.posargs, **GRACEFUL_STOP)


@nox.session
def cluster(session: nox.Session) -> None:
    """Run three real nodes with many groups under load: ``nox -s cluster -- --seconds 60
    --kill-every 8``; ``--help`` lists the rest.
    """
    session.install("-c", CONSTRAINTS, "-e", ".[examples,quic]")
    session.run("python", "examples/cluster.py", *session.posargs, **GRACEFUL_STOP)


@nox.session
def upgrade(session: nox.Session) -> None:
    """Upgrade a cluster of the last release under load: ``nox -s upgrade -- --seconds 60``."""
    session.install("-c", CONSTRAINTS, "-e", ".[examples]")
    session.run("python", "-m", "tests.tools.upgrade", *session.posargs, **GRACEFUL_STOP)


@nox.session
def lifecycle(session: nox.Session) -> None:
    """Grow, shrink, upgrade, back up and restore a cluster under load: with 200 groups on real
    nodes, and for 50 seeds in virtual time. ``-- --only virtual`` selects one of the two.
    """
    install(session, "test")
    session.run("python", "-m", "tests.tools.lifecycle", *session.posargs, **GRACEFUL_STOP)


@nox.session
def torture(session: nox.Session) -> None:
    """Inject faults into real nodes, and check every result: ``nox -s torture -- --minutes 20``.
    Half of the time is for registers, which writes ``torture.html``, and half for an
    application on ``trioraft serve`` nodes.
    """
    install(session, "test")
    session.run("python", "-m", "tests.tools.torture", *session.posargs, **GRACEFUL_STOP)


@nox.session
def mutants(session: nox.Session) -> None:
    """Inject known bugs one at a time, and report the test that finds each."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.mutants", *session.posargs, **GRACEFUL_STOP)


@nox.session
def explore(session: nox.Session) -> None:
    """Try every order of events of a small cluster: ``nox -s explore -- --depth 10``."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.explorer", *session.posargs)


@nox.session
def powercuts(session: nox.Session) -> None:
    """Cut the power at every file operation: ``nox -s powercuts -- --seeds 5``."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.powercuts", *session.posargs)


@nox.session
def fuzz(session: nox.Session) -> None:
    """Fuzz all decoders: ``nox -s fuzz -- --minutes 10``."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.fuzz", *session.posargs)


@nox.session
def sql(session: nox.Session) -> None:
    """Run generated SQL programs on three replicas and on plain sqlite3, and compare them:
    ``nox -s sql -- --programs 2000``. ``-- --faults`` shows that known bugs are found.
    """
    install(session, "test")
    session.run("python", "-m", "tests.tools.sql_oracle", *session.posargs)


@nox.session
def build(session: nox.Session) -> None:
    """Build the wheel and the sdist, and test the wheel in a clean environment."""
    install(session, "build", project=False)
    pack(session, ROOT)


@nox.session
def release(session: nox.Session) -> None:
    """Build and check the next release from the last commit, into ``dist/``. With ``-- --write``,
    also update the version and the changelog in the working tree.
    """
    install(session, "build", "release", project=False)
    version = PROJECT["version"].partition(".dev")[0]
    source = Path(session.create_tmp()).resolve() / "source"
    shutil.rmtree(source, ignore_errors=True)
    session.run("git", "clone", "--quiet", str(ROOT), str(source), external=True)
    name_release(session, source, version)
    if url := PROJECT.get("urls", {}).get("Repository"):
        readme = source / "README.md"  # PyPI needs absolute links
        links = re.sub(r"\]\((?!https?:|#)", f"]({url}/blob/v{version}/", readme.read_text())
        readme.write_text(links)
    else:
        session.warn("README.md has relative links: set [project.urls] Repository")
    files = pack(session, source)
    session.run("twine", "check", "--strict", *map(str, files))
    (ROOT / "dist").mkdir(exist_ok=True)
    for file in files:
        shutil.copy(file, ROOT / "dist")
    if "--write" in session.posargs:
        name_release(session, ROOT, version)
    session.log("dist/ has %s", " and ".join(file.name for file in files))


def name_release(session: nox.Session, tree: Path, version: str) -> None:
    """Write the version and the changelog into a tree, unless it is already a release."""
    pyproject = tree / "pyproject.toml"
    before = pyproject.read_text()
    after = re.sub(r'^version = ".*\.dev.*"$', f'version = "{version}"', before, flags=re.MULTILINE)
    if after != before:
        pyproject.write_text(after)
        with session.chdir(tree):
            session.run("towncrier", "build", "--yes", "--version", version)


def pack(session: nox.Session, source: Path) -> list[Path]:
    """Build a tree, test its wheel in a new environment, and return the wheel and the sdist."""
    output = Path(session.create_tmp()).resolve() / "dist"
    shutil.rmtree(output, ignore_errors=True)
    session.run("python", "-m", "build", "--outdir", str(output), str(source))
    (wheel,), (sdist,) = output.glob("*.whl"), output.glob("*.tar.gz")

    elsewhere = Path(session.create_tmp()).resolve() / "elsewhere"
    shutil.rmtree(elsewhere, ignore_errors=True)
    session.run("python", "-m", "venv", str(elsewhere))
    python = str(elsewhere / "bin" / "python")
    session.run(
        python, "-m", "pip", "install", "--quiet", "-c", CONSTRAINTS, str(wheel), external=True
    )
    with session.chdir(elsewhere):
        session.run(python, "-I", str(source / ".ci" / "check_wheel.py"), external=True)
    return [wheel, sdist]
