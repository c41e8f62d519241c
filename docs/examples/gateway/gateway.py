"""
A gateway in front of an upstream API that has strict limits. Run it on any number of hosts:

    export ZKCOORD_HOSTS=redis+sentinel://sentinel-1,sentinel-2,sentinel-3/mymaster
    export UPSTREAM=https://api.example.com
    uvicorn gateway:app
"""

import asyncio
import logging
import os
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, HTTPException
from fastapi.responses import JSONResponse, StreamingResponse
from zkcoord import AsyncSemaphore, ConnectionLostError, GrantLostError, locked, quote
from zkcoord.recipes import AsyncLeaderElection, AsyncScheduler, once

logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
upstream = httpx.AsyncClient(base_url=os.environ["UPSTREAM"], timeout=30.0)
downloads = AsyncSemaphore("/gateway/downloads", permits=20)


async def call(method, path, **params):
    response = await upstream.request(method, path, params=params)
    return response.raise_for_status().text


async def relay_events(term):
    """The upstream allows one consumer of its events, so only the leader polls."""
    while not await term.lost.wait(0.2):
        term.check()
        await call("POST", "/events/poll", token=term.token)


@once("/gateway/jobs/usage", slot="15m", slot_arg="slot")
async def report_usage(slot):
    await call("POST", "/usage", slot=slot)


@asynccontextmanager
async def lifespan(app):
    # The interval is above the timeout of a call, so only a leader that hangs is replaced.
    election = AsyncLeaderElection("/gateway/relay", max_check_interval=120)
    async with upstream, AsyncScheduler(report_usage), election.running(relay_events):
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(ConnectionLostError)
@app.exception_handler(GrantLostError)
async def unavailable(request, error):
    return JSONResponse({"detail": "try again later"}, 503)


@app.get("/tenants/{tenant}/search")
async def search(tenant: str):
    """Each tenant may have five searches under way, on all hosts together."""
    permit = await AsyncSemaphore(f"/gateway/searches/{quote(tenant)}", permits=5).try_acquire()
    if permit is None:
        raise HTTPException(429, "too many searches at once")
    async with permit:
        return await call("GET", "/search", tenant=tenant)


@app.post("/mirror")
async def mirror(files: int):
    """Download thousands of files. All hosts together have at most 20 downloads under way."""

    async def download(number):
        async with downloads:
            return len(await call("GET", "/files", number=number))

    sizes = await asyncio.gather(*map(download, range(files)))
    return {"files": len(sizes), "bytes": sum(sizes)}


@locked("/gateway/exports/{tenant}")
async def pages(tenant):
    """The upstream keeps one cursor for each tenant, so a second export waits until the first has been sent."""
    cursor = await call("POST", "/cursors", tenant=tenant)
    while page := await call("GET", "/pages", tenant=tenant, cursor=cursor):
        yield page


@app.get("/tenants/{tenant}/export")
async def export(tenant: str):
    return StreamingResponse(pages(tenant), media_type="text/csv")
