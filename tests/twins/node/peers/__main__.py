"""The scripted peers of a node: a CSI driver for each scenario that installs one, and a registry. They run on its machine.

    python3 tests/twins/node/peers IMAGE-ARCHIVE
"""
import sys
import threading
import time
from pathlib import Path

from driver import REGISTRATIONS, Driver
from registry import Registry
from script import HOMES, Script

POLL_SECONDS = 0.2


def main() -> None:
    threading.Thread(target=Registry(Path(sys.argv[1])).serve_forever, daemon=True).start()
    drivers: dict[str, Driver] = {}
    while True:
        time.sleep(POLL_SECONDS)
        # The kubelet makes this directory, or a link above it.
        if not REGISTRATIONS.exists():
            continue

        for settings in HOMES.glob("*/driver.json"):
            namespace = settings.parent.name
            if namespace not in drivers:
                drivers[namespace] = Driver(Script(namespace))
            drivers[namespace].follow_script()


if __name__ == "__main__":
    main()
