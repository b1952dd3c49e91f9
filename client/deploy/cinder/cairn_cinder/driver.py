"""Cinder's driver interface. `cinder.interface.volume_driver` specifies the methods."""

import threading

from cinder import exception, interface
from cinder.common import constants
from cinder.volume import configuration, driver, volume_utils
from oslo_config import cfg
from oslo_log import log
from oslo_service import loopingcall
from oslo_utils import units

from cairn_cinder import __version__, limits
from cairn_cinder.client import CairnError, Client
from cairn_cinder.hosts import Hosts, attachments_of, hosts_of, nqn_of
from cairn_cinder.specs import DESCRIPTIONS, Specs

LOG = log.getLogger(__name__)

OPTIONS = [
    cfg.StrOpt("cairn_tenant", help="Cairn tenant that owns the volumes. Must not change while it has any."),
    cfg.StrOpt("cairn_credential", help="File with a credential that has the role `provisioner` for that tenant."),
    cfg.ListOpt(
        "cairn_networks",
        default=[],
        help="Up to 8 networks from which hosts may connect. By default, only the address in a host's connector.",
    ),
    cfg.IntOpt("cairn_timeout", default=120, min=1, help="Seconds for one command, including its retries."),
    cfg.StrOpt("cairn_program", default="cairn", help="Name or path of the program `cairn`."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)


@interface.volumedriver
class CairnDriver(driver.VolumeDriver):
    """Keeps volumes in one tenant of a Cairn cluster, and attaches them over NVMe/TCP."""

    VERSION = __version__

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        config = self.configuration
        config.append_config_values(OPTIONS)
        self.client = Client(config.cairn_program, config.cairn_credential, config.cairn_tenant, config.cairn_timeout)
        self.hosts = Hosts(self.client, self.host, config.cairn_networks)
        # Statistics must not wait for a permit behind a burst of operations (OS9).
        self._queries = Client(config.cairn_program, config.cairn_credential, config.cairn_tenant, config.cairn_timeout)
        self._refresh_lock = threading.Lock()
        self._sweeper = None

    @staticmethod
    def get_driver_options():
        """Returns the options of a backend's section in cinder.conf."""
        return OPTIONS

    def check_for_setup_error(self):
        """Checks the configuration, and starts the removal of stale hosts."""
        for option in ("cairn_tenant", "cairn_credential"):
            if not self.configuration.safe_get(option):
                raise exception.InvalidInput(reason=f"set {option} in the backend's section of cinder.conf")
        try:
            self._query("tenant", "show", self._queries.tenant)
            self.hosts.end_image_transfers()
        except CairnError as error:
            if error.kind != "unreachable":
                raise
            LOG.warning("Starting although Cairn is unreachable: %s", error)
        if not self._sweeper:
            self._sweeper = loopingcall.FixedIntervalLoopingCall(self.hosts.sweep)
            self._sweeper.start(limits.SWEEP_INTERVAL_S, initial_delay=limits.SWEEP_INTERVAL_S, stop_on_exception=False)

    def _init_vendor_properties(self):
        properties = {}
        for key, description in DESCRIPTIONS.items():
            self._set_property(properties, key, key, description, "string")
        return properties, "cairn"

    def _update_volume_stats(self):
        # Cinder refreshes the statistics after each deletion. Concurrent callers get the previous ones.
        if self._refresh_lock.acquire(blocking=not self._stats):
            try:
                self._stats = self._read_stats()
            finally:
                self._refresh_lock.release()

    def _read_stats(self):
        try:
            capacity = self._capacity()
        except CairnError as error:
            LOG.warning("Reporting the backend as down: %s", error)
            capacity = {"backend_state": "down", "total_capacity_gb": 0, "free_capacity_gb": 0}
        return {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "cairn",
            "vendor_name": "Cairn",
            "driver_version": self.VERSION,
            "storage_protocol": constants.NVMEOF_TCP,
            "reserved_percentage": self.configuration.reserved_percentage,
            "max_over_subscription_ratio": self.configuration.max_over_subscription_ratio,
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "multiattach": True,
            "online_extend_support": True,
            "sparse_copy_volume": True,
            "shared_targets": False,
            **capacity,
        }

    def _capacity(self):
        tenant = self._query("tenant", "show", self._queries.tenant)
        used = tenant["used_bytes"] or 0
        # A volume lies within one pool.
        free = max((pool["writable_bytes"] for pool in self._query("status")["pools"]), default=0)
        if (quota := tenant["quotas"]["used_bytes"]) is not None:
            free = min(free, max(0, quota - used))
        return {
            "backend_state": "up",
            "total_capacity_gb": round((used + free) / units.Gi, 2),
            "free_capacity_gb": round(free / units.Gi, 2),
        }

    def _query(self, *arguments):
        return self._queries.run(*arguments, timeout_s=limits.QUERY_TIMEOUT_S)

    # Volumes

    def create_volume(self, volume):
        """Creates a thin volume. A multi-attach volume becomes shared with its first attachment (OS1)."""
        options = Specs.of_type(volume.volume_type_id).options()
        self.client.run("volume", "create", self.client.name(volume), f"{volume.size}GiB", "--if-missing", *options)

    def delete_volume(self, volume):
        """Moves a volume to the trash, also if it has clones (OS2)."""
        name = self.client.name(volume)
        record = self.client.run("volume", "show", name, tolerate="not_found")
        if not record:
            return
        try:
            if hosts_of(record):
                self.hosts.deny_all(volume)
            elif record["guest"] and record["attachment"]:
                raise CairnError("refused", "a guest outside OpenStack uses it", "See `cairn volume show`.")
            # Cairn deletes none of the snapshots if one is locked.
            self.client.run("snapshot", "delete", f"--all={name}", "--when-unused", "--yes")
            self.client.run("volume", "delete", name, "--when-unused", "--yes", tolerate="not_found")
        except CairnError as error:
            if error.kind != "refused":
                raise
            LOG.error("Can't delete %s: %s", name, error)
            raise exception.VolumeIsBusy(volume_name=name) from error

    def extend_volume(self, volume, new_size):
        """Grows a volume to `new_size` GiB, also while it is attached."""
        self.client.run("volume", "resize", self.client.name(volume), f"{new_size}GiB")

    def retype(self, context, volume, new_type, diff, host):
        """Assigns the new type's profile. Returns False if Cinder must copy the volume instead (OS8)."""
        old = Specs.of_type(volume.volume_type_id)
        new = Specs.of_type(new_type["id"])
        if old.kek != new.kek or (old.profile and not new.profile):
            return False
        if new.profile:
            self.client.run("volume", "set", self.client.name(volume), f"--profile={new.profile}")
        return True

    def copy_volume_to_image(self, context, volume, image_service, image_meta):
        """Uploads a volume, unless an instance on this host uses it: os-brick would then disconnect its disk."""
        attached = {nqn_of(it) for it in attachments_of(volume)}
        if attached and volume_utils.brick_get_connector_properties().get("nqn") in attached:
            raise exception.InvalidVolume(reason="it is attached to the host of cinder-volume: upload a clone of it")
        super().copy_volume_to_image(context, volume, image_service, image_meta)

    # Snapshots and clones

    def create_snapshot(self, snapshot):
        """Takes a crash-consistent snapshot."""
        self._take_snapshot(snapshot.volume, self._snapshot_name(snapshot))

    def delete_snapshot(self, snapshot):
        """Deletes a snapshot, or hides it for as long as it has clones (OS2)."""
        name = self._snapshot_name(snapshot)
        try:
            self._delete_snapshot(name)
        except CairnError as error:
            if error.kind != "refused":
                raise
            LOG.error("Can't delete %s: %s", name, error)
            raise exception.SnapshotIsBusy(snapshot_name=name) from error

    def revert_to_snapshot(self, context, volume, snapshot):
        """Rolls a volume back. Cinder has checked that it is detached, and has the snapshot's size."""
        self.hosts.deny_all(volume)
        self.client.run("snapshot", "rollback", self._snapshot_name(snapshot), "--no-undo", "--yes")

    def snapshot_revert_use_temp_snapshot(self):
        """Returns False, because a rollback is atomic."""
        return False

    def create_volume_from_snapshot(self, volume, snapshot):
        """Clones a snapshot. The new volume may be larger."""
        self._clone(self._snapshot_name(snapshot), volume)
        self._flatten_if_needed(volume)

    def create_cloned_volume(self, volume, src_vref):
        """Clones a volume through a hidden snapshot. The new volume may be larger."""
        snapshot = f"{self.client.name(src_vref)}@clone-{volume.id}"
        try:
            self._take_snapshot(src_vref, snapshot, f"--expire={limits.CLONE_SNAPSHOT_LIFETIME}")
            self._clone(snapshot, volume)
        finally:
            self._delete_snapshot(snapshot)
        self._flatten_if_needed(volume)

    def _snapshot_name(self, snapshot):
        return f"{self.client.name(snapshot.volume)}@snapshot-{snapshot.id}"

    def _take_snapshot(self, volume, name, *options):
        try:
            with self.client.lock(volume):
                self.client.run("snapshot", "create", name, *options, tolerate="exists")
        except CairnError as error:
            if error.kind != "unreachable":
                snapshots = self.client.run("snapshot", "list", self.client.name(volume))["snapshots"]
                if len(snapshots) >= limits.SNAPSHOTS_PER_VOLUME_MAX:
                    # This exception makes Cinder replace the entry of its image cache.
                    raise exception.SnapshotLimitReached(set_limit=limits.SNAPSHOTS_PER_VOLUME_MAX) from error
            raise

    def _delete_snapshot(self, name):
        self.client.run("snapshot", "delete", name, "--when-unused", "--yes", tolerate="not_found")

    def _clone(self, snapshot, volume):
        options = [f"--size={volume.size}GiB", *Specs.of_type(volume.volume_type_id).options()]
        self.client.run("volume", "clone", snapshot, self.client.name(volume), *options, tolerate="exists")

    def _flatten_if_needed(self, volume):
        """Starts to flatten a clone that ends a long chain, or has another key than its origin (OS8)."""
        name = self.client.name(volume)
        try:
            chain = [self.client.run("volume", "show", name)]
            while len(chain) <= limits.FLATTEN_AT_ORIGINS and (origin := (chain[-1]["origin"] or {}).get("name")):
                chain.append(self.client.run("volume", "show", origin.partition("@")[0]))
            keks = {(record["key"] or {}).get("kek") for record in chain}
            if len(chain) > limits.FLATTEN_AT_ORIGINS or len(keks) > 1:
                self.client.run("volume", "flatten", name, "--no-wait")
        except CairnError as error:
            LOG.warning("Can't flatten %s, so it still depends on its origin: %s", name, error)

    # Attachments

    def validate_connector(self, connector):
        """Refuses a host without an NQN."""
        if not connector.get("nqn"):
            raise exception.InvalidConnectorException(missing="nqn (install nvme-cli on the host)")

    def initialize_connection(self, volume, connector, **kwargs):
        """Allows a host, and returns the properties for os-brick (OS1, OS3)."""
        self.validate_connector(connector)
        target = self.hosts.allow(volume, connector)
        paths = sorted(target["paths"], key=lambda path: (path["state"] != "up", not path["serving"]))
        addresses = [path["address"].rsplit(":", 1) for path in paths]
        properties = {
            "target_nqn": target["subsystem_nqn"],
            "host_nqn": connector["nqn"],
            "vol_uuid": target["uuid"],
            "portals": [(ip.strip("[]"), port, "tcp") for ip, port in addresses],
            "discard": True,
        }
        return {"driver_volume_type": "nvmeof", "data": properties}

    def terminate_connection(self, volume, connector, **kwargs):
        """Denies a host, or all hosts without a connector (OS1). Returns whether the host stays allowed."""
        if not connector:
            self.hosts.deny_all(volume)
            return False
        self.validate_connector(connector)
        return self.hosts.release(volume, connector["nqn"])

    def create_export(self, context, volume, connector):
        """Does nothing: a volume has a target for as long as it has hosts."""

    def ensure_export(self, context, volume):
        """Does nothing: the metadata servers keep the list of hosts."""

    def remove_export(self, context, volume):
        """Does nothing: Cinder also calls this while other hosts are attached."""
