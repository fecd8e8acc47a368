"""The structure of the test suite, as ``tests/README.md`` describes it."""

import re
import sys

import pytest

from tests.support import ROOT, progress
from tests.support.plugins.selection import README_EXAMPLE, SHORT


def imports_another_test(path):
    """A child process may import the module that starts it."""
    lines = re.findall(r"^ *(?:from \S+ )?import .*", path.read_text(), re.MULTILINE)
    return {*re.findall(r"\btest_\w+", " ".join(lines))} - {path.stem}


def test_no_module_takes_helpers_from_a_test_module():
    files = (ROOT / "tests").rglob("*.py")
    importers = [path.name for path in files if imports_another_test(path)]
    assert importers == ["powercuts.py"]  # it runs the tests themselves, with more variants


COLLECT = """
import sys, pytest

class Report:
    def pytest_collection_finish(self, session):
        from tests.support.plugins.clocks import is_real
        for item in session.items:
            print("runs", item.path)
            if is_real(item):
                print("real", item.nodeid)
        for name, module in sys.modules.items():
            if name.startswith("tests.") and ".test_" in name:
                print("imports", module.__file__)

sys.exit(pytest.main(["--collect-only", "-m", "short"], [Report()]))
"""


@pytest.mark.processes
def test_the_short_run_imports_only_what_it_runs_and_has_one_real_test():
    options = {"cwd": ROOT, "capture_output": True, "text": True, "check": True}
    output = progress.run([sys.executable, "-c", COLLECT], **options).stdout
    runs, imports, real = (
        {*re.findall(rf"^{word} (.*)", output, re.MULTILINE)}
        for word in ("runs", "imports", "real")
    )
    assert real == {README_EXAMPLE}
    assert imports == runs
    assert {path.removeprefix(f"{ROOT}/tests/").split("/")[0] for path in runs} == {*SHORT}
