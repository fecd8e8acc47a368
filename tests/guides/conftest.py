import pytest

from tests.dev_cluster import open_terminal
from tests.guides.reader import Reader


@pytest.fixture
def reader(tmp_path):
    with open_terminal(tmp_path) as terminal:
        yield Reader(terminal)
