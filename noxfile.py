"""Every check that the project has, each as one session. `nox` alone runs what a change
must pass before it is sent.

The two that a stranger needs: ``nox -s tests`` and ``nox -s cluster``. Arguments after ``--`` go to
the program that a session runs.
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

nox.needs_version = ">=2024.4.15"
nox.options.sessions = ["tests", "lint", "typing"]
nox.options.reuse_existing_virtualenvs = True
nox.options.error_on_external_run = True

ROOT = Path(__file__).parent
CONSTRAINTS = str(ROOT / "requirements" / "constraints.txt")
GROUPS = nox.project.load_toml("pyproject.toml")
PROJECT = GROUPS["project"]

# Three workers, also on two cores: tests of whole clusters often wait for processes of their own.
WORKERS = ("-n", "3")

# This many slow tests take about 90 seconds on two cores.
SLOW_SAMPLE = 16

# The floors that decode what strangers send and that decide what is committed:
# there each branch has a test.
FLOORS_WITHOUT_GAPS = ("trioraft/core/*", "trioraft/wire/*")

# All codes of flake8-async but these: ASYNC120 (an error that gives way to a cancellation is missed
# by nobody: who cancelled has stopped asking), ASYNC128 (`task_status` is often handed on),
# ASYNC910 to 912 (not each path of each private helper has a checkpoint).
ASYNC_OPTIONS = (
    "--enable=ASYNC",
    "--disable=ASYNC120,ASYNC128,ASYNC910,ASYNC911,ASYNC912",
    "--startable-in-context-manager=serve_manager,serve,run,_serve,_keep",
)

# After Ctrl-C these read everything back and end their processes; nox would kill them
# after a third of a second.
PATIENCE: Final = {"interrupt_timeout": 60, "terminate_timeout": 20}


def install(session: nox.Session, *groups: str, project: bool = True) -> None:
    """Install the dependency groups, and the project itself as it
    stands, in the pinned versions.
    """
    wanted = nox.project.dependency_groups(GROUPS, *groups) if groups else ()
    session.install("-c", CONSTRAINTS, *(("-e", ".") if project else ()), *wanted)


@nox.session
def tests(session: nox.Session) -> None:
    """Run the test suite. `-- -m slow` runs the tests that this leaves out."""
    install(session, "test")
    selection = session.posargs or ("-m", "not slow")
    session.run("python", "-m", "pytest", *WORKERS, "--durations=15", *selection)


@nox.session
def slow_sample(session: nox.Session) -> None:
    """Run a fixed sample of the slow tests."""
    install(session, "test")
    selection = ("-m", "slow", f"--sample={SLOW_SAMPLE}", *session.posargs)
    session.run("python", "-m", "pytest", *WORKERS, "--durations=5", *selection)


# Tests that use each of the library's dependencies, those of its extras among them.
TELLING = (
    "tests/test_readme.py",
    "tests/test_pages.py",
    "tests/cli/test_certificates.py",
    "tests/examples/test_counter.py",
    "tests/replicated/test_replicated.py",
    "tests/manager/test_cluster.py",
    "tests/manager/test_tracing.py",
    "tests/storage/test_ring.py",
    "tests/transport/test_tcp.py",
    "tests/transport/test_tls.py",
    "tests/web/test_server.py",
    "tests/wire/test_messages.py",
)


@nox.session(python=nox.project.python_versions(GROUPS))
@nox.parametrize("versions", [nox.param(name, id=name) for name in ("oldest", "newest")])
def supported(session: nox.Session, versions: str) -> None:
    """Test a supported Python with the oldest versions of all dependencies that pyproject.toml
    allows, or with the newest that there are: ``nox -s "supported-3.11(oldest)"``.
    """
    constraints = Path(session.create_tmp()).resolve() / "versions.txt"
    constraints.write_text("\n".join(oldest_versions()) if versions == "oldest" else "")
    test = nox.project.dependency_groups(GROUPS, "test")
    session.install(
        "-c", str(constraints), f".[{','.join(PROJECT['optional-dependencies'])}]", *test
    )
    session.run("python", "-m", "pytest", *WORKERS, *(session.posargs or TELLING))


def oldest_versions() -> list[str]:
    """The lower bounds of all dependencies, as constraints."""
    extras = itertools.chain.from_iterable(PROJECT["optional-dependencies"].values())
    return [
        f"{needed.name}=={bound.version}"
        for needed in map(Requirement, [*PROJECT["dependencies"], *extras])
        for bound in needed.specifier
        if bound.operator == ">="
    ]


@nox.session
def coverage(session: nox.Session) -> None:
    """Run the test suite and hold each floor to its share of covered branches: all of core
    and wire, 95 % of the rest.
    """
    install(session, "test")
    session.run("python", "-m", "coverage", "erase")
    session.run("python", "-m", "pytest", *WORKERS, "--cov", "--cov-report=", *session.posargs)
    strict = ",".join(FLOORS_WITHOUT_GAPS)
    session.log("floors without gaps: %s", strict)
    session.run(
        "python",
        "-m",
        "coverage",
        "report",
        f"--include={strict}",
        "--fail-under=100",
        success_codes=[0, 2],
    )
    session.log("all other floors")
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
    """Simulate thousands of seeded schedules: ``nox -s sim -- --seeds 2000``. A failing seed is
    printed and replays exactly.
    """
    install(session)
    session.run("python", "-m", "trioraft.testing.sim", *session.posargs)


@nox.session
def stack(session: nox.Session) -> None:
    """Run whole clusters from many seeds, and check every answer."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.whole_stack", *session.posargs)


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
    """Type-check the library, and a program that uses all of its public API."""
    install(session, "typing")
    session.run("mypy", "--strict", "trioraft", "_trioraft_pytest.py", "tests/typing/public_api.py")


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
    ``groups``, ``snapshot`` or ``clients``; with ``-- --peers`` other systems beside this library.
    """
    session.install("-c", CONSTRAINTS, "-e", ".[examples]")
    if any("peers" in word or "clients" in word for word in session.posargs):
        install(session, "peers", project=False)
    session.run("python", "examples/bench.py", *session.posargs, **PATIENCE)


@nox.session
def cluster(session: nox.Session) -> None:
    """Run three real nodes with many groups under load: ``nox -s cluster -- --seconds 60
    --kill-every 8``; ``--help`` lists the rest.
    """
    session.install("-c", CONSTRAINTS, "-e", ".[examples]")
    session.run("python", "examples/cluster.py", *session.posargs, **PATIENCE)


@nox.session
def upgrade(session: nox.Session) -> None:
    """Upgrade a cluster under load, node by node, from the oldest version whose formats count:
    ``nox -s upgrade -- --seconds 60``.
    """
    session.install("-c", CONSTRAINTS, "-e", ".[examples]")
    session.run("python", "-m", "tests.tools.upgrade", *session.posargs, **PATIENCE)


@nox.session
def torture(session: nox.Session) -> None:
    """Hurt real nodes, and check each answer: ``nox -s torture -- --minutes 20``. Writes
    ``torture.html``.
    """
    install(session, "test")
    session.run("python", "-m", "tests.tools.torture", *session.posargs, **PATIENCE)


@nox.session
def mutants(session: nox.Session) -> None:
    """Plant known bugs, one at a time, and see which test finds each."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.mutants", *session.posargs, **PATIENCE)


