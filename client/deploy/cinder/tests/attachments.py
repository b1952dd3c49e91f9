"""Tests of the list of allowed hosts. These hosts never connect."""

from unittest import mock

import eventlet
from cloud import BACKEND, allowed, current, equal, host, new_id, record, refused, update, wait_until

from cairn_cinder.hosts import Hosts

MULTIATTACH = {"multiattach": "<is> True"}


def test_os1_live_migration_and_evacuation(cloud):
    # A second host for one instance: Launchpad bug 2078968.
    volume = cloud.create()
    equal(volume.shared_targets, False)
    instance = new_id()
    source = cloud.attach(volume, host("a"), instance)
    cloud.detach(cloud.attach(volume, host("cancelled"), instance))
    target = cloud.attach(volume, host("b"), instance)
    equal([it["family"] for it in record(volume)["nvme"]["hosts"]], [instance, instance])
    cloud.detach(source)
    equal(allowed(volume), ["b"])

    # An evacuation reserves the volume before it deletes the attachment of the failed host.
    reservation = cloud.reserve(volume, instance)
    cloud.detach(target)
    equal(allowed(volume), [])
    cloud.api.attachment_update(cloud.context, reservation, host("c"))
    equal(allowed(volume), ["c"])
    cloud.detach(reservation)


def test_os1_retype_to_multiattach_and_back(cloud):
    volume = cloud.create()
    assert cloud.retype(volume, MULTIATTACH)
    attachments = [cloud.attach(volume, host(name)) for name in "aab"]
    assert record(volume)["shared"]
    for attachment, remaining in zip(attachments, (["a", "b"], ["b"], []), strict=True):
        cloud.detach(attachment)
        equal(allowed(volume), remaining)
    assert cloud.retype(volume, {})
    cloud.detach(cloud.attach(volume, host("a")))
    assert not record(volume)["shared"]


def test_os1_the_legacy_api_and_a_forced_detach(cloud):
    volume = cloud.create()
    cloud.api.initialize_connection(cloud.context, volume, host("a"))
    attachment = cloud.api.attach(cloud.context, volume, new_id(), None, "/dev/vdb", "rw")
    cloud.api.initialize_connection(cloud.context, current(volume), host("b"))
    cloud.driver.hosts.sweep()
    cloud.driver.hosts.sweep()
    equal(allowed(volume), ["a", "b"])
    cloud.api.terminate_connection(cloud.context, current(volume), None)
    cloud.api.detach(cloud.context, current(volume), attachment["id"])


def test_os4_a_detach_overtakes_an_attach_on_its_host(cloud):
    volume = cloud.create(specs=MULTIATTACH)
    first = cloud.attach(volume, host("a"))
    initialize = cloud.driver.initialize_connection

    def initialize_and_detach(*arguments):
        properties = initialize(*arguments)
        cloud.detach(first)
        return properties

    with mock.patch.object(cloud.driver, "initialize_connection", initialize_and_detach):
        second = cloud.attach(volume, host("a"))
    equal(allowed(volume), ["a"])
    cloud.detach(second)


def test_os5_the_sweep_denies_a_host_after_concurrent_detaches(cloud):
    volume = cloud.create(specs=MULTIATTACH)
    first, second, other = [cloud.attach(volume, host(name)) for name in "aab"]
    cloud.api.volume_rpcapi.attachment_delete(cloud.context, first.id, current(volume))
    cloud.detach(second)
    current(volume).finish_detach(first.id)
    for status in ("backing-up", "backing-up", "in-use"):
        update(volume, status=status)
        cloud.driver.hosts.sweep()
    equal(allowed(volume), ["a", "b"])
    cloud.driver._sweeper = None
    with mock.patch("cairn_cinder.limits.SWEEP_INTERVAL_S", 5):
        cloud.driver.check_for_setup_error()
    wait_until(lambda: allowed(volume) == ["b"])
    cloud.driver._sweeper.stop()
    cloud.detach(other)


def test_os5_a_stale_host_blocks_nothing(cloud):
    volume = cloud.create()
    snapshot = cloud.snapshot(volume)
    cloud.driver.initialize_connection(volume, host("stale"))
    cloud.detach(cloud.attach(volume, host("a")))
    equal(allowed(volume), [])
    cloud.driver.initialize_connection(volume, host("stale"))
    cloud.revert(volume, snapshot)
    cloud.driver.initialize_connection(volume, host("stale"))
    cloud.delete(volume)


def test_os6_addresses_and_bad_connectors(cloud):
    volume = cloud.create(specs=MULTIATTACH)
    attachments = [cloud.attach(volume, {**host("a"), "ip": ip}) for ip in ("192.0.2.1", "2001:db8::1")]
    for connector, text in [
        ({**host("b"), "nqn": None}, "install nvme-cli"),
        ({**host("b"), "nqn": "--all"}, "NQN"),
        ({**host("b"), "nqn": host("a")["nqn"]}, "same NQN"),
        ({**host("b"), "ip": "0.0.0.0/0"}, "no valid `ip`"),
    ]:
        with refused(text):
            cloud.api.initialize_connection(cloud.context, current(volume), connector)
    with mock.patch.object(cloud.driver, "hosts", Hosts(cloud.driver.client, BACKEND, ["10.1.0.0/24", "10.2.0.0/24"])):
        attachments.append(cloud.attach(volume, host("b")))
    networks = sorted(it["from"] for it in record(volume)["nvme"]["hosts"])
    equal(networks, [["10.1.0.0/24", "10.2.0.0/24"], ["192.0.2.1/32", "2001:db8::1/128"]])
    for attachment in attachments:
        cloud.detach(attachment)


def test_os7_each_call_can_be_repeated(cloud):
    def twice(method):
        return lambda *args, **kwargs: [method(*args, **kwargs) for _ in range(2)][-1]

    methods = """create_volume delete_volume extend_volume retype create_snapshot delete_snapshot revert_to_snapshot
        create_volume_from_snapshot create_cloned_volume initialize_connection terminate_connection"""
    for method in methods.split():
        setattr(cloud.driver, method, twice(getattr(cloud.driver, method)))
    volume = cloud.create()
    snapshot = cloud.snapshot(volume)
    cloud.create(snapshot=snapshot)
    cloud.create(source_volume=volume)
    cloud.revert(volume, snapshot)
    cloud.extend(volume, 2)
    assert cloud.retype(volume, {"cairn:profile": "two", **MULTIATTACH})
    cloud.detach(cloud.attach(volume, host("a")))
    cloud.delete(volume)
    for method in methods.split():
        delattr(cloud.driver, method)


def test_fifty_volumes_at_once(cloud):
    def at_once(function, items):
        return list(eventlet.GreenPool().imap(function, items))

    volumes = at_once(cloud.create, [1] * 50)
    attachments = at_once(lambda volume: cloud.attach(volume, host("a")), volumes)
    equal([allowed(it) for it in volumes], [["a"]] * 50)
    at_once(cloud.detach, attachments)
    equal([allowed(it) for it in volumes], [[]] * 50)
    at_once(cloud.delete, volumes)
