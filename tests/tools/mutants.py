"""Mutation testing: inject known Raft bugs one at a time, and report the test that finds each.

A mutant replaces one piece of the source in a copy of the project. Tests then run in stages until
one fails:

1. the test that found the mutant before, from `mutants.json`;
2. the test files closest to the changed module;
3. the tests of the changed package;
4. the simulator's tests;
5. all other tests that are not slow;
6. the slow tests.

A failure counts only if the same test passes without the mutant.

Run it from the project root::

    python -m tests.tools.mutants                # all mutants
    python -m tests.tools.mutants votes-twice    # only the named ones
    python -m tests.tools.mutants --record       # also update mutants.json
    python -m tests.tools.mutants --list

The exit status is 1 if a safety mutant survives, or more than 5 % of all mutants do.
`test_mutants.py` checks that each mutant still applies to the source.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import attrs
import pytest

ROOT: Final = Path(__file__).parents[2]
FOUND_BY: Final = Path(__file__).with_name("mutants.json")
"""The test that last found each mutant. It only affects the order in which tests run."""

SECONDS_MAX: Final = 7200
"""Limit for one stage. A mutant that makes a test hang hits the much shorter limit of that test."""

PACKAGE_TESTS: Final = {
    "core": ("tests/core", "tests/conformance"),
    "wire": ("tests/wire", "tests/transport"),
    "sessions": ("tests/sessions", "tests/group", "tests/manager"),
    "group": ("tests/group", "tests/manager"),
    "replicated": ("tests/replicated", "tests/objects"),
}
"""The tests of each package, if they are not just ``tests/<package>``."""

SIMULATOR_TESTS: Final = "tests/testing/sim"


@attrs.frozen
class Mutant:
    """One injected bug."""

    name: str
    schedule: str
    """The failure that the bug causes."""
    path: str
    """Relative to `trioraft/`."""
    old: str
    """The text to replace. It must occur exactly once."""
    new: str
    is_safety: bool = True
    """False if the bug only affects performance or availability."""

    def apply(self, text: str) -> str:
        if text.count(self.old) != 1:
            raise ValueError(
                f"{self.name}: {text.count(self.old)} times in {self.path}: {self.old}"
            )
        return text.replace(self.old, self.new)


MUTANTS: Final = (
    # Elections
    Mutant(
        "votes-twice",
        "two candidates of one term both get this replica's vote, and both lead",
        "core/_election.py",
        "replica.ballot.vote is None and replica.leader is None",
        "replica.leader is None",
    ),
    Mutant(
        "vote-without-log-check",
        "a replica that lacks committed entries is elected, and erases them everywhere",
        "core/_election.py",
        "is_up_to_date = message.last >= replica.log.last",
        "is_up_to_date = True",
    ),
    Mutant(
        "vote-for-the-longer-log",
        "a long log of an old term wins against committed entries of a newer one",
        "core/_election.py",
        "is_up_to_date = message.last >= replica.log.last",
        "is_up_to_date = message.last.index >= replica.log.last.index",
    ),
    Mutant(
        "pre-vote-without-log-check",
        "a replica that cannot win disrupts the group with repeated elections",
        "core/_election.py",
        "        is_free\n        and message.last >= replica.log.last\n",
        "        is_free\n",
        is_safety=False,
    ),
    Mutant(
        "own-vote-counts-too-early",
        "a candidate wins, crashes before its vote is on the disk, and votes for another one",
        "core/_election.py",
        "    if replica.ballot.is_durable:\n        _count_vote(",
        "    if True:\n        _count_vote(",
    ),
    Mutant(
        "vote-told-before-it-is-durable",
        "a voter crashes after responding, forgets the vote, and votes again in that term",
        "core/_election.py",
        "replica.promise(RequestVoteReply(replica.me, message.source, replica.term, granted=True))",
        "replica.messages.append(\n"
        "        RequestVoteReply(replica.me, message.source, replica.term, granted=True)\n"
        "    )",
    ),
    Mutant(
        "strangers-vote",
        "the vote of a removed replica completes a false majority",
        "core/_election.py",
        "    if not replica.is_counted(message.source):\n"
        '        replica.drop("stranger")\n'
        "    else:\n"
        "        _count_vote(",
        '    if False:\n        replica.drop("stranger")\n    else:\n        _count_vote(',
    ),
    Mutant(
        "full-disk-grants-pre-votes",
        "a replica that cannot write promises a vote that it cannot give",
        "core/_election.py",
        "is_free = replica.has_space and not replica.is_sticky(",
        "is_free = not replica.is_sticky(",
        is_safety=False,
    ),
    Mutant(
        "transfer-to-a-lagging-voter",
        "the target of a transfer campaigns without the end of the log, and cannot win",
        "core/_election.py",
        "    if progress.match == replica.log.last_index:\n        send_timeout_now(",
        "    if True:\n        send_timeout_now(",
        is_safety=False,
    ),
    Mutant(
        "anyone-calls-an-election",
        "a late message of a former leader makes a follower depose the present one",
        "core/_election.py",
        '    if state.leader != message.source:\n        replica.drop("not the leader")',
        '    if False:\n        replica.drop("not the leader")',
        is_safety=False,
    ),
    Mutant(
        "a-live-leader-is-deposed",
        "a replica that was cut off comes back with a higher term, and ends a healthy leadership",
        "core/_raft.py",
        "            and self.is_sticky(message.source, message.term, now)\n",
        "            and False\n",
        is_safety=False,
    ),
    Mutant(
        "pre-vote-raises-the-term",
        "a PreVote request changes the voters' term",
        "core/_raft.py",
        "            or kind is PreVote\n",
        "",
        is_safety=False,
    ),
    Mutant(
        "old-leader-is-obeyed",
        "a leader of an earlier term keeps writing to the logs of its followers",
        "core/_raft.py",
        "        return self._admits_lower(message, kind)\n",
        "        self._admits_lower(message, kind)\n        return True\n",
    ),
    Mutant(
        "restart-forgets-the-vote",
        "a voter that was restarted votes a second time in the same term",
        "core/_roles.py",
        "self.vote: NodeId | None = durable.vote",
        "self.vote: NodeId | None = None",
    ),
    Mutant(
        "vote-is-not-written",
        "the vote of the present term never reaches the disk",
        "core/_roles.py",
        "        self.vote = vote\n        self._changed()\n",
        "        self.vote = vote\n",
    ),
    Mutant(
        "ballot-durable-too-early",
        "the completion of an earlier write counts for a vote that is still being written",
        "core/_roles.py",
        "if not self.has_unwritten and self._sequence <= sequence:",
        "if not self.has_unwritten:",
    ),
    Mutant(
        "term-told-before-it-is-durable",
        "a replica responds in a term that a crash loses",
        "core/_replica.py",
        "(self.messages if self.ballot.is_durable else self.after_write).append(message)",
        "self.messages.append(message)",
    ),
    # The log of a follower
    Mutant(
        "commits-beyond-the-proof",
        "a follower commits entries of a dead leader beyond those known to match",
        "core/_following.py",
        "log.commit_to(min(message.commit, matched))",
        "log.commit_to(min(message.commit, log.last_index))",
    ),
    Mutant(
        "acknowledges-its-whole-log",
        "a follower acknowledges more than the message has, which may differ from the leader's",
        "core/_following.py",
        "matched = previous.index + len(message.entries)",
        "matched = log.last_index",
    ),
    Mutant(
        "acknowledges-before-the-sync",
        "a crash loses entries that were acknowledged and committed",
        "core/_following.py",
        "    replica.promise(\n        AppendEntriesReply(\n            replica.me,\n"
        "            message.source,\n            replica.term,\n            match=matched,",
        "    replica.messages.append(\n        AppendEntriesReply(\n            replica.me,\n"
        "            message.source,\n            replica.term,\n            match=matched,",
    ),
    Mutant(
        "appends-without-the-check",
        "entries follow an entry that differs from the leader's",
        "core/_following.py",
        "if not log.holds(previous) and previous.index > log.start.index:",
        "if previous.index > log.last_index:",
    ),
    Mutant(
        "an-old-append-cuts-the-log",
        "a late or duplicate append truncates entries that were acknowledged since",
        "core/_log.py",
        "conflict = self.find_conflict(entries)",
        "conflict = entries[0].index if entries else 0",
    ),
    Mutant(
        "committed-entries-are-replaced",
        "a leader without a committed entry removes it here, instead of being rejected",
        "core/_log.py",
        "            index <= self.commit_index\n            and self.outline.at(index)",
        "            False\n            and self.outline.at(index)",
    ),
    Mutant(
        "replacements-are-not-written",
        "entries that replace others stay in memory only",
        "core/_log.py",
        "        self._unwritten = min(self._unwritten, index)\n",
        "",
    ),
    Mutant(
        "a-write-in-flight-counts",
        "entries count as durable while they are still being written",
        "core/_log.py",
        "writing = map(_first, self._writes)",
        "writing = ()",
    ),
    Mutant(
        "one-completion-ends-all-writes",
        "the completion of the first of several writes counts for all of them",
        "core/_log.py",
        "        if writes and writes[-1][0] <= sequence and not self._installing:\n",
        "        if writes and not self._installing:\n",
    ),
    Mutant(
        "configuration-is-not-rolled-back",
        "a configuration stays in effect although its entry was replaced",
        "core/_outline.py",
        "        self._roll_back(last_index)\n",
        "",
    ),
    Mutant(
        "malformed-appends-are-taken",
        "a message with a gap in its entries corrupts the log",
        "core/_raft.py",
        "if kind is AppendEntries and not is_well_formed(",
        "if kind is AppendEntries and False and not is_well_formed(",
    ),
    # The leader
    Mutant(
        "commits-an-old-term-by-counting",
        "figure 8 of the paper: a later leader replaces what counted as committed",
        "core/_replication.py",
        "if index > before and log.outline.at(index) == replica.ballot.term:",
        "if index > before:",
    ),
    Mutant(
        "leader-counts-what-it-has-not-written",
        "an entry is committed by the leader's memory and one disk of three",
        "core/_replication.py",
        "state.match[replica.me.node_id] = log.persisted_index",
        "state.match[replica.me.node_id] = log.last_index",
    ),
    Mutant(
        "impossible-acknowledgement",
        "an acknowledgement of entries that the leader never had counts",
        "core/_replication.py",
        "    if message.match > log.last_index:\n",
        "    if False:\n",
    ),
    Mutant(
        "leads-without-a-quorum",
        "a leader that reaches no majority keeps leading, and its callers wait forever",
        "core/_replication.py",
        "        if now >= state.quorum_until:\n            become_follower(",
        "        if False:\n            become_follower(",
        is_safety=False,
    ),
    Mutant(
        "one-rejection-for-each-entry",
        "a follower that differs in ten thousand entries needs ten thousand round trips",
        "core/_replication.py",
        "hint = log.find_term(message.hint.index, message.hint.term)",
        "hint = message.rejected - 1",
        is_safety=False,
    ),
    Mutant(
        "stale-entries-from-the-disk",
        "entries that were replaced while they were being read are sent all the same",
        "core/_replication.py",
        "        or not log.agrees(load.first, entries)\n",
        "",
    ),
    Mutant(
        "no-first-entry",
        "a new leader without clients never learns what is committed",
        "core/_roles.py",
        '    log.append(Entry(log.last_index + 1, replica.term, EntryKind.NOOP, b"", time))\n',
        "",
        is_safety=False,
    ),
    Mutant(
        "old-rejection-counts",
        "a late rejection undoes what a member has acknowledged since",
        "core/_progress.py",
        "if index <= self.match or index >= self.next:",
        "if index >= self.next:",
    ),
    Mutant(
        "old-acknowledgement-counts",
        "a late acknowledgement undoes a newer one",
        "core/_progress.py",
        "        if match <= self.match:\n            return False\n        self.match = match\n",
        "        if match == self.match:\n            return False\n        self.match = match\n",
    ),
    Mutant(
        "probing-makes-no-progress",
        "the leader asks for the same position again and again",
        "core/_progress.py",
        "self.next = max(min(index, hint_index + 1), self.match + 1)",
        "self.next = max(hint_index + 1, self.match + 1)",
        is_safety=False,
    ),
    Mutant(
        "lost-appends-fill-the-window",
        "after enough losses the leader sends a member nothing more",
        "core/_progress.py",
        "        self.pending_snapshot = 0\n        self.window.reset()\n",
        "        self.pending_snapshot = 0\n",
        is_safety=False,
    ),
    Mutant(
        "heartbeat-commits-too-much",
        "a heartbeat commits entries in which the follower may differ from the leader",
        "core/_progress.py",
        "    commit = min(replica.log.commit_index, progress.match)\n",
        "    commit = replica.log.commit_index\n",
    ),
    # Quorums and members
    Mutant(
        "a-minority-commits",
        "one disk of three is enough",
        "core/_configuration.py",
        "return low if last <= low else last if last < high else high",
        "return max(high, last)",
    ),
    Mutant(
        "half-is-a-majority",
        "two voters of four are enough",
        "core/_configuration.py",
        "[(count - 1) // 2]",
        "[count // 2]",
    ),
    Mutant(
        "joint-needs-one-half",
        "old and new members decide without each other while the members change",
        "core/_configuration.py",
        "    return min(\n        majority_index(configuration.voters, values), majority_index("
        "configuration.outgoing, values)\n    )",
        "    return majority_index(configuration.voters, values)",
    ),
    Mutant(
        "joint-vote-needs-one-half",
        "a candidate wins with the new members alone",
        "core/_configuration.py",
        "    if not configuration.outgoing:\n        return result\n",
        "    if True:\n        return result\n",
    ),
    Mutant(
        "two-voters-change-at-once",
        "two majorities without a common member exist for a moment",
        "core/_configuration.py",
        "if len(configuration.voters ^ target.voters) <= 1:",
        "if True:",
    ),
    Mutant(
        "change-before-the-own-term",
        "the error in single-server changes of 2015: two leaders each change another configuration",
        "core/_membership.py",
        "    if log.outline.at(log.commit_index) != replica.term:\n",
        "    if False:\n",
    ),
    Mutant(
        "second-change-while-one-is-pending",
        "a change is built on one that may never be committed",
        "core/_membership.py",
        "    if not log.is_configuration_committed:\n        pending",
        "    if False:\n        pending",
    ),
    Mutant(
        "joint-left-too-early",
        "the old members are left out before the new ones have the joint configuration",
        "core/_membership.py",
        "    if replica.log.is_configuration_committed:\n        at = _next_entry(replica)",
        "    if True:\n        at = _next_entry(replica)",
    ),
    Mutant(
        "new-member-counts-at-once",
        "a member that was just added counts as if it had the whole log",
        "core/_membership.py",
        "state.match[member.node_id] = 0",
        "state.match[member.node_id] = replica.log.last_index",
    ),
    Mutant(
        "silent-member-gets-a-vote",
        "an unreachable voter is added, and the next failure stops the group",
        "core/_promotion.py",
        "if (error := replication_error(replica, progress, now)) is not None:",
        "if False:",
        is_safety=False,
    ),
    Mutant(
        "stopped-member-gets-a-vote",
        "a replica that stores the log but cannot apply it replaces one that works",
        "core/_promotion.py",
        "if progress.applied < needed:",
        "if False:",
        is_safety=False,
    ),
    Mutant(
        "removal-told-before-it-is-committed",
        "a voter is silenced by a removal that is rolled back",
        "core/_membership.py",
        "return replica.log.outline.configuration_at(replica.log.commit_index)",
        "return replica.configuration",
        is_safety=False,
    ),
    Mutant(
        "former-replica-speaks",
        "a message of a replica that was replaced counts for the new one on that node",
        "core/_membership.py",
        '    if is_superseded:\n        replica.drop("former replica")',
        '    if False:\n        replica.drop("former replica")',
    ),
    # Reads
    Mutant(
        "read-before-the-own-term",
        "a new leader serves a read before it knows what was acknowledged before",
        "core/_reads.py",
        "    return replica.log.outline.at(replica.log.commit_index) == replica.term\n",
        "    return True\n",
    ),
    Mutant(
        "round-number-reused",
        "a late response to an earlier round confirms a leader that was replaced since",
        "core/_reads.py",
        "    replica.rounds += 1\n",
        "    replica.rounds = 1\n",
    ),
    Mutant(
        "read-without-a-majority",
        "a leader that was replaced without knowing it serves stale reads",
        "core/_reads.py",
        "    if joint_index(replica.configuration, heard) < current.number:\n",
        "    if False:\n",
    ),
    Mutant(
        "lease-survives-a-call-for-election",
        "a leader that has told another one to campaign keeps serving lease reads",
        "core/_reads.py",
        " or state.has_sent_timeout_now:",
        ":",
    ),
    Mutant(
        "lease-binds-no-voter",
        "a voter elects another leader while a lease depends on it",
        "core/_replica.py",
        "return now < self.bound_until and asker != self.bound_to",
        "return False",
    ),
    # Snapshots
    Mutant(
        "older-snapshot-is-installed",
        "a late snapshot rolls the log back",
        "core/_snapshots.py",
        "    if replica.needs_snapshot(at.index):\n",
        "    if True:\n",
    ),
    Mutant(
        "snapshot-acknowledged-too-early",
        "a crash loses an acknowledged snapshot",
        "core/_snapshots.py",
        "    replica.promise(\n",
        "    replica.messages.append(\n",
    ),
    Mutant(
        "log-cut-behind-what-is-applied",
        "compaction discards entries that are not applied yet",
        "core/_snapshots.py",
        "start = min(kept, log.persisted_index, replica.applying.applied_index)",
        "start = max(kept, replica.applying.handed_index)",
    ),
    # The state machine and its callers
    Mutant(
        "applied-before-it-is-durable",
        "a state machine applies entries that a crash loses",
        "core/_replica.py",
        "        if handed + count > log.persisted_index:\n",
        "        if False:\n",
    ),
    Mutant(
        "any-sync-releases-all-messages",
        "messages leave with the first write that ends, and not with the one they wait for",
        "group/_stepper.py",
        "        if not held or held[0][0] > sequence:\n",
        "        if not held:\n",
    ),
    Mutant(
        "driver-sends-before-the-sync",
        "the driver sends messages that must wait for a sync",
        "group/_stepper.py",
        "        if self.handed <= self._durable:\n",
        "        if True:\n",
    ),
    # The core's fast path
    Mutant(
        "short-way-for-another-term",
        "a follower takes entries of a leader that was replaced",
        "core/_fast_path.py",
        "        or term != message.term\n",
        "",
    ),
    Mutant(
        "short-way-behind-a-gap",
        "a follower appends entries after a lost one, and acknowledges them",
        "core/_fast_path.py",
        "message.previous != (term, log.last_index)",
        "message.previous.term != term",
    ),
    Mutant(
        "short-way-over-a-configuration",
        "new members are in the log, and the old ones decide",
        "core/_fast_path.py",
        " or entry.kind is CONFIGURATION:",
        ":",
    ),
    Mutant(
        "short-way-commits-what-it-lacks",
        "a follower commits up to the leader's index, beyond what this message proves",
        "core/_fast_path.py",
        "log.commit_to(min(last, commit))",
        "log.commit_to(commit)",
    ),
    Mutant(
        "short-way-for-a-former-replica",
        "an acknowledgement of a replica that was replaced counts for its successor",
        "core/_fast_path.py",
        "        or progress.member != source\n",
        "",
    ),
    Mutant(
        "short-way-takes-a-rejection",
        "a follower that differs counts as one that has acknowledged",
        "core/_fast_path.py",
        "        or message.rejected\n",
        "",
        is_safety=False,
    ),
    Mutant(
        "short-way-for-a-member-that-was-down",
        "a member that is back does not count as attached, and its node heartbeat is ignored",
        "core/_fast_path.py",
        "        or progress.waiting\n",
        "",
        is_safety=False,
    ),
    Mutant(
        "short-way-sends-to-a-member-that-is-down",
        "the leader stops at the first command after a member went down",
        "core/_fast_path.py",
        "        if progress.waiting:\n            continue\n",
        "",
        is_safety=False,
    ),
    Mutant(
        "short-way-beyond-the-limit",
        "a leader takes one command more than may wait to be committed",
        "core/_fast_path.py",
        "len(sizes) > config.uncommitted_entries_max",
        "len(sizes) - 1 > config.uncommitted_entries_max",
        is_safety=False,
    ),
    Mutant(
        "short-way-lets-time-fall",
        "commands get an earlier time than the entry before them",
        "core/_fast_path.py",
        "max(replica.now + state.time_offset, log.outline.time)",
        "replica.now + state.time_offset",
    ),
    Mutant(
        "short-way-without-the-clock",
        "a leader that reaches no majority keeps leading while its clients keep it busy",
        "core/_fast_path.py",
        "        if check_leader(replica, state, now):\n",
        "        if False:\n",
    ),
    Mutant(
        "short-way-while-members-change",
        "a joint configuration is decided by one half",
        "core/_fast_path.py",
        "        and log.is_configuration_committed\n"
        "        and not replica.configuration.outgoing\n",
        "",
    ),
    Mutant(
        "short-way-answers-before-the-sync",
        "a follower acknowledges when it submits a write, not when it completes",
        "group/_stepper.py",
        "            self._gate.keep(sequence, answer)\n",
        "            ports.send([answer])\n",
    ),
    Mutant(
        "short-way-forgets-its-write",
        "a response does not wait for its write",
        "group/_stepper.py",
        "            self._gate.handed = sequence\n        if messages",
        "        if messages",
    ),
    Mutant(
        "a-write-that-decides-waits",
        "the completion of a write commits entries, and their callers wait for the next event",
        "group/_driver.py",
        "            if self._stepper.persisted(sequence, scheduler.now) and",
        "            if not self._stepper.persisted(sequence, scheduler.now) and",
        is_safety=False,
    ),
    Mutant(
        "a-write-without-a-turn-stops-a-restore",
        "a snapshot is installed, and the state machine is never restored from it",
        "group/_stepper.py",
        "            if core.has_ready or core.has_commit_to_tell:\n                return True\n",
        "",
        is_safety=False,
    ),
    Mutant(
        "votes-of-another-term-are-ignored",
        "a voter rejects with a higher term, and the candidate never learns that term",
        "core/_raft.py",
        "[type(message)] is _ignore and self._is_current(message)",
        "[type(message)] is _ignore",
        is_safety=False,
    ),
    Mutant(
        "a-leader-steps-down-in-silence",
        "members rely on the node heartbeat of a former leader, and elect no other one",
        "group/_driver.py",
        "                return False\n            self._end_",
        "                return core.ignores(message)\n            self._end_",
        is_safety=False,
    ),
    Mutant(
        "answer-of-another-command",
        "a caller gets the result of the command that replaced its own",
        "sessions/_waiter.py",
        "            if entry_term != term:\n",
        "            if False:\n",
    ),
    Mutant(
        "command-applied-twice",
        "a command that is retried in its session is applied twice",
        "sessions/_session_table.py",
        "        if known is not None:\n",
        "        if False:\n",
    ),
    Mutant(
        "read-before-it-is-applied",
        "a read is served before its read index is applied",
        "group/_queries.py",
        "        elif index > self._applier.applied_index:\n",
        "        elif False:\n",
    ),
    # The disk
    Mutant(
        "log-is-not-synced",
        "a power cut loses acknowledged entries on all nodes at once",
        "storage/_log_file.py",
        "sync or self.sync_on_write",
        "sync",
    ),
    Mutant(
        "damage-taken-for-a-torn-write",
        "a corrupt sector in the last batch silently removes what was acknowledged",
        "storage/_recovery.py",
        "if count_zero_sectors(self.data, position, end) <= header.zero_sectors:",
        "if False:",
    ),
    Mutant(
        "last-batch-dropped-at-start",
        "the last batch of a killed process is mistaken for a torn write, and its entries are lost",
        "storage/_recovery.py",
        "        group_ids = decode_group_ids(log.data, position, header)\n        if group_ids",
        "        if is_newest and position + header.size == len(log.data):\n"
        "            self.cut = offset\n"
        "            return False\n"
        "        group_ids = decode_group_ids(log.data, position, header)\n        if group_ids",
    ),
    Mutant(
        "damaged-body-is-read",
        "a flipped bit reaches the state machine",
        "storage/_log_file.py",
        "return zlib.crc32(view[start:end]) == header.body_checksum",
        "return True",
    ),
    Mutant(
        "missing-batch-is-not-noticed",
        "the log continues after a gap",
        "storage/_recovery.py",
        "if header.sequence != self.end.sequence + 1 and not self.position_lost:",
        "if False:",
    ),
    Mutant(
        "failed-sync-is-tried-again",
        "the second sync succeeds although the first has lost the data",
        "storage/_committer.py",
        '                shared.fail(StorageError("io", self._log.directory, text))\n',
        "                del text\n",
    ),
    Mutant(
        "checkpoint-without-the-refused",
        "a group that was rejected as corrupt comes back empty, and votes a second time",
        "storage/_committer.py",
        "is_whole = not self._metadata_index.has_corruption",
        "is_whole = True",
    ),
    Mutant(
        "write-that-does-not-sync",
        "a batch counts as synced by its write, and the file was opened without O_DSYNC",
        "storage/_disk.py",
        " | (os.O_DSYNC if syncs_writes else 0)",
        "",
    ),
    Mutant(
        "failed-sync-passes-for-a-full-disk",
        "the log continues after a synchronous write failed to sync",
        "storage/_disk.py",
        "if file.syncs_writes and os.fstat(",
        "if False and os.fstat(",
    ),
    Mutant(
        "zeros-stay-in-an-old-file",
        "the next start mistakes the zeros for corruption, and rejects all groups",
        "storage/_log_file.py",
        "        if self._zeros_end > self.end.size:\n",
        "        if False:\n",
    ),
    # The wire
    Mutant(
        "checksum-is-not-checked",
        "an entry that was corrupted in transit is committed",
        "wire/_frame.py",
        "if crc32(whole[_SEALED_PART]) != checksum:",
        "if False:",
    ),
    Mutant(
        "entries-of-another-group",
        "entries of one group land in the log of another one",
        "wire/_frame.py",
        "        if group_id != own_id or incarnation != own_incarnation:\n",
        "        if False:\n",
    ),
    Mutant(
        "another-cluster-is-let-in",
        "a node of a test cluster at an old address takes part in the real one",
        "transport/_handshake.py",
        "    if hello.cluster_id != me.cluster_id:\n",
        "    if False:\n",
    ),
    Mutant(
        "forward-carried-out-twice",
        "an old connection repeats a write, which overwrites newer ones",
        "manager/_router.py",
        "if seen.incarnation != request.incarnation or not seen.is_news(request.number):",
        "if seen.incarnation != request.incarnation:",
    ),
    Mutant(
        "wiped-node-votes-again",
        "a node whose disk was replaced votes a second time in the same term",
        "manager/_address_book.py",
        "        elif known != store_id:\n",
        "        elif False:\n",
    ),
    # Built-in types
    Mutant(
        "lease-counts-from-the-answer",
        "a holder whose renewal was confirmed late continues while another process has the lock",
        "objects/_leases.py",
        "scope.deadline, due = asked + seconds,",
        "scope.deadline, due = trio.current_time() + seconds,",
    ),
    Mutant(
        "lock-taken-over-too-early",
        "a partitioned holder continues while another process has the lock",
        "objects/_places.py",
        "EVICTION_FACTOR: Final = 1.25",
        "EVICTION_FACTOR: Final = 0.5",
    ),
    Mutant(
        "lock-taken-over-although-renewed",
        "a holder that renewed at the last moment loses the lock, and continues",
        "objects/_places.py",
        "if holder is not None and Holder(*holder).stamp == stamp:",
        "if holder is not None:",
    ),
    Mutant(
        "batch-shares-an-index",
        "the calls of one batch derive the same id, and overwrite each other's records",
        "replicated/_replicated.py",
        "numbers.entry + numbers.lead + numbers.place",
        "numbers.entry + numbers.lead",
    ),
    Mutant(
        "built-in-calls-share-an-entry",
        "a reader that follows a map up to a log index misses calls",
        "group/_requests.py",
        "is_batch(payload) and not self._object.state.is_strict:",
        "False:",
    ),
    Mutant(
        "split-call-counts-as-not-run",
        "a caller is told that an applied command was not logged, and repeats it",
        "sessions/_splitting.py",
        "if not isinstance(each, _NOT_RUN)",
        "if not isinstance(each, Exception)",
    ),
    Mutant(
        "tail-resumes-after-the-batch",
        "a reader that resumes inside a batch loses its other calls",
        "group/_numbering.py",
        "return min(index, indexes[place]) if place < count else index",
        "return index",
    ),
    Mutant(
        "restore-renumbers-old-calls",
        "the calls in the log of a backup get other ids than their callers saw",
        "group/_numbering.py",
        "self._former[self._loaded_at] = self._leads[-1]",
        "self.lead = 0",
    ),
    Mutant(
        "snapshot-forgets-the-call-number",
        "ids from `context.index` repeat after a restart",
        "replicated/_replicated.py",
        "state.numbers = header.numbers",
        "pass",
    ),
)


@attrs.frozen
class Outcome:
    """The result of testing one mutant."""

    mutant: Mutant
    found_by: str
    """The first test that failed, or empty if the mutant survived."""
    stage: str
    """The stage that found the mutant, or the reason why it counts as not found."""
    seconds: float


def stages(mutant: Mutant, found_by: Mapping[str, str]) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield the name and the pytest arguments of each stage. Together they cover all tests."""
    if mutant.name in found_by:
        yield "recorded", (found_by[mutant.name],)
    package = mutant.path.partition("/")[0]
    own = (*PACKAGE_TESTS.get(package, (f"tests/{package}",)), "tests/features")
    own = tuple(folder for folder in own if (ROOT / folder).is_dir())
    fast = ("-m", "not slow")
    if nearest := nearest_files(mutant, own, found_by):
        yield "nearest", (*fast, *nearest)
    if own:
        yield "package", (*fast, *own)
    yield "simulator", (*fast, SIMULATOR_TESTS)
    # NB: test_mutants.py fails for every mutant, because the text to replace is gone.
    everything = ("tests", "--ignore=tests/tools/test_mutants.py")
    yield "all others", (*fast, *everything, *(f"--ignore={x}" for x in (*own, SIMULATOR_TESTS)))
    yield "slow", ("-m", "slow", *everything)


