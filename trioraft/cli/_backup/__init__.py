"""``trioraft backup`` and ``trioraft restore``. `wire._backup_file` defines the file format.

- `_commands`: the two commands and their output.
- `_back_up`: decides which groups a backup needs. `_inventory` finds them on the nodes, `_copier`
  copies them, and `_part_file` writes the file.
- `_cut`: copies the groups that exchange messages as a consistent cut.
- `_contents`: verifies files, and determines what they contain and lack together.
- `_restore`: creates the directories of a new cluster.
"""

from ._back_up import back_up as back_up
from ._commands import back_up_groups as back_up_groups, restore as restore
from ._contents import read_contents as read_contents
from ._restore import make_cluster as make_cluster
