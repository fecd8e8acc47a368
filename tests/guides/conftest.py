import pytest

from tests.support.dev_cluster import open_terminal
from tests.support.guides.reader import Reader


@pytest.fixture
def reader(tmp_path):
    with open_terminal(tmp_path) as terminal:
        yield Reader(terminal)
