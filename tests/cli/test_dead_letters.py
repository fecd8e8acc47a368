"""``trioraft dead-letters``, and blocking and asyncio clients, against ``trioraft dev``."""

import asyncio

import pytest

import trioraft
from tests.support.cli.kit import run
from tests.support.dev_cluster import open_terminal
from tests.support.progress import until

pytestmark = pytest.mark.processes

SHOP = """
import uuid, pydantic, trioraft

class Login(pydantic.BaseModel):
    user: uuid.UUID
    password: pydantic.SecretStr

LOGIN = Login(user=uuid.UUID(int=1), password="hunter2")

class Shop(trioraft.Replicated):
    def __init__(self):
        self.is_open, self.seen = False, []

    @trioraft.command
    def open(self):
        self.is_open = True

    @trioraft.command
    def plan(self, text: str):
        self.context.set_timer(text[-5:], 0, Shop.enter, LOGIN, text)

    @trioraft.command
    def post(self, target: str):
        self.context.send(target, Shop.enter, LOGIN, "posted")

    @trioraft.command
    def enter(self, login: Login, text: str):
        if not self.is_open:
            raise ValueError(f"closed for {text}")
        self.seen.append(login.password.get_secret_value())

    @trioraft.query
    def passwords(self):
        return self.seen
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    pytest.importorskip("pydantic")
    with (
        open_terminal(tmp_path_factory.mktemp("dev")) as terminal,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("TRIORAFT_DEV_FILE", terminal.environment["TRIORAFT_DEV_FILE"])
        (terminal.directory / "shop.py").write_text(SHOP)
        terminal.dev("--nodes=1", "--objects=shop:Shop")
        yield


def fail(group, *texts):
    assert run("create-group", group, "Shop", "--replicas=1").code == 0
    for text in texts:
        assert run("call", group, "plan", text).code == 0
    wait_for(group, len(texts))


def wait_for(group, count):
    until(lambda: len(run("dead-letters", group, "--json").document["letters"]) == count)


def test_an_operator_finds_retries_and_drops_letters(cluster):
    assert run("dead-letters")[:2] == (0, "there are no dead letters\n")
    fail("shop", "\x1b[2J\nfirst", "later")
    assert run("call", "shop", "post", "nowhere").code == 0
    wait_for("shop", 3)
    assert run("dead-letters")[:2] == (1, "group 'shop': 3 dead letters\n")
    until(lambda: "`trioraft dead-letters shop`" in run("status").out)
    assert "  3 dead letters\n" in run("explain", "shop").out
    assert run("in-doubt").code == 0

    listing, as_json = run("dead-letters", "shop"), run("dead-letters", "shop", "--json")
    assert (listing.code, "\x1b" in listing.out) == (1, False)
    assert "hunter2" not in listing.out + as_json.out
    assert "3: message to group 'nowhere', failed at" in listing.out
    assert listing.out.count("may have left changes") == 2
    [letter] = run("dead-letters", "shop", "--after=1", "--limit=1", "--json").document["letters"]
    assert letter.pop("time") > 0
    assert letter == {
        "id": 2,
        "kind": "timer",
        "command": "enter",
        "target": None,
        "name": "later",
        "args": [{"user": f"{'0' * 8}-0000-0000-0000-{1:012}", "password": "*" * 10}, "later"],
        "kwargs": {},
        "reason": {"class_name": "ValueError", "text": "closed for later"},
        "has_started": True,
    }

    assert run("call", "shop", "open").code == 0
    ran = run("dead-letters", "shop", "retry", "1", "99")
    assert (ran.code, "1 dead letter retried" in ran.out) == (1, True)
    assert "99: the group has no such dead letter" in ran.out
    assert "warning: retrying dead letter 1:" in ran.err
    document = run("dead-letters", "shop", "--json", "retry", "2").document
    assert (document["retried"], document["has_started"], document["full"]) == ([2], [2], [])
    until(lambda: run("call", "shop", "passwords", "--json").document["result"] == ["hunter2"] * 2)
    assert run("dead-letters", "shop", "drop", "--all") == (0, "1 dead letter dropped\n", "")
    assert run("dead-letters", "shop")[:2] == (0, "group 'shop' has no dead letters\n")
    assert run("dead-letters", "absent").code == 2


def test_a_blocking_client(cluster):
    fail("blocking", "a")
    with trioraft.blocking.connect() as client:
        [letter] = client.list_dead_letters("blocking")
        assert (type(letter), letter.args[1]) == (trioraft.DeadLetter, "a")
        with pytest.warns(RuntimeWarning, match="may have left changes"):
            assert client.retry_dead_letters("blocking", [letter.id]) == {1: "retried"}
        wait_for("blocking", 1)
        assert client.drop_dead_letters("blocking", "all") == {2: "dropped"}


def test_an_asyncio_client(cluster):
    async def main():
        async with asyncio.timeout(60), trioraft.connect() as client:
            found = await client.list_dead_letters("asyncio")
            return await client.drop_dead_letters("asyncio", (each.id for each in found))

    fail("asyncio", "a", "b")
    assert asyncio.run(main()) == {1: "dropped", 2: "dropped"}


@pytest.mark.parametrize(
    ("words", "fact"),
    [
        ("--all", "needs a group"),
        ("shop --all", "needs a group and an action"),
        ("shop drop", "pass --all"),
        ("shop drop 1 --all", "pass --all"),
        ("shop drop --all --limit 1", "only to the list"),
        ("shop 1", "invalid choice"),
        ("shop retry first", "not an integer"),
    ],
)
def test_mistakes_are_rejected_before_connecting(words, fact):
    ran = run("dead-letters", "--node=unix:/nonexistent/trioraft.sock", *words.split())
    assert (ran.code, fact in ran.err) == (2, True)


def test_delete_group_counts_the_letters_that_are_lost(cluster):
    fail("doomed", "first", "later")
    ran = run("delete-group", "doomed")
    assert (ran.code, "--yes" in ran.err, "It has 2 dead letters" in ran.err) == (2, True, True)
    ran = run("delete-group", "doomed", "--yes")
    assert (ran.code, "2 dead letters" in ran.out, "message" in ran.out) == (0, True, False)
