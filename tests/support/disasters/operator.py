"""An operator who repairs a `Site` by doing what ``trioraft status`` and the other commands print.

The operator knows what has happened to the hosts: which disks are gone, which process is a copy,
and that there is no spare one. That decides the sentences that begin with "If" or "To". All else
comes from the output, except the first command of a forced recovery, which is in docs/backup.md.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection
from typing import Any
from unittest.mock import patch

import trio

from tests.support.disasters.site import COPY, Site
from trioraft.manager import why_not_ready
from trioraft.storage import Renewal

ALONE = "--as-only-voter --yes"

_WHO = r"(it|each of nodes [\d, and]+?)"
_ACTIONS = re.compile(
    r"(?P<recover>run `trioraft recover`|forced recovery)"
    rf"|(?P<clear>stop {_WHO} and move its data directory aside)"
    rf"|(?P<join>start {_WHO} with --join)"
    r"|(?P<start>start (it|them|the nodes|the other nodes|nodes? \d)|when all nodes are up)"
    r"|(?P<replace>stop both, and replace the node as if it had lost its disk)"
    r"|(?P<stop_copy>stop (the copy|the duplicate|this one))"
    r"|`trioraft (?!status|explain|plan)(?P<command>[^`]+)`( once (?P<ready>.*?) (is|are) ready)?",
    re.IGNORECASE,
)


def _numbers(text: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", text)]


class InterruptedRunError(Exception):
    pass


class Operator:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.lost = set[int]()
        """The nodes whose disks are gone."""
        self._asides = itertools.count()

    async def repair(self) -> None:
        """Follow the first advice that applies, until every process reports that all is well."""
        site = self.site
        for _ in range(20):
            await trio.sleep(6)
            is_well = True
            for number in site.rng.sample(sorted(site.up), len(site.up)):
                ran = await site.run("status", number)
                is_well &= ran.code == 0
                if await self._advised(ran.out, number):
                    break
            if is_well:
                self.lost.clear()
                return
        raise AssertionError("the operator has followed all advice, and problems remain")

    async def _advised(self, output: str, at: int) -> bool:
        """Follow the first problem that has advice, and return whether there was one."""
        for title, text in re.findall(r"^(?:FAILURE|WARNING): (.*?)\. (.*)$", output, re.MULTILINE):
            named = re.search(r"[Nn]ode (\d+)", title)
            subject = int(named[1]) if named else at % COPY
            if at in self.lost and "on a member has other steps" in text:
                other = (await self.site.run("status", member := self._member())).out
                if re.search("FAILURE|--join", other) or f"--without {subject} " not in other:
                    return await self._advised(other, member)
            if await self._follow(text, subject, at):
                return True
        return False

    async def _follow(self, text: str, subject: int, at: int = 0) -> bool:
        """Take the steps of one sentence, preferring one whose condition holds."""
        conditions = {
            r"another process runs as node": COPY + subject in self.site.up,
            r"it has lost its disk|the disk of node \d+ was replaced": subject in self.lost,
            r"this is the original": at == subject,
            r"accept that number": f"t has {len(self.site.node_ids)} of " in text,
        }
        sentences = re.split(r"(?<=\.) (?=[A-Z])", text)
        for sentence in sorted(sentences, key=lambda each: not each.startswith(("If", "To"))):
            if (condition := re.match(r"(If|To) (.*?),", sentence)) and not any(
                holds and re.match(pattern, condition[2]) for pattern, holds in conditions.items()
            ):
                continue
            actions = [*_ACTIONS.finditer(sentence)]
            if actions and actions[0]["start"] and self.site.up.keys() >= {*self.site.node_ids}:
                continue
            for action in actions:
                if not await self._do(action, subject):
                    break
            if actions:
                return True
        return False

    async def _do(self, action: re.Match[str], subject: int) -> bool:
        """Take one step, and return whether to continue with the next."""
        site = self.site
        if action["command"]:
            for node_id in _numbers(action["ready"] or ""):
                await self._wait_until_ready(node_id)
            return await self._command(action["command"], subject)
        site.note(f"the operator reads: {action[0]}")
        node_ids = _numbers(action[0]) or [subject]
        if action["recover"]:
            await self._force_recovery()
        elif action["clear"]:
            await self._clear(node_ids)
        elif action["replace"]:
            await site.stop([COPY + subject], crash=True)
            await self._clear([subject])
            self.lost.add(subject)
        elif action["join"]:
            site.joining.update(node_ids)
            await site.start(node_ids)
            self.lost.difference_update(node_ids)
        elif action["start"]:
            await site.try_start([each for each in site.node_ids if each not in site.up])
        else:
            await site.stop([each for each in site.up if each > COPY], crash=True)
        return True

    def _member(self) -> int:
        return self.site.rng.choice(sorted({*self.site.node_ids} & self.site.up.keys() - self.lost))

    async def _command(self, line: str, subject: int) -> bool:
        """Run a command on a member. It may fail only with advice that the operator can follow."""
        named = re.search(r"--node node-(\d+)", line)
        with trio.move_on_after(120) as limit:
            ran = await self.site.run(line, int(named[1]) if named else self._member())
        assert not limit.cancelled_caught, f"`trioraft {line}` does not return"
        if ran.code:
            last = (ran.err + ran.out).splitlines()[-1]
            assert await self._follow(last, subject), f"`trioraft {line}` is a dead end"
        return ran.code == 0

    async def _wait_until_ready(self, node_id: int) -> None:
        for _ in range(60):
            if (reason := why_not_ready(self.site.up[node_id])) is None:
                self.lost.discard(node_id)
                return
            await trio.sleep(1)
        raise AssertionError(f"node {node_id} does not become ready: {reason}")

    async def _clear(self, node_ids: Collection[int]) -> None:
        await self.site.stop(node_ids, crash=True)
        for node_id in node_ids:
            if await (path := trio.Path(f"d{node_id}")).exists():
                await path.rename(f"aside-{next(self._asides)}")

    async def _force_recovery(self) -> None:
        site = self.site
        await site.stop([*site.up], crash=True)
        await self._clear(self.lost)
        survivors = [each for each in site.node_ids if each not in self.lost]
        await recover(site, survivors, has_one_host=site.rng.random() < 0.5)
        self.lost.intersection_update({*site.node_ids} - site.up.keys())


async def _interrupted(site: Site, line: str) -> None:
    """Run a recovery, and end it after a random step if it has that many."""
    name = site.rng.choice(["recover", "set_aside", "forget_stores", "_apply"])
    step, left = getattr(Renewal, name), site.rng.randint(1, 3)

    async def failing(*arguments: Any, **options: Any) -> Any:
        nonlocal left
        left -= 1
        if not left:
            raise InterruptedRunError
        return await step(*arguments, **options)

    with patch.object(Renewal, name, failing):
        try:
            await site.run(line)
        except InterruptedRunError:
            site.note(f"interrupted before {name}")


async def recover(site: Site, survivors: list[int], *, has_one_host: bool) -> None:
    """Recover with interruptions and repetitions, and follow the steps."""
    site.rng.shuffle(survivors)
    if has_one_host:
        lines = [f"recover {' '.join(f'd{each}' for each in survivors)} {ALONE}"]
    else:
        for each in survivors:
            assert (await site.run(f"recover d{each} --survey {each}.survey")).code == 0
        files = " ".join(f"{each}.survey" for each in survivors)
        lines = [f"recover d{each} {files} {ALONE}" for each in survivors]
    for line in lines:
        if site.rng.random() < 0.3:
            await _interrupted(site, line)
        for _ in range(1 + (site.rng.random() < 0.3)):
            ran = await site.run(line)
            assert (ran.code, ran.err) == (0 if "Next:" in ran.out else 1, "")
    if "Next:" in ran.out:
        await site.follow(ran.out)
        assert site.up.keys() == {*site.node_ids}
    else:
        await site.start(survivors)
