"""Vote tallies of simple and joint quorums."""

from __future__ import annotations

from tests.support.conformance.tables import Case, numbered, table
from trioraft.core import Configuration
from trioraft.core._configuration import VoteResult, vote_result


@table("quorum_vote", "majority")
def test_majority(case: Case) -> None:
    voters, votes, result = case["voters"], numbered(case["votes"]), VoteResult(case["result"])
    assert vote_result(Configuration(voters), votes) is result
    assert vote_result(Configuration(voters, outgoing=voters), votes) is result


@table("quorum_vote", "joint")
def test_joint(case: Case) -> None:
    voters, outgoing, votes = case["voters"], case["outgoing"], numbered(case["votes"])
    result = VoteResult(case["result"])
    assert vote_result(Configuration(voters, outgoing=outgoing), votes) is result
    assert vote_result(Configuration(outgoing, outgoing=voters), votes) is result
