"""`alembic_include_name` keeps ``--autogenerate`` away from zkcoord's tables, and from nothing else."""

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

import zkcoord
from zkcoord.recipes import once


@pytest.mark.parametrize("prefix", ["", "shop", "a_b_"])
def test_autogenerate_drops_only_the_programs_own_tables(prefix, tmp_path):
    def dropped(**options):
        changes = compare_metadata(
            MigrationContext.configure(connection, opts=options), sqlalchemy.MetaData()
        )
        return {change[1].name for change in changes if change[0] == "remove_table"}

    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool)
    once("/job", slot="1000d", client=zkcoord.Prefixed(engine, prefix) if prefix else engine)(lambda: None)()
    own = {"orders", "zkcoord_notes", "zkcoord_locks_archive", "myzkcoord_locks"}
    with engine.connect() as connection:
        for name in own:
            connection.exec_driver_sql(f"CREATE TABLE {name} (id INTEGER)")
        assert 2 == len(dropped() - own)
        assert own == dropped(include_name=zkcoord.alembic_include_name, include_schemas=True)


@pytest.mark.parametrize(("name", "kind"), [(None, "schema"), ("zkcoord_locks", "column"), (None, "index")])
def test_other_kinds_of_names_pass(name, kind):
    assert zkcoord.alembic_include_name(name, kind, {})
