"""Kills the services within each call, after each command that changes the cluster, and recovers as the guide says."""

import dataclasses
import os
import signal
from collections.abc import Callable

from cloud import GIB, allowed, current, equal, host, qemu_io, record, update
from images import IMAGE, IMAGE_ID


@dataclasses.dataclass
class Kill:
    """An operation on a volume with a snapshot, and the command after which the services die."""

    operation: Callable
    command: str
    # The states other than `available` that Cinder shows after its restart.
    states: list[str]

    @property
    def name(self):
        """The name of the test."""
        return f"{self.operation.__name__}_after_{self.command.replace(' ', '_')}"

    def interrupt(self, cloud):
        """Runs the operation until the kill."""
        volume = cloud.create()
        cloud.snapshot(volume)
        run = cloud.driver.client.run

        def run_and_die(*arguments, **options):
            response = run(*arguments, **options)
            if " ".join(arguments[:2]) == self.command:
                os.kill(os.getpid(), signal.SIGKILL)
            return response

        cloud.driver.client.run = run_and_die
        self.operation(cloud, current(volume))

    def recover(self, cloud):
        """Clears the unfinished operation in the restarted services, and repeats it."""
        volumes = list(cloud.volumes())
        snapshots = [snapshot for volume in volumes for snapshot in volume.snapshots]
        equal([it.status for it in volumes + snapshots if it.status != "available"], self.states)
        if self.operation is delete:
            equal(volumes, [])
            return
        for snapshot in snapshots:
            if snapshot.status == "error":
                cloud.delete_snapshot(snapshot)
            else:
                update(snapshot, status="available")
        for volume in volumes:
            for attachment in volume.volume_attachment:
                cloud.detach(attachment)
            if volume.status == "reserved":
                cloud.driver.hosts.sweep()
                cloud.driver.hosts.sweep()
            if volume.status != "error" or self.operation is download:
                equal(allowed(volume), [])
            if volume.status == "error":
                cloud.delete(volume)
            else:
                update(volume, status="available")
        (subject,) = cloud.volumes()
        self.operation(cloud, subject)


def create(cloud, volume):
    cloud.create()


def clone(cloud, volume):
    cloud.create(source_volume=volume)


def restore(cloud, volume):
    cloud.create(snapshot=volume.snapshots[0])


def download(cloud, volume):
    qemu_io(cloud.create(image_id=IMAGE_ID), "read -P 7 0 64k")


def upload(cloud, volume):
    equal(cloud.upload(volume), bytes(len(IMAGE)))


def extend(cloud, volume):
    cloud.extend(volume, 2)
    equal(record(volume)["size_bytes"], 2 * GIB)


def retype(cloud, volume):
    assert cloud.retype(volume, {"cairn:profile": "two"})


def take_snapshot(cloud, volume):
    cloud.snapshot(volume)


def delete_snapshot(cloud, volume):
    cloud.delete_snapshot(volume.snapshots[0])


def revert(cloud, volume):
    qemu_io(volume, "write -P 1 0 4k")
    cloud.revert(volume, volume.snapshots[0])
    qemu_io(volume, "read -P 0 0 4k")


def attach_and_detach(cloud, volume):
    assert cloud.retype(volume, {"multiattach": "<is> True"})
    cloud.detach(cloud.attach(volume, host("a")))


def delete(cloud, volume):
    cloud.driver.initialize_connection(volume, host("stale"))
    cloud.delete(volume)


KILLS = [
    Kill(create, "volume create", ["error"]),
    Kill(clone, "snapshot create", ["error"]),
    Kill(clone, "volume clone", ["error"]),
    Kill(clone, "snapshot delete", ["error"]),
    Kill(restore, "volume clone", ["error"]),
    Kill(extend, "volume resize", ["extending"]),
    Kill(retype, "volume set", ["retyping"]),
    Kill(take_snapshot, "snapshot create", ["error"]),
    Kill(delete_snapshot, "snapshot delete", ["deleting"]),
    Kill(revert, "volume deny", ["reverting", "restoring"]),
    Kill(revert, "snapshot rollback", ["reverting", "restoring"]),
    Kill(attach_and_detach, "volume set", ["reserved"]),
    Kill(attach_and_detach, "volume allow", ["reserved"]),
    Kill(attach_and_detach, "volume deny", ["in-use"]),
    Kill(download, "volume allow", ["error"]),
    Kill(upload, "volume allow", ["uploading"]),
    Kill(delete, "snapshot delete", []),
    Kill(delete, "volume deny", []),
    Kill(delete, "volume delete", []),
]
