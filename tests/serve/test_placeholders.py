"""Placeholders that nothing expands are not used as names."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.support.cli.kit import run
from tests.support.serve.kit import ALONE, load, rejection, write
from trioraft.serve import load_config, open_node


@pytest.mark.parametrize(
    ("key", "value", "placeholder"),
    [
        ("data_dir", "${STATE_DIRECTORY}", "${STATE_DIRECTORY}"),
        ("data_dir", "$HOME/data", "$HOME"),
        ("data_dir", "data-${node_id}", "${node_id}"),
        ("data_dir", "{node_id}/{cluster_id}", "{cluster_id}"),
        ("tls.key", "{{ key }}", "{{ key }}"),
        ("zone", "$(ZONE)", "$(ZONE)"),
        ("host", "db-{node_id}", "{node_id}"),
        ("cluster_id", "${NAME:-shop}", "${NAME:-shop}"),
        ("node_id", "${HOSTNAME}", "${HOSTNAME}"),
        ("nodes", "1=unix:/run/{node_id}.sock", "{node_id}"),
    ],
)
def test_a_placeholder_is_rejected(key, value, placeholder):
    assert f"{key}: {placeholder} is not expanded" in rejection(load, overrides={key: value})


@pytest.mark.parametrize(
    "clients",
    [
        '[clients.app]\ngroups = [7, "shop", "${TENANT}"]',
        '[clients.app]\ngroups = "shop-${TENANT}"',
        '[clients."${TENANT}"]\nmay = "query"',
        'clients = ["ops=read", "${TENANT}=query"]',
    ],
)
def test_a_placeholder_in_clients_fails_the_check_but_not_a_start(clients):
    complaint = "clients: ${TENANT} is not expanded"
    [warning] = load(clients).warnings
    ran = run("serve", "node.toml", "--check")
    assert (complaint in warning, complaint in ran.err, ran.code) == (True, True, 2)
    assert load(clients.replace("${TENANT}", "acme")).warnings == ()
    assert run("serve", "node.toml", "--check").code == 0


def test_a_token_is_a_placeholder_only_as_a_whole_and_is_never_quoted():
    text = rejection(load, HTTP_TOKEN="${THE_SECRET_TOKEN}")
    assert ("placeholder" in text, "SECRET" in text) == (True, False)
    assert load(HTTP_TOKEN="0123456789$abc{def}").warnings == ()


def test_the_node_id_in_a_path_and_the_working_directory_are_not_placeholders(monkeypatch):
    Path("{project}").mkdir()
    monkeypatch.chdir("{project}")
    config = load(DATA_DIR="data-{node_id}")
    assert (Path(config.storage.base_dir).name, config.warnings) == ("data-1", ())
    assert len(load(DATA_DIR=f"{Path.cwd()}/data").warnings) == 1, "the directory exists"


def test_a_node_may_join_a_cluster_whose_id_is_a_placeholder():
    config = load(CLUSTER_ID="${NAME}", JOIN="127.0.0.1:5002")
    assert (config.cluster_id, len(config.warnings)) == ("${NAME}", 1)


@pytest.mark.real
async def test_a_node_with_data_under_a_placeholder_warns_and_starts(caplog):
    with trio.fail_after(60):
        async with open_node(load_config(write(ALONE), environ={})):
            pass
        await trio.Path("data").rename("${STATE}")
        file = write(ALONE.replace('"data"', '"${STATE}"'))
        async with open_node(load_config(file, environ={})):
            assert "data_dir: ${STATE} is not expanded" in caplog.text
        ran = await trio.to_thread.run_sync(run, "serve", file, "--check")
    assert (ran.code, "move the directory" in ran.err) == (0, True)
