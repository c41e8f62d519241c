"""Lets one test run with threads and with asyncio. Begin with `fronts`."""
