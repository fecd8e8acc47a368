import pytest

from tests.support.pages import commands

PAGE = "docs/sqlite.md"

USERS = """
import sqlite3, pytest
from trioraft.testing import LocalObject

class Named(Users):
    @trioraft.command
    def add(self, name):
        self.db.execute("INSERT INTO users VALUES (?)", (name,))

local = LocalObject(Named("users"))
local.call(local.object.add, "Ada")
with pytest.raises(sqlite3.IntegrityError):
    local.call(local.object.add, "ADA")
"""


@pytest.mark.processes
def test_the_page_runs_as_printed(reader):
    reader.follow(PAGE, end="## Migrations")
    # `sql` prints a table only to a terminal, so the page shows no output.
    [select] = [words for words in commands("sqlite.md") if words[1] == "sql"]
    assert reader.terminal.run("-m", *select) == "Ada\t5\n"
    reader.run(USERS)

    reader.follow(PAGE, "## Migrations")
    assert reader.compared == 2
    assert reader.terminal.trioraft("sql", "orders", "SELECT note FROM orders") == "a gift\n"
    reader.run("import test_orders; test_orders.test_total('unit')")
