# shellcheck shell=bash disable=SC2154,SC2034
# Runs the Perl tests in the guest, on NBD devices. A story is FILE:CASE[,CASE...]. Each must end within the ten
# minutes of one script, also on a busy machine, so the kills are split by the first letter of their method.

default_stories="vms:migration vms:resize vms:fencing vms:export_restart plugin:pv2,pv6,pv7
  plugin:pv9_kill_a,pv9_kill_c plugin:pv9_kill_d,pv9_kill_e,pv9_kill_f,pv9_kill_i plugin:pv9_kill_r plugin:pv9_kill_s"

tell() {
  local cases
  IFS=, read -r -a cases <<<"${1#*:}"
  CAIRN_PVE_DRIVER=nbd perl -T "$proxmox/${1%:*}.t" "$(command -v cairn)" "$dev" 15 "${cases[@]}"
}
