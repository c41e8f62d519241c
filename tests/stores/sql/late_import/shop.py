"""The database module that the programs beside it import lazily."""

import sys

from sqlalchemy import create_engine, func, insert, orm, select


class Base(orm.DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "sale"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]


engine = create_engine(f"sqlite:///{sys.argv[1]}/shop.db")
Base.metadata.create_all(engine)
session, other = orm.Session(engine), orm.Session(engine)


def write(name="tea"):
    session.execute(insert(Sale).values(name=name))


def add(name="tea"):
    session.add(Sale(name=name))


def read(reader=session):
    reader.scalar(select(func.count(Sale.id)))


def rows():
    with engine.connect() as connection:
        return sorted(connection.scalars(select(Sale.name)))
