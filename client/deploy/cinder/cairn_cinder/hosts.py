"""Keeps the hosts that Cairn allows on a volume in line with Cinder's attachments (OS1, OS4 to OS6)."""

import ipaddress

from cinder import context, exception, objects
from oslo_log import log

from cairn_cinder import limits

LOG = log.getLogger(__name__)

# The family of hosts that attach a volume for no instance, as Cinder and Glance do.
SERVICE_FAMILY = "cinder"
# In other states Cinder itself may use a volume, for which it records no attachment.
IDLE_STATES = ("available", "in-use", "reserved", "error")
IDLE_MIGRATION_STATES = (None, "success", "error")
IMAGE_TRANSFER_STATES = ("creating", "downloading", "uploading")


class Hosts:
    """Allows and denies hosts for one backend. `networks` may be empty: see `cairn_networks`."""

    def __init__(self, client, backend, networks):
        self._client = client
        self._backend = backend
        self._networks = [str(ipaddress.ip_network(network)) for network in networks]
        # For each volume name and NQN, the ids of the attachments that the last `allow` may have been for (OS4).
        self._reservations = {}
        # The volume names and NQNs that the last sweep found to be stale (OS5).
        self._suspects = set()

    def allow(self, volume, connector):
        """Allows the connector's host, and returns Cairn's description of the target."""
        name = self._client.name(volume)
        nqn = connector["nqn"]
        with self._client.lock(volume):
            attachments = attachments_of(volume)
            _check_unique_nqn(connector, attachments)
            record = self._client.run("volume", "show", name)
            networks = self._networks or _addresses(connector, record)
            family = self._prepare(volume, record, attachments)
            self._reservations[name, nqn] = _reserved_ids(attachments)
            self._suspects.discard((name, nqn))
            options = [f"--host={nqn}", f"--family={family}", "--no-secret", *(f"--from={it}" for it in networks)]
            return self._client.run("volume", "allow", name, *options)

    def release(self, volume, nqn):
        """Denies a host, unless another attachment needs it. Returns whether the host stays allowed."""
        name = self._client.name(volume)
        with self._client.lock(volume):
            attachments = attachments_of(volume)
            # The attachment that is being deleted is still recorded.
            if sum(nqn_of(it) == nqn for it in attachments) > 1:
                return True
            if self._reservations.get((name, nqn), set()) & _reserved_ids(attachments):
                return True
            self._deny(name, nqn)
            return False

    def deny_all(self, volume):
        """Denies all hosts, and returns when their writes have ended."""
        with self._client.lock(volume):
            self._deny(self._client.name(volume))

    def end_image_transfers(self):
        """Denies the hosts of the image transfers that the previous run of this service left unfinished."""
        for volume in self._volumes():
            if volume.status in IMAGE_TRANSFER_STATES and not attachments_of(volume):
                self._deny(self._client.name(volume), timeout_s=limits.QUERY_TIMEOUT_S)

    def sweep(self):
        """Denies the hosts that were stale in the previous sweep, and still are (OS5)."""
        listed = self._client.run("volume", "list", f"--prefix={self._client.tenant}/")["volumes"]
        records = {record["name"]: record for record in listed}
        suspects = set()
        for volume in self._volumes():
            name = self._client.name(volume)
            for nqn in _stale_hosts(volume, records.get(name), volume.volume_attachment):
                suspects.add((name, nqn))
                try:
                    self._deny_suspect(volume, nqn)
                except exception.CinderException as error:
                    LOG.warning("Can't deny the stale host %s of %s: %s", nqn, name, error)
        self._suspects &= suspects

    def _deny_suspect(self, volume, nqn):
        name = self._client.name(volume)
        with self._client.lock(volume):
            volume.refresh()
            if nqn not in _stale_hosts(volume, self._client.run("volume", "show", name), attachments_of(volume)):
                self._suspects.discard((name, nqn))
            elif (name, nqn) in self._suspects:
                LOG.warning("Denying the host %s, which has no attachment of %s and is not connected.", nqn, name)
                self._deny(name, nqn)
            else:
                self._suspects.add((name, nqn))

    def _prepare(self, volume, record, attachments):
        """Removes the leftovers that would make Cairn refuse a new host. Returns that host's family."""
        name = record["name"]
        family = next((it.instance_uuid for it in attachments if it.instance_uuid), SERVICE_FAMILY)
        is_in_use = len(_reserved_ids(attachments)) < len(attachments)
        is_shared = bool(volume.multiattach)
        is_retyped = record["shared"] != is_shared
        for host in hosts_of(record):
            is_obstacle = is_retyped or (not is_shared and host["family"] != family)
            if is_obstacle and not is_in_use:
                self._deny(name, host["nqn"])
            elif is_obstacle and not host["denied"]:
                # The legacy attachment API names the instance only after its first host is allowed.
                family = host["family"] or family
        if is_retyped:
            self._client.run("volume", "set", name, f"--shared={str(is_shared).lower()}")
        return family

    def _deny(self, name, nqn=None, timeout_s=None):
        hosts = f"--host={nqn}" if nqn else "--all"
        self._client.run("volume", "deny", name, hosts, "--yes", tolerate="not_found", timeout_s=timeout_s)
        for key in list(self._reservations):
            if key[0] == name and nqn in (None, key[1]):
                del self._reservations[key]

    def _volumes(self):
        return objects.VolumeList.get_all_by_host(context.get_admin_context(), self._backend)


def attachments_of(volume):
    """Reads a volume's attachments from the database. Those in the request may be outdated (OS4)."""
    return objects.VolumeAttachmentList.get_all_by_volume_id(context.get_admin_context(), volume.id)


def nqn_of(attachment):
    """Returns the NQN of an attachment's host, or None if Cinder has not recorded it."""
    return (attachment.connector or {}).get("nqn")


def hosts_of(record):
    """Returns the hosts in Cairn's record of a volume, including those that are being fenced."""
    return record["nvme"]["hosts"] if record and record.get("nvme") else []


def _reserved_ids(attachments):
    return {it.id for it in attachments if it.attach_status == "reserved"}


def _stale_hosts(volume, record, attachments):
    attached = {nqn_of(it) for it in attachments if it.attach_status != "reserved"}
    # An attachment of the legacy API has no connector, and so may belong to any host.
    if None in attached or volume.status not in IDLE_STATES or volume.migration_status not in IDLE_MIGRATION_STATES:
        return []
    return [it["nqn"] for it in hosts_of(record) if not (it["nqn"] in attached or it["connected"] or it["denied"])]


def _addresses(connector, record):
    """Returns the connector's address, and those that other attachments of its host depend on (OS6)."""
    try:
        address = ipaddress.ip_network(ipaddress.ip_address(str(connector.get("ip"))))
    except ValueError:
        raise exception.InvalidInput(reason="the connector has no valid `ip`: set cairn_networks") from None
    listed = [host for host in hosts_of(record) if host["nqn"] == connector["nqn"] and not host["denied"]]
    return sorted({str(address), *(network for host in listed for network in host["from"])})


def _check_unique_nqn(connector, attachments):
    for other in (it.connector for it in attachments if nqn_of(it) == connector["nqn"]):
        # Host names would not do: those of two containers on one machine may differ.
        machines = {it.get("system uuid") for it in (other, connector)}
        if len(machines) > 1 and all(machines):
            raise exception.InvalidInput(
                reason=f"the hosts {other.get('host')} and {connector.get('host')} have the same NQN: "
                "give each its own /etc/nvme/hostnqn and /etc/nvme/hostid"
            )
