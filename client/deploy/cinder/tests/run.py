"""Runs the tests whose names contain one of the arguments, or all. `.ci/platforms/run cinder` prepares the cluster.

With CAIRN_CINDER_SHARD=K/N it runs every Nth of these tests, from the Kth on.
Importing Cinder is slow, so this process does it once, and forks for each run of the services.
"""

# ruff: noqa: E402
import os

# Forked processes would share the descriptor of the default hub, epoll.
os.environ["EVENTLET_HUB"] = "poll"

from cinder import monkey_patch

monkey_patch.patch()

from cinder import objects

objects.register_all()

import functools
import gc
import signal
import sys
import time
import traceback

import attachments
import cloud
import guest
import kills
import linux
import volumes

STEP_BOUND_S = 1800


def run_services(steps, exit_code):
    """Starts Cinder in a new process, and calls the steps there. The process must end with this exit code."""
    if child := os.fork():
        found = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if found != exit_code:
            sys.exit(f"FAILED with exit code {found} instead of {exit_code}: see {os.getcwd()}/cinder.log")
        return
    try:
        services = cloud.Cloud()
        for step in steps:
            signal.alarm(STEP_BOUND_S)
            step(services)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def run_test(name, function, services):
    """Runs a test, and the checks that follow each."""
    began = time.monotonic()
    print(name, end=" ... ")
    function(services)
    services.check_and_clear()
    print(f"ok ({time.monotonic() - began:.0f} s)")


def cases():
    """Yields the name of each test, the step in which the services must be killed if any, and the final step."""
    for module in (linux, attachments, volumes):
        for name, function in vars(module).items():
            if name.startswith("test_"):
                yield f"{module.__name__}.{name}", None, function
    for kill in kills.KILLS:
        yield f"kills.{kill.name}", kill.interrupt, kill.recover


def main():
    """Stops at the first failure, so that the cluster and the database show its state."""
    selected = [case for case in cases() if any(word in case[0] for word in sys.argv[1:] or [""])]
    shard, shards = map(int, os.environ.get("CAIRN_CINDER_SHARD", "1/1").split("/"))
    selected = selected[shard - 1 :: shards]
    assert selected, "no test is selected"
    cloud.prepare()
    guest.start()
    # Otherwise each process would copy all pages in its first garbage collection.
    gc.freeze()
    steps = []
    for name, interrupt, function in selected:
        if interrupt:
            run_services([*steps, interrupt], -signal.SIGKILL)
            steps = []
        steps.append(functools.partial(run_test, name, function))
    run_services(steps, 0)


if __name__ == "__main__":
    main()
