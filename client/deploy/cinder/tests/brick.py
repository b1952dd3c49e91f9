"""Runs in the Linux guest, and serves the requests of `guest.py` with the real os-brick."""

import functools
import json
import logging
import os
import pathlib
import sys
import traceback

import os_brick
from os_brick import privileged
from os_brick.initiator import connector
from os_brick.initiator.connectors import nvmeof
from oslo_concurrency import lockutils


@functools.cache
def properties():
    """Returns the guest's connector."""
    return connector.get_connector_properties("env", "10.0.0.21", True, False, host="guest")


def controllers():
    """Returns the state of each NVMe controller."""
    return [it.read_text().strip() for it in pathlib.Path("/sys/class/nvme").glob("*/state")]


def read(path, offset, length):
    """Returns data in hexadecimal. The kernel drops a device's cache each time it is closed."""
    with open(path, "rb", buffering=0) as device:
        return os.pread(device.fileno(), length, offset).hex()


def write(path, offset, data):
    """Durably writes data that is given in hexadecimal."""
    with open(path, "r+b", buffering=0) as device:
        os.pwrite(device.fileno(), bytes.fromhex(data), offset)
        os.fsync(device)


def main():
    """Serves the functions above, and the methods of os-brick's connector."""
    logging.basicConfig()
    privileged.default.set_client_mode(False)
    lockutils.set_defaults("/run")
    os_brick.setup(lockutils.CONF)
    nvme = nvmeof.NVMeOFConnector("env", use_multipath=True)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            response = {"result": (globals().get(name) or getattr(nvme, name))(*arguments)}
        except Exception:
            response = {"error": traceback.format_exc()}
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main()
