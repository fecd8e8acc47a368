import json
import re
import urllib.error
import urllib.request
from functools import partial

import pytest

from tests.support import ROOT, progress

pytestmark = pytest.mark.processes

PAGE = "docs/monitoring.md"


def test_the_routes_and_the_diagnosis_of_a_group(reader):
    url = reader.terminal.dev("--nodes=1").nodes[1]["page"].rstrip("/")
    reader.follow(PAGE, end="## Access control")
    assert reader.compared == 1

    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    routes = re.findall(r"`(/[\w/-]*)`", (ROOT / PAGE).read_text().partition("\n## ")[0])
    assert len(routes) == 9

    def serves(route):
        try:
            opener.open(url + route, timeout=60).close()
        except urllib.error.HTTPError as error:
            error.close()
            if error.code != 503:  # the node is not ready yet
                raise
            return False
        return True

    for route in routes:
        progress.until(partial(serves, route))
    with opener.open(f"{url}/names?search=kv", timeout=60) as response:
        [row] = json.load(response)["groups"]
    with opener.open(f"{url}/groups/{row['id']}", timeout=60) as response:
        assert json.load(response)["name"] == "kv"