def nearest_files(mutant: Mutant, folders: Sequence[str], found_by: Mapping[str, str]) -> list[str]:
    """Return test files that are named after the module, or that found another mutant in it."""
    name = f"test_{Path(mutant.path).stem.lstrip('_')}.py"
    files = [
        str(path.relative_to(ROOT)) for folder in folders for path in (ROOT / folder).rglob(name)
    ]
    files += [
        found_by[other.name].partition("::")[0]
        for other in MUTANTS
        if other.path == mutant.path and other.name in found_by
    ]
    return [file for file in dict.fromkeys(files) if (ROOT / file).is_file()]


def try_mutant(mutant: Mutant, tree: Path, found_by: Mapping[str, str]) -> Outcome:
    """Apply a mutant to a copy of the project, and run tests until one fails."""
    file, started = tree / "trioraft" / mutant.path, time.monotonic()
    original = file.read_text()
    file.write_text(mutant.apply(original))
    try:
        for stage, arguments in stages(mutant, found_by):
            if found := first_failure(tree, arguments, may_be_gone=stage == "recorded"):
                break
    finally:
        file.write_text(original)
    if found and first_failure(tree, [found]):
        found, stage = "", f"{found} also fails without the mutant"
    elif not found:
        stage = "all tests pass"
    return Outcome(mutant, found, stage, time.monotonic() - started)


