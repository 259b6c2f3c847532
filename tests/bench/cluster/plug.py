"""The client of tests/bench/cluster/plug: plug.py COMMAND NAME=IP...

Sends each Service 10 requests a second, each on a new connection with a timeout of 1 s. Runs COMMAND once all Services
answer, and prints how long after it the last request that failed was sent.
"""

import asyncio
import subprocess
import sys
import time

INTERVAL, TIMEOUT = 0.1, 1
STEADY_BEFORE, STEADY_AFTER, GIVE_UP = 5, 10, 500


async def get(ip):
    reader, writer = await asyncio.open_connection(ip, 8080)
    try:
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        if b" 200 " not in await reader.read():
            raise OSError("no response")
    finally:
        writer.close()


async def request(ip, failures):
    sent = time.monotonic()
    try:
        await asyncio.wait_for(get(ip), TIMEOUT)
    except (OSError, asyncio.TimeoutError):
        failures.append(sent)


async def until_steady(services, seconds):
    """Returns when each failed request was sent, in seconds from now."""
    start, failures, running = time.monotonic(), {name: [] for name in services}, set()
    while time.monotonic() < max([start, *(at for all in failures.values() for at in all)]) + seconds:
        if time.monotonic() > start + GIVE_UP:
            sys.exit(f"requests still fail after {GIVE_UP} s")
        for name, ip in services.items():
            task = asyncio.create_task(request(ip, failures[name]))
            running.add(task)
            task.add_done_callback(running.discard)
        await asyncio.sleep(INTERVAL)
    await asyncio.gather(*running)
    return {name: [at - start for at in all] for name, all in failures.items()}


async def main(command, *named):
    services = dict(one.split("=") for one in named)
    await until_steady(services, STEADY_BEFORE)
    subprocess.run(command, shell=True, check=True)
    failures = await until_steady(services, STEADY_AFTER)
    print("; ".join(f"{name}: {max(all, default=0):5.1f} s, {len(all)} failed" for name, all in failures.items()))


asyncio.run(main(*sys.argv[1:]))
