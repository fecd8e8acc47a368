"""A program runs the node of a file, on Trio, on asyncio and in blocking code."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
import urllib.request

import pytest
import trio
import trustme

import trioraft
from tests.support.serve.kit import ALONE, write
from trioraft.objects import Map

pytestmark = pytest.mark.real


def config(more=""):
    return trioraft.load_config(write(ALONE + 'quota = "1KiB"\nhttp = "127.0.0.1:0"\n' + more))


def fetch(caplog, path, **options):
    url = re.findall(r"status page: (\S+)", caplog.text)[-1] + path
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(**options)
    )
    with opener.open(url, timeout=30) as response:
        return response.read().decode()


def test_the_same_node_in_all_three(caplog):
    caplog.set_level(logging.INFO, "trioraft")

    async def put(key, in_thread):
        async with trioraft.open_node(config()) as manager:
            group = await manager.create_group("kv", Map, replicas=1)
            await manager.open(group.id, Map).put(key, 1)
            assert "trioraft_groups" in await in_thread(fetch, caplog, "metrics")

    trio.run(put, "trio", trio.to_thread.run_sync)
    asyncio.run(put("asyncio", asyncio.to_thread))
    with trioraft.blocking.open_node(config()) as manager:
        kv = manager.open(manager.find_group("kv").id, Map)
        assert (kv.get("trio"), kv.get("asyncio"), kv.quota()["limit"]) == (1, 1, 1024)
        assert "<html" in fetch(caplog, "")
    assert "set placement.directory = [1]" in caplog.text


async def test_https(caplog):
    caplog.set_level(logging.INFO, "trioraft")
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    issued = authority.issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path("web.pem")
    issued.private_key_pem.write_to_path("web.key")
    async with trioraft.open_node(config('http_certificate = "web.pem"\nhttp_key = "web.key"')):
        assert "https://" in caplog.text
        assert await trio.to_thread.run_sync(lambda: fetch(caplog, "health/live", context=context))


async def test_errors_are_not_wrapped_and_leave_the_directory_unlocked():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        overrides = {"http": f"127.0.0.1:{taken.getsockname()[1]}"}
        with pytest.raises(trioraft.TransportError, match="http: cannot listen"):
            async with trioraft.open_node(trioraft.load_config(write(ALONE), overrides=overrides)):
                pass
    with pytest.raises(KeyError):
        async with trioraft.open_node(config()):
            raise KeyError
    with pytest.raises(trioraft.ConfigError, match="load_config"):
        async with trioraft.open_node("node.toml"):
            pass
