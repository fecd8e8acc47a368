import pytest

PAGE = "docs/builtin_types.md"

MIRROR = """
class Copy(dict):
    def update(self, page):
        super().update(page)
        events.put_nowait("scanned")

    def __setitem__(self, key, value):
        super().__setitem__(key, value)
        events.put_nowait(key)

events, copy = asyncio.Queue(), Copy(stale=1)
async with asyncio.TaskGroup() as tasks:
    task = tasks.create_task(mirror(users, copy))
    assert await events.get() == "scanned"
    await users.delete("admin/eve")
    await users.put("admin/bob", 0)
    assert await events.get() == "admin/bob"
    task.cancel()
assert copy == {"ada": {"name": "Ada"}, "rob": {"name": "Bob"}, "admin/bob": 0}
"""

OVERTAKEN_MIRROR = """
class Overtaken:
    is_first = True

    async def scan(self, after):
        page = await users.scan(after=after)
        if self.is_first:
            self.is_first = False
            await users.delete("admin/bob")
            for _ in range(3):
                await users.put_many({f"bulk/{n}": n for n in range(1000)})
                await users.delete_prefix("bulk/")
        return page

source = Overtaken()
source.version, source.watch = users.version, users.watch
async with asyncio.TaskGroup() as tasks:
    task = tasks.create_task(mirror(source, copy))
    assert [await events.get(), await events.get()] == ["scanned", "scanned"]
    task.cancel()
assert [*copy] == ["ada", "rob"]
"""

ELECTION = """
async def lead(token):
    events.put_nowait(token)
    await asyncio.Event().wait()

async with asyncio.TaskGroup() as tasks:
    first = tasks.create_task(run_as_leader(lead))
    token = await events.get()
    second = tasks.create_task(run_as_leader(lead))
    assert [*await election.holders("reports")] == [token]
    first.cancel()
    assert await events.get() > token
    second.cancel()
"""

WORKER = """
async def handle(body):
    events.put_nowait(body["to"])

assert await mails.put_new("another body", id="welcome-ada") is None
await mails.put({})
await mails.put({"to": "bob@example.com"})
async with asyncio.TaskGroup() as tasks:
    task = tasks.create_task(run_worker(mails, handle))
    assert await events.get() == "bob@example.com"
    task.cancel()
"""


@pytest.mark.processes
def test_the_page_runs_as_printed(reader):
    reader.follow(PAGE, end="## Subclasses")
    # The page only defines its endless loops.
    for code in (MIRROR, OVERTAKEN_MIRROR, ELECTION, WORKER):
        reader.run(code)
    reader.follow(PAGE, "## Subclasses")
    assert reader.compared == 16
