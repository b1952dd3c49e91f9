# shellcheck shell=bash disable=SC2154,SC2034
# Runs the Perl tests in the guest, on NBD devices. A story is FILE:CASE[,CASE...]; FILE alone has its default cases.

default_stories="vms:migration vms:resize vms:fencing,export_restart plugin"
for method in activate alloc alloc_named clone create_base deactivate export free import rename resize rollback \
  snapshot snapshot_delete; do
  default_stories+=" plugin:pv9_kill_$method"
done

tell() {
  local cases
  IFS=, read -r -a cases <<<"$([[ $1 != *:* ]] || echo "${1#*:}")"
  CAIRN_PVE_DRIVER=nbd perl -T "$proxmox/${1%:*}.t" "$(command -v cairn)" "$dev" 15 "${cases[@]}"
}