@nox.session
def explore(session: nox.Session) -> None:
    """Try every order of events of a small cluster: ``nox -s explore -- --depth 10``."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.explorer", *session.posargs)


@nox.session
def powercuts(session: nox.Session) -> None:
    """Cut the power at every file operation, in every way: ``nox -s powercuts -- --seeds 5``."""
    install(session, "test")
    session.run("python", "-m", "tests.tools.powercuts", *session.posargs)


@nox.session
def fuzz(session: nox.Session) -> None:
    """Give damaged bytes to all decoders: ``nox -s fuzz -- --minutes 10``."""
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
    """Pack the project, install the wheel where the sources are out of reach, and use it there."""
    install(session, "build", project=False)
    pack(session, ROOT)


@nox.session
def release(session: nox.Session) -> None:
    """Make the files of the next release from the last commit, check them, and put them into
    ``dist/``. Nothing else changes, but with ``-- --write``: then version and changelog do, too.
    """
    install(session, "build", "release", project=False)
    version = PROJECT["version"].partition(".dev")[0]
    source = Path(session.create_tmp()).resolve() / "source"
    shutil.rmtree(source, ignore_errors=True)
    session.run("git", "clone", "--quiet", str(ROOT), str(source), external=True)
    name_release(session, source, version)
    if url := PROJECT.get("urls", {}).get("Repository"):
        readme = source / "README.md"  # is shown elsewhere, too
        links = re.sub(r"\]\((?!https?:|#)", f"]({url}/blob/v{version}/", readme.read_text())
        readme.write_text(links)
    else:
        session.warn("README.md has links to other files: state [project.urls] Repository")
    files = pack(session, source)
    session.run("twine", "check", "--strict", *map(str, files))
    (ROOT / "dist").mkdir(exist_ok=True)
    for file in files:
        shutil.copy(file, ROOT / "dist")
    if "--write" in session.posargs:
        name_release(session, ROOT, version)
    session.log("dist/ has %s", " and ".join(file.name for file in files))


def name_release(session: nox.Session, tree: Path, version: str) -> None:
    """Write version and changelog into a tree, unless that was done when it was released."""
    pyproject = tree / "pyproject.toml"
    before = pyproject.read_text()
    after = re.sub(r'^version = ".*\.dev.*"$', f'version = "{version}"', before, flags=re.MULTILINE)
    if after != before:
        pyproject.write_text(after)
        with session.chdir(tree):
            session.run("towncrier", "build", "--yes", "--version", version)


def pack(session: nox.Session, source: Path) -> list[Path]:
    """Pack a tree, and use its wheel in a new environment. Return wheel and source package."""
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
