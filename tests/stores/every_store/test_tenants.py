"""`once` with a fixed path skips no tenant in silence: for threads and tasks, on each store."""

import asyncio

import pytest

from zkcoord import ConfigError
from zkcoord.recipes import once


@pytest.fixture(params=["threads", "asyncio"])
def bill_at(request):
    def bill(tenant):
        return f"billed {tenant}"

    async def bill_async(tenant):
        return bill(tenant)

    def decorate(path):
        decorator = once(path, slot="month")
        if request.param == "threads":
            return decorator(bill)
        return lambda *arguments, **keywords: asyncio.run(decorator(bill_async)(*arguments, **keywords))

    return decorate


def test_other_tenant_is_refused_and_both_remedies_work(anywhere, path, bill_at):
    bill = bill_at(path)
    assert ["billed ada", None] == [bill("ada"), bill(tenant="ada")]

    with pytest.raises(ConfigError, match="other arguments") as caught:
        bill("bob")

    assert f"'{path}/{{tenant}}'" in str(caught.value)
    assert "billed bob" == bill_at(f"{path}/{{tenant}}")("bob")
    assert f"lambda *_, **__: '{path}'" in str(caught.value)
    assert bill_at(lambda *_, **__: path)("bob") is None
