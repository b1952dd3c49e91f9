"""Tests in which os-brick connects volumes in the Linux guest."""

import guest
from cloud import GIB, allowed, current, equal, host, name_of, qemu_io, record, refused, wait_until
from images import IMAGE, IMAGE_ID


def connect(cloud, volume):
    """Attaches a volume to the guest. Returns the attachment and the device."""
    attachment = cloud.attach(volume, guest.call("properties"))
    return attachment, guest.call("connect_volume", attachment.connection_info)


def test_os3_two_paths_and_an_extension(cloud):
    volume = cloud.create(specs={"cairn:kek": "default"})
    attachment, device = connect(cloud, volume)
    equal(guest.call("controllers"), ["live", "live"])
    guest.call("write", device["path"], 0, "01" * 4096)
    cloud.extend(volume, 2)
    equal(guest.call("extend_volume", attachment.connection_info), 2 * GIB)
    guest.call("write", device["path"], GIB, "02" * 4096)

    snapshot = cloud.snapshot(volume)
    guest.call("write", device["path"], GIB, "03" * 4096)
    clone = cloud.create(2, source_volume=current(volume))

    # The target of a migration gets the serving export first, and its cancellation does not disturb the source.
    target = cloud.attach(volume, host("b"), attachment.instance_uuid)
    serving = [it["address"] for it in record(volume)["nvme"]["paths"] if it["serving"]]
    equal([":".join(target.connection_info["portals"][0][:2])], serving)
    cloud.detach(target)
    equal(guest.call("read", device["path"], 0, 4096), "01" * 4096)

    guest.call("disconnect_volume", attachment.connection_info, device)
    equal(guest.call("controllers"), [])
    cloud.detach(attachment)
    cloud.revert(volume, snapshot)
    qemu_io(volume, "read -P 2 1G 4k")
    qemu_io(clone, "read -P 3 1G 4k")


def test_os1_a_detach_fences_a_connected_host(cloud):
    volume = cloud.create()
    attachment, device = connect(cloud, volume)
    guest.call("write", device["path"], 0, "01" * 4096)
    cloud.detach(attachment)
    with refused("Errno"):
        guest.call("write", device["path"], 0, "02" * 4096)
    wait_until(lambda: not guest.call("controllers"))
    qemu_io(volume, "read -P 1 0 4k")


def test_os5_the_sweep_spares_a_connected_host(cloud):
    volume = cloud.create()
    attachment, device = connect(cloud, volume)
    wait_until(lambda: record(volume)["nvme"]["hosts"][0]["connected"])
    current(volume).finish_detach(attachment.id)
    cloud.driver.hosts.sweep()
    cloud.driver.hosts.sweep()
    guest.call("write", device["path"], 0, "01" * 4096)
    guest.call("disconnect_volume", attachment.connection_info, device)
    cloud.delete(volume)


def test_images(cloud):
    volume = cloud.create(specs={"multiattach": "<is> True"}, image_id=IMAGE_ID)
    assert cloud.retype(volume, {})
    equal(cloud.upload(volume), IMAGE)
    qemu_io(volume, "read -P 7 0 64k")
    for connector, image in [(host("a"), IMAGE), (guest.call("properties"), None)]:
        attachment = cloud.attach(volume, connector)
        hosts = allowed(volume)
        equal(cloud.upload(volume), image)
        equal(allowed(volume), hosts)
        cloud.detach(attachment)


def test_a_retype_by_migration_changes_the_name(cloud):
    volume = cloud.create()
    qemu_io(volume, "write -P 1 0 64k")
    name = name_of(volume)
    assert cloud.retype(volume, {"cairn:kek": "default"}, "on-demand")
    wait_until(lambda: len(cloud.volumes()) == 1)
    assert name_of(volume) != name
    equal(record(volume)["key"]["kek"], "default")
    # Snapshots of a migrated volume: apache/cloudstack#9522.
    cloud.revert(volume, cloud.snapshot(volume))
    qemu_io(volume, "read -P 1 0 64k")