def first_failure(tree: Path, arguments: Sequence[str], *, may_be_gone: bool = False) -> str:
    """Run tests until one fails and return its id, or an empty string if all pass.

    Args:
        may_be_gone: accept that the named test no longer exists.

    Raises:
        RuntimeError: pytest could not run. That does not count as finding the mutant.
    """
    options = ["-x", "-q", "--tb=no", "-p", "no:cacheprovider", "-p", "no:randomly"]
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONHASHSEED": "1"}
    # Without cached bytecode, every run would compile the library and the tests again.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *arguments],
        cwd=tree,
        env=environment,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    if failed := re.search(r"^(?:FAILED|ERROR) (tests/[^\s\[]+)", run.stdout, re.MULTILINE):
        return failed[1]
    if run.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED) or (
        may_be_gone and run.returncode == pytest.ExitCode.USAGE_ERROR
    ):
        return ""
    raise RuntimeError(f"pytest exited with status {run.returncode}:\n{run.stdout}{run.stderr}")


def copy_project(to: Path) -> Path:
    names = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True
    ).stdout
    for name in filter(None, names.split("\0")):
        if (ROOT / name).is_file():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, to / name)
    return to


def run_all(mutants: Sequence[Mutant], jobs: int, found_by: Mapping[str, str]) -> list[Outcome]:
    """Test mutants in parallel, and print each outcome."""
    outcomes: list[Outcome] = []
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(jobs) as pool:
        trees: SimpleQueue[Path] = SimpleQueue()
        for number in range(jobs):
            trees.put(copy_project(Path(folder, str(number))))

        def run(mutant: Mutant) -> Outcome:
            tree = trees.get()
            try:
                return try_mutant(mutant, tree, found_by)
            finally:
                trees.put(tree)

        for outcome in pool.map(run, mutants):
            outcomes.append(outcome)
            found = f"{outcome.stage}: {outcome.found_by or 'NOT FOUND'}"
            print(f"{outcome.mutant.name:42} {outcome.seconds:5.0f} s  {found}", flush=True)
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("names", nargs="*", help="mutants to try; default: all")
    parser.add_argument("--list", action="store_true", help="print the mutants")
    parser.add_argument("--jobs", type=int, default=2, help="how many at a time (default 2)")
    parser.add_argument(
        "--record", action="store_true", help=f"write the test that found each to {FOUND_BY.name}"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - {mutant.name for mutant in MUTANTS}:
        parser.error(f"no such mutants: {', '.join(sorted(unknown))}")
    chosen = [each for each in MUTANTS if not arguments.names or each.name in arguments.names]
    if arguments.list:
        for mutant in chosen:
            print(f"{mutant.name:42} {mutant.schedule}")
        return 0
    found_by = json.loads(FOUND_BY.read_text())
    outcomes = run_all(chosen, arguments.jobs, found_by)
    if arguments.record:
        found_by |= {each.mutant.name: each.found_by for each in outcomes if each.found_by}
        current = {each.name: found_by[each.name] for each in MUTANTS if each.name in found_by}
        FOUND_BY.write_text(json.dumps(current, indent=2) + "\n")
    missed = [outcome.mutant for outcome in outcomes if not outcome.found_by]
    print(f"{len(chosen) - len(missed)} of {len(chosen)} mutants were found")
    return int(any(mutant.is_safety for mutant in missed) or 20 * len(missed) > len(chosen))


if __name__ == "__main__":
    sys.exit(main())
