"""Real web servers lose no update when a helper locks, and the view or a dependency commits later."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support.servers.databases import MariaDb, Postgres
from tests.support.servers.zookeeper import free_port
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.system

MODELS = """
import os
import time

import zkcoord
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

URL, OPTIONS = os.environ["URL"], {"isolation_level": "READ COMMITTED"}
engine = create_engine(URL, **OPTIONS)
zkcoord.configure(client=engine)

class Base(DeclarativeBase):
    pass

class Till(Base):
    __tablename__ = "till"
    id: Mapped[int] = mapped_column(primary_key=True)
    coins: Mapped[int]

@zkcoord.locked("/tills/{number}", timeout=60)
def deposit(session, number):
    session.get(Till, number).coins += 1
"""

FLASK = """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config.update(SQLALCHEMY_DATABASE_URI=URL, SQLALCHEMY_ENGINE_OPTIONS=OPTIONS)
db = SQLAlchemy(app)

@app.post("/sync")
def view():
    deposit(db.session, 1)
    time.sleep(0.01)
    db.session.commit()
    return {}

@app.post("/async")
async def coroutine():
    async with zkcoord.AsyncLock("/tills/1", timeout=60):
        db.session.get(Till, 1).coins += 1
    time.sleep(0.01)
    db.session.commit()
    return {}
"""

FASTAPI = """
from fastapi import Depends, FastAPI

app = FastAPI()

def database():
    with Session(engine) as session, session.begin():
        yield session
        time.sleep(0.01)

@app.post("/sync")
def endpoint(session=Depends(database, scope="function")):
    deposit(session, 1)
"""

ASYNC_FASTAPI = """
import asyncio

from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

app = FastAPI()
async_engine = create_async_engine(URL.replace("psycopg", "asyncpg").replace("pymysql", "aiomysql"), **OPTIONS)

async def database():
    async with AsyncSession(async_engine) as session, session.begin():
        yield session
        await asyncio.sleep(0.01)

@zkcoord.locked("/tills/{number}", timeout=60)
async def deposit(session, number):
    (await session.get(Till, number)).coins += 1

@app.post("/async")
async def endpoint(session=Depends(database, scope="function")):
    await deposit(session, 1)
"""

GUNICORN = "gunicorn shop:app --bind 127.0.0.1:{} "
UVICORN = "uvicorn shop:app --log-level warning --host 127.0.0.1 --port {}"

#: The application, its command, and the routes that take turns.
SERVERS = {
    "flask": (FLASK, GUNICORN + "--workers 2 --threads 3", ["/sync", "/async"]),
    "gevent": (FLASK, GUNICORN + "--worker-class gevent", ["/sync"]),
    "fastapi": (FASTAPI, UVICORN, ["/sync"]),
    "async fastapi": (ASYNC_FASTAPI, UVICORN, ["/async"]),
}


@pytest.fixture(scope="module", params=["postgres", "mariadb"])
def url(request, started):
    if request.param == "postgres":
        return f"postgresql+psycopg://postgres@127.0.0.1:{started(Postgres).port}/postgres"
    return f"mysql+pymysql://root@127.0.0.1:{started(MariaDb).port}/shop"


@pytest.mark.parametrize("server", SERVERS)
def test_no_deposit_is_lost(url, server, tmp_path):
    def is_up():
        with suppress(httpx.TransportError):
            return http.get("/")

    if server == "async fastapi" and "mysql" in url:
        pytest.importorskip("aiomysql")
    database = create_engine(url, isolation_level="AUTOCOMMIT", poolclass=NullPool).connect()
    database.execute(text("DROP TABLE IF EXISTS till"))
    database.execute(text("CREATE TABLE till AS SELECT 1 AS id, 0 AS coins"))
    (code, command, routes), port = SERVERS[server], free_port()
    (tmp_path / "shop.py").write_text(MODELS + code)
    routes = routes * 24
    words, variables = command.format(port).split(), {**programs.environment(), "URL": url}
    with (
        database,
        programs.start([sys.executable, "-m", *words], cwd=tmp_path, env=variables) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=4 * PATIENCE_S, trust_env=False) as http,
        ThreadPoolExecutor(6) as clients,
    ):
        try:
            wait_until(is_up, 4 * PATIENCE_S)
            codes = set(clients.map(lambda route: http.post(route).status_code, routes))
        finally:
            process.terminate()

        assert ({200}, len(routes)) == (codes, database.scalar(text("SELECT coins FROM till")))
