"""The ``trioraft`` command. It looks after running nodes::

    trioraft status                     shows how a node is, the worst first
    trioraft top                        the same, again and again
    trioraft groups                     lists its groups, those in trouble first
    trioraft members GROUP              shows who is in a group, and who is behind
    trioraft explain GROUP              says why a group cannot commit or answer
    trioraft transfer GROUP             hands over the leadership of a group
    trioraft change-members GROUP       changes who is in a group
    trioraft snapshot GROUP             has a node take a snapshot now

and after the directories of nodes::

    trioraft inspect DIR                shows what is in a node's directory
    trioraft inspect DIR --group ID     shows one group in detail
    trioraft fsck DIR                   checks every byte of a directory
    trioraft fsck DIR DIR ...           also checks that the nodes of a cluster agree
    trioraft certificates init DIR      makes an authority; others make and renew certificates

With ``--json``, each command prints one JSON document. ``python -m trioraft`` is the same command.

Three commands are for the way back (``docs/backup.md``):

    trioraft recover DIR --as-only-voter      goes on with one node when a majority is lost
    trioraft backup ADDRESS FILE              copies groups of a running cluster
    trioraft restore FILE --into NODE=DIR     makes a new cluster from a backup

`inspect` and `fsck` change nothing. They open no file for writing, take no lock, and sync, cut and
remove nothing. They also work beside a running node, but show its directory at one moment then:
stop the node for a check that counts.

The exit code is 0 if all is well, 1 if something is wrong, and 2 for wrong usage, or where
something cannot be read or reached.

**How to read the files.** `_main` has all commands with their arguments, and turns errors into exit
codes. `_arguments` parses what users type, `_output` has the functions with which all commands
print, and `_pem` edits certificate files. Each other file is about some of the commands: `_node`
about those that ask running nodes, `_backup` about ``backup`` and ``restore``, and `_inspect`,
`_fsck`, `_recover` and `_certificates` about those of their names.
``docs/cli.md``, ``docs/cli.md``, ``docs/deployment.md`` and ``docs/backup.md`` are the manuals.
"""

from ._main import main as main
