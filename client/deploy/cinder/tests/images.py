"""Stand-ins for Glance, and for the NVMe initiator of Cinder's own host, whose kernel may have none."""

import os
import pathlib
import uuid
from unittest import mock

import guest

IMAGE_ID = "11111111-1111-4111-8111-111111111111"
IMAGE = bytes([7]) * 65536


class Glance:
    """Has one raw image, and keeps the start of each upload. The methods are those of `GlanceImageService`."""

    def __init__(self):
        self.uploads = {}
        self.temp_images = None

    def show(self, context, image_id):
        formats = {"disk_format": "raw", "container_format": "bare"}
        return {"id": image_id, "status": "active", "size": len(IMAGE), "properties": {}, **formats}

    def get_location(self, context, image_id):
        return None, None

    def download(self, context, image_id, data):
        data.write(IMAGE)

    def create(self, context, metadata):
        return {**metadata, "id": str(uuid.uuid4())}

    def update(self, context, image_id, metadata, data, **options):
        self.uploads[image_id] = data.read(len(IMAGE))


class Connector:
    """Connects a volume with os-brick in the guest, and gives Cinder a file that mirrors the start of the device."""

    def connect_volume(self, properties):
        device = guest.call("connect_volume", properties)
        mirror = pathlib.Path(f"mirror-{uuid.uuid4()}").absolute()
        data = guest.call("read", device["path"], 0, len(IMAGE))
        mirror.write_bytes(bytes.fromhex(data))
        return {"path": str(mirror), "device": device, "data": data}

    def check_valid_device(self, path, run_as_root):
        return os.path.exists(path)

    def disconnect_volume(self, properties, mirror, **options):
        with open(mirror["path"], "rb") as file:
            data = file.read(len(IMAGE)).hex()
        if data != mirror["data"]:
            guest.call("write", mirror["device"]["path"], 0, data)
        guest.call("disconnect_volume", properties, mirror["device"])
        os.remove(mirror["path"])


def install():
    """Makes Cinder use the stand-ins, and returns that for Glance."""
    glance = Glance()
    mock.patch("cinder.image.glance.get_default_image_service", return_value=glance).start()
    mock.patch("cinder.volume.volume_utils.brick_get_connector", return_value=Connector()).start()
    properties = mock.patch("cinder.volume.volume_utils.brick_get_connector_properties").start()
    properties.side_effect = lambda *args, **kwargs: guest.call("properties")
    return glance
