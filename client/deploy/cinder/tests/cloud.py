"""Cinder's real API, scheduler and volume service in one process. The tests make the calls of Nova."""

import contextlib
import importlib
import json
import os
import pathlib
import subprocess
import time
import uuid
from unittest import mock

import images
import sqlalchemy.orm
from cinder import context, coordination, objects, privsep, rpc, service, utils
from cinder.common import config
from cinder.db import migration
from cinder.volume import api, volume_types
from oslo_log import log

GIB = 1 << 30
WAIT_BOUND_S = 300
BACKEND = "controller@cairn"


class Cloud:
    """The running services. Each method returns when Cinder has finished the operation."""

    def __init__(self):
        rpc.init(config.CONF)
        coordination.COORDINATOR.start()
        self.glance = images.install()
        self.nova = mock.patch("cinder.compute.API").start()()
        self.scheduler = service.Service.create(binary="cinder-scheduler")
        self.service = service.Service.create(binary="cinder-volume", host=BACKEND, service_name="cairn")
        self.scheduler.start()
        self.service.start()
        self.driver = self.service.manager.driver
        assert self.driver.initialized
        # A periodic sweep would hide a host that a detach has failed to deny.
        self.driver._sweeper.stop()
        wait_until(lambda: self.scheduler.manager.get_pools(self.context))
        self.api = api.API()

    @property
    def context(self):
        """A new request context. Without the service role, Cinder would consult Nova before each detach."""
        return context.RequestContext("user", "project", is_admin=True, roles=["admin"], service_roles=["service"])

    def volume_type(self, specs):
        """Creates a volume type with these extra specs."""
        specs = {"volume_backend_name": "cairn", **specs}
        return objects.VolumeType.get_by_id(self.context, volume_types.create(self.context, new_id(), specs)["id"])

    def create(self, size=1, specs=None, status="available", **source):
        """Creates a volume, which must reach `status`."""
        volume_type = None if specs is None else self.volume_type(specs)
        return settle(self.api.create(self.context, size, "", "", volume_type=volume_type, **source), status)

    def delete(self, volume, status="deleted"):
        """Deletes a volume with its snapshots."""
        self.api.delete(self.context, current(volume), cascade=True)
        settle(volume, status)

    def snapshot(self, volume):
        """Takes a snapshot, also of an attached volume."""
        return settle(self.api.create_snapshot_force(self.context, current(volume), "", ""), "available")

    def delete_snapshot(self, snapshot, status="deleted"):
        """Deletes a snapshot."""
        self.api.delete_snapshot(self.context, current(snapshot))
        settle(snapshot, status)

    def revert(self, volume, snapshot):
        """Reverts a volume to a snapshot."""
        self.api.revert_to_snapshot(self.context, current(volume), current(snapshot))
        settle(volume, "available")
        settle(snapshot, "available")

    def extend(self, volume, size):
        """Extends a volume, attached or not."""
        status = current(volume).status
        extend = self.api.extend_attached_volume if status == "in-use" else self.api.extend
        extend(self.context, current(volume), size)
        settle(volume, status)

    def retype(self, volume, specs, policy="never"):
        """Retypes a detached volume, and returns whether it has the new type."""
        new_type = self.volume_type(specs)
        self.api.retype(self.context, current(volume), new_type.id, policy)
        settle(volume, "available")
        wait_until(lambda: current(volume).migration_status in (None, "success", "error"))
        return current(volume).volume_type_id == new_type.id

    def upload(self, volume):
        """Uploads a volume, and returns the start of the image, or None if the upload failed."""
        status = current(volume).status
        metadata = {"disk_format": "raw", "container_format": "bare"}
        image = self.api.copy_volume_to_image(self.context, current(volume), metadata, force=True)
        settle(volume, status)
        return self.glance.uploads.get(image["image_id"])

    def reserve(self, volume, instance=None):
        """Creates an attachment without a host."""
        return self.api.attachment_create(self.context, current(volume), instance or new_id())

    def attach(self, volume, connector, instance=None):
        """Creates and completes an attachment."""
        attachment = self.api.attachment_create(self.context, current(volume), instance or new_id(), connector)
        update(attachment, attach_status="attached")
        update(volume, status="in-use", attach_status="attached")
        return attachment

    def detach(self, attachment):
        """Deletes an attachment."""
        self.api.attachment_delete(self.context, current(attachment))

    def volumes(self):
        """Returns all volumes in Cinder."""
        return objects.VolumeList.get_all(self.context)

    def check_and_clear(self):
        """Checks that no volume has an error or a host, and that deleting all of them leaves nothing in Cairn."""
        for volume in self.volumes():
            equal(volume.status, "available")
            equal(allowed(volume), [])
            self.delete(volume)
        equal(cairn("volume list --prefix openstack/")["volumes"], [])
        equal([it for it in cairn("snapshot list")["snapshots"] if not it["hidden"]], [])


