"""The fixture `raft_server`."""

import asyncio
import threading

import pytest

import trioraft
from trioraft.objects import Map, Queue
from trioraft.testing._server import open_server

pytestmark = pytest.mark.real


class Shop(trioraft.Replicated, strict=True):
    @trioraft.command
    def order(self, id: str) -> None:
        self.context.call_later(3600, Shop.remind, id)

    @trioraft.command
    def remind(self, id: str) -> None:
        self.context.send("mail", Map.put, id, "please pay")


def test_advance_fires_timers_and_delivers_their_messages(raft_server):
    server = raft_server(Shop)
    with trioraft.blocking.timeout(100):
        mail = server.client.create_group("mail", Map, replicas=3)
        server.client.create_group("shop", Shop).order("a")
        mail.put("brief", 1, ttl=3500)
        server.advance(3000)
        assert (mail.get("a"), mail.get("brief")) == (None, 1)
        server.advance(600)
        assert (mail.get("a"), mail.get("brief")) == ("please pay", None)
        with pytest.raises(trioraft.ConfigError, match="seconds"):
            server.advance(-1)


def test_an_asyncio_application_finds_the_cluster(raft_server, monkeypatch):
    monkeypatch.setenv("TRIORAFT_CLUSTER", "production")
    monkeypatch.setenv("TRIORAFT_CERTIFICATES", "missing")

    async def main():
        server = raft_server()
        async with asyncio.timeout(100), trioraft.connect() as cluster:
            jobs = await cluster.create_group("jobs", Queue)
            await jobs.put("later", delay=86_400)
            worker = asyncio.ensure_future(jobs.take())
            await asyncio.to_thread(server.advance, 86_400)
            assert (await worker).body == "later"

    asyncio.run(main())


def test_a_class_that_is_not_replicated_is_rejected_and_leaves_no_thread():
    before = {*threading.enumerate()}
    with pytest.raises(trioraft.ConfigError, match="dict"), open_server([dict]):
        pass
    assert {*threading.enumerate()} <= before
