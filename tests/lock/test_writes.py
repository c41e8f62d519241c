"""Which statements count as writes, by their text."""

import pytest

from zkcoord._lock.database.writes import is_change, locks_rows, may_write, verb_of

READ = "WITH a AS (SELECT * FROM t) SELECT * FROM a"
WRITE = "a AS (DELETE FROM t RETURNING *) SELECT * FROM a"

READS = [
    f"-- since the last update\n{READ}",
    f"{READ} -- since the last update\r\n",
    f"/* since the last update */ {READ}",
    f"{READ} /*action='update'*/",
    f"{READ} WHERE verb = 'update'",
    f"{READ} WHERE note = 'it''s an update'",
    f'{READ} WHERE "update"',
    f"{READ} WHERE id = $1 AND verb = 'delete'",
]

WRITES = [
    f"WITH {WRITE}",
    f"WITH --\n{WRITE}",
    f"WITH -- it's\n{WRITE} -- isn't it",
    f"WITH /* it's */ {WRITE} /* isn't it */",
    f"WITH b AS (SELECT '--'), {WRITE}",
    f"WITH b AS (SELECT '/* '), {WRITE} /* */",
    f"WITH b AS (SELECT E'it\\'s'), {WRITE} WHERE 'a' = 'a'",
    f"WITH b AS (SELECT $$it's$$), {WRITE} WHERE 'a' = 'a'",
    f"WITH `it's` AS (SELECT 1), {WRITE} WHERE 'a' = 'a'",
    f"WITH [it's] AS (SELECT 1), {WRITE} WHERE 'a' = 'a'",
    f"WITH # it's\n{WRITE} WHERE 'a' = 'a'",
    f"WITH b AS (SELECT 1--1), {WRITE}",
    f"WITH /* /* */ it's */ {WRITE} WHERE 'a' = 'a'",
    f"WITH /* /*/ */ it's */ {WRITE} WHERE 'a' = 'a'",
    f"WITH -- \r it's\n{WRITE} WHERE 'a' = 'a'",
    "WITH a AS (SELECT 1) /*! DELETE FROM t */",
    "WITH a AS (SELECT 1) /*M! DELETE FROM t */",
    "SET @sql = 'DELETE FROM t'; PREPARE a FROM @sql; EXECUTE a",
]


@pytest.mark.parametrize("rule", [is_change, may_write], ids=["SQLAlchemy", "Django"])
class TestWords:
    @pytest.mark.parametrize("sql", READS)
    def test_a_word_in_a_comment_or_a_plain_string_is_no_write(self, rule, sql):
        assert not rule(verb_of(sql), sql)

    @pytest.mark.parametrize("sql", WRITES)
    def test_in_doubt_it_is_one(self, rule, sql):
        assert rule(verb_of(sql), sql)


def test_a_semicolon_in_a_string_makes_no_script():
    assert not is_change("select", "SELECT * FROM t WHERE note = 'read; then update'")


@pytest.mark.parametrize(
    ("tail", "locks"),
    [("-- due for update", False), ("WHERE a = 'for update'", False), ("-- a\nFOR UPDATE", True)],
)
def test_only_code_locks_rows(tail, locks):
    assert locks == locks_rows(f"SELECT * FROM t {tail}")