def prepare():
    """Does the work that all runs of the services share."""
    for module in ("cinder.scheduler.manager", "cinder.volume.manager", "cairn_cinder.driver"):
        importlib.import_module(module)
    files = [str(pathlib.Path(__file__).with_name("cinder.conf")), "backend.conf"]
    config.CONF([], project="cinder", default_config_files=files)
    config.CONF.set_override("state_path", os.getcwd())
    log.setup(config.CONF, "cinder")
    # The tests run as root, and need neither rootwrap nor a privileged helper.
    utils.get_root_helper = lambda: "env"
    privsep.sys_admin_pctxt.set_client_mode(False)
    migration.db_sync()
    sqlalchemy.orm.configure_mappers()


def new_id():
    """Returns a random UUID."""
    return str(uuid.uuid4())


def host(name):
    """Returns the connector of a compute host that never connects."""
    return {"host": name, "nqn": f"nqn.2014-08.org.example:{name}", "ip": "192.0.2.1", "system uuid": name}


def current(resource):
    """Reads a volume, snapshot or attachment again."""
    return type(resource).get_by_id(context.get_admin_context(read_deleted="yes"), resource.id)


def update(resource, **fields):
    """Sets fields in the database, as Cinder's REST layer does to complete an attachment or reset a state."""
    resource = current(resource)
    resource.update(fields)
    resource.save()


def settle(resource, status):
    """Waits for the end of an operation, checks the resulting status, and returns the current resource."""
    wait_until(lambda: (found := current(resource).status).startswith("error") or not found.endswith("ing"))
    resource = current(resource)
    equal(resource.status, status)
    return resource


def wait_until(condition):
    """Polls a condition at growing intervals."""
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        assert waited < WAIT_BOUND_S, "timed out"
        time.sleep(0.2 + waited / 4)


def equal(found, expected):
    """Asserts equality, and shows both values."""
    assert found == expected, f"found {found!r:.1000}, expected {expected!r:.1000}"


@contextlib.contextmanager
def refused(text):
    """Asserts that the block raises an error that contains `text`."""
    try:
        yield
    except Exception as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error with `{text}`")


def cairn(line):
    """Runs a command as the cluster's operator."""
    return json.loads(subprocess.check_output(["cairn", "--json", *line.split()]))


def name_of(volume):
    """Returns a volume's name in Cairn."""
    return f"openstack/{current(volume).name}"


def record(volume):
    """Returns Cairn's record of a volume."""
    return cairn(f"volume show {name_of(volume)}")


def allowed(volume):
    """Returns the last parts of the NQNs that a volume lists."""
    target = record(volume).get("nvme") or {"hosts": []}
    return sorted(it["nqn"].rpartition(":")[2] for it in target["hosts"])


def qemu_io(volume, command):
    """Writes or verifies data of a detached volume over NBD."""
    uri = f"nbd+unix:///{name_of(volume)}?socket=cairn-data/nbd.sock"
    subprocess.check_output(["qemu-io", "-f", "raw", "-c", command, uri])
    wait_until(lambda: not record(volume)["guest"])
