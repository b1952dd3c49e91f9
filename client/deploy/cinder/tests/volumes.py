"""Tests of volumes, snapshots, clones, types and statistics."""

import os
import pathlib
import signal
import threading
from unittest import mock

import eventlet
from cloud import GIB, cairn, current, equal, name_of, qemu_io, record, refused, wait_until

from cairn_cinder import limits
from cairn_cinder.client import Client


def test_snapshots_clones_and_revert(cloud):
    volume = cloud.create()
    qemu_io(volume, "write -P 1 0 64k")
    snapshot = cloud.snapshot(volume)
    qemu_io(volume, "write -P 2 0 64k")
    # Larger clones: openebs/openebs#2441. Several clones of one volume: iXsystems/cinder#32.
    restored = cloud.create(2, snapshot=snapshot)
    clones = [cloud.create(size, source_volume=volume) for size in (1, 3)]
    equal([record(it)["size_bytes"] for it in (restored, *clones)], [2 * GIB, GIB, 3 * GIB])
    cloud.revert(volume, snapshot)
    qemu_io(volume, "read -P 1 0 64k")
    cloud.extend(volume, 2)
    equal(record(volume)["size_bytes"], 2 * GIB)

    # An origin with clones, and with a snapshot that Cinder does not know: iXsystems/cinder#41 and #24.
    cairn(f"snapshot create {name_of(volume)}@foreign")
    cloud.delete(volume)
    qemu_io(restored, "read -P 1 0 64k")
    qemu_io(clones[1], "read -P 2 0 64k")


def test_os2_missing_objects_count_as_deleted(cloud):
    # iXsystems/cinder#30.
    volume = cloud.create()
    snapshot = cloud.snapshot(volume)
    cairn(f"volume delete {name_of(volume)} --now --yes")
    cloud.delete_snapshot(snapshot)
    cloud.delete(volume)


def test_os2_a_lock_stops_a_deletion_without_an_error_state(cloud):
    volume = cloud.create()
    snapshot = cloud.snapshot(volume)
    name = name_of(volume)
    cairn(f"snapshot lock {name}@{snapshot.name} --until 1d")
    cloud.delete_snapshot(snapshot, status="available")
    cairn(f"snapshot create {name}@unlocked")
    cloud.delete(volume, status="available")
    equal(len(cairn(f"snapshot list {name}")["snapshots"]), 2)
    cairn(f"snapshot unlock --all {name} --yes")


def test_os8_extra_specs_and_retype(cloud):
    secret = cloud.create(specs={"cairn:profile": "two", "cairn:kek": "default"})
    found = record(secret)
    equal((found["profile"], found["replicas"], found["key"]["kek"]), ("two", 2, "default"))
    assert not cloud.retype(secret, {"cairn:profile": "two"})

    plain = cloud.create()
    assert cloud.retype(plain, {"cairn:profile": "two"})
    equal(record(plain)["profile"], "two")
    assert not cloud.retype(plain, {})
    found = record(cloud.create(specs={"cairn:kek": "default"}, source_volume=current(plain)))
    equal((found["profile"], found["replicas"], found["key"]["kek"]), (None, 3, "default"))
    assert found["flatten"] or not found["origin"]

    for specs in ({"cairn:key": "default"}, {"cairn:kek": ""}, {"cairn:profile": "absent"}):
        cloud.delete(cloud.create(specs=specs, status="error"))


def test_os8_a_chain_of_clones_is_flattened(cloud):
    volume = cloud.create()
    qemu_io(volume, "write -P 1 0 64k")
    for _ in range(limits.FLATTEN_AT_ORIGINS):
        origin = volume
        assert not record(origin)["flatten"]
        volume = cloud.create(source_volume=origin)
        cloud.delete(origin)
    wait_until(lambda: not record(volume)["origin"])
    qemu_io(volume, "read -P 1 0 64k")


def test_os8_the_snapshot_limit_has_cinders_exception(cloud):
    volume = cloud.create()
    name = name_of(volume)
    for number in range(limits.SNAPSHOTS_PER_VOLUME_MAX):
        cairn(f"snapshot create {name}@{number}")
    with refused("limit of 240 snapshots per volume"):
        cloud.driver.create_cloned_volume(mock.Mock(id="new"), volume)


def test_statistics_follow_the_quota(cloud):
    assert cloud.driver.get_volume_stats(refresh=True)["free_capacity_gb"] > 2
    cairn("tenant set openstack --used 2GiB")
    wait_until(lambda: cloud.driver.get_volume_stats(refresh=True)["total_capacity_gb"] == 2)
    cairn("tenant set openstack --used none")


def test_os9_a_burst_does_not_take_the_backend_down(cloud):
    with (
        mock.patch.object(cloud.driver.client, "_permits", threading.Semaphore(0)),
        mock.patch.object(cloud.driver, "_capacity", wraps=cloud.driver._capacity) as capacity,
    ):
        reports = list(eventlet.GreenPool().imap(cloud.driver.get_volume_stats, [True] * 50))
    equal({it["backend_state"] for it in reports}, {"up"})
    assert capacity.call_count < 10


def test_a_bad_configuration_is_reported(cloud):
    for program, credential, tenant, text in [
        ("absent", "openstack.cairn", "openstack", "failed to execute absent"),
        ("cairn", "absent.cairn", "openstack", "absent.cairn"),
        ("cairn", "openstack.cairn", "absent", "`absent`"),
    ]:
        with mock.patch.object(cloud.driver, "_queries", Client(program, credential, tenant, 60)), refused(text):
            cloud.driver.check_for_setup_error()


def test_os9_calls_outlast_an_outage_or_time_out(cloud):
    volume = cloud.create()
    meta = int(pathlib.Path("cairn-data/run/meta-1.pid").read_text())
    os.kill(meta, signal.SIGSTOP)
    with mock.patch.object(cloud.driver.client, "timeout_s", 1), mock.patch.object(limits, "QUERY_TIMEOUT_S", 1):
        cloud.driver.check_for_setup_error()
        wait_until(lambda: cloud.driver.get_volume_stats(refresh=True)["backend_state"] == "down")
        with refused("timed out"):
            cloud.driver.delete_volume(volume)
    with mock.patch("cairn_cinder.client.LOG") as log:
        deletion = eventlet.spawn(cloud.delete, volume)
        wait_until(lambda: log.warning.called)
    os.kill(meta, signal.SIGCONT)
    deletion.wait()
    wait_until(lambda: cloud.driver.get_volume_stats(refresh=True)["free_capacity_gb"] > 0)
