"""Scenario "objects": the calls that applications make, beside an earlier commit and other systems.

- ``rows`` defines the table and its targets, ``loads`` measures one round of each load, and
  ``scenario`` alternates the rounds.
- ``systems`` starts the measured processes: ``process`` is a node or a Trio client, and
  ``asyncio_client`` is a client of trioraft, etcd or NATS. Both use ``timing`` and ``classes``.

The measured processes also run on earlier commits, so they must not import newer names.
"""
