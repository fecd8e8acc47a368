import pytest


@pytest.mark.processes
def test_the_port_runs_as_printed(reader):
    """tests/examples/test_from_pysyncobj.py runs the original."""
    reader.follow("docs/pysyncobj.md", "## The port")
    assert reader.compared == 1
