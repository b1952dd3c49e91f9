#!/bin/bash
# Incremental backups with public tools (packages qemu-utils and libnbd-bin). import-export.md explains it.
#
#   nightly.sh backup SOCKET VOLUME DIR        adds a qcow2 file to DIR, and prints its path
#   nightly.sh restore SOCKET NEW_VOLUME FILE  makes a volume of any of these files
#
# SOCKET is the NBD socket of an export. Flags behind FILE, such as --encrypt, go to `cairn volume create`.
set -euo pipefail
umask 077

uri() { echo "nbd+unix:///$1?socket=$socket"; }

# Turns the dirty extents of `nbdinfo --map` into reads for `qemu-io`.
reads() {
  local offset length dirty step
  while read -r offset length dirty _; do
    while ((dirty && length > 0)); do
      step=$((length < 1 << 24 ? length : 1 << 24))
      echo "read -q $offset $step"
      ((offset += step, length -= step, 1))
    done
  done
}

backup() {
  local dir=$1 last source
  mkdir -p "$dir"
  exec 9>"$dir/lock"
  flock 9
  last=$(basename "$(readlink -e "$dir/latest")" .qcow2)
  new=nightly-$(date -u +%Y%m%dT%H%M%S.%3NZ)
  source=$(uri "$volume@$new")

  cairn snapshot create "$volume@$new" >&2
  trap 'cairn snapshot delete "$volume@$new" --yes >&2' EXIT
  if [[ $last ]] && nbdinfo --map="qemu:dirty-bitmap:$last" "$source" >"$dir/map"; then
    # An empty file on top of the snapshot keeps what is read through it. Then it moves on top of the last backup.
    qemu-img create -q -f qcow2 -F raw -b "$source" "$dir/partial"
    reads <"$dir/map" | qemu-io --copy-on-read -t writeback -f qcow2 "$dir/partial" >/dev/null
    qemu-img rebase -u -f qcow2 -F qcow2 -b "$last.qcow2" "$dir/partial"
  else
    echo "making a full backup" >&2
    qemu-img convert -f raw -O qcow2 "$source" "$dir/partial"
  fi
  sync "$dir/partial"
  mv "$dir/partial" "$dir/$new.qcow2"
  ln -sfn "$new.qcow2" "$dir/latest"
  sync "$dir"
  trap - EXIT

  # The next backup needs only the new bookmark, which takes no space.
  cairn snapshot delete "$volume@$new" --keep-bookmark --yes >&2
  if [[ $last ]]; then
    cairn snapshot delete "$volume@$last" --yes >&2 || (($? == 3)) # 3: it is gone already
  fi
  echo "$dir/$new.qcow2"
}

restore() {
  local size
  size=$(qemu-img info -f qcow2 "$1" | sed -n 's/^virtual size: .*(\([0-9]*\) bytes)$/\1/p')
  cairn volume create "$volume.partial" "$size" "${@:2}"
  qemu-img convert -n --target-is-zero -f qcow2 -O raw "$1" "$(uri "$volume.partial")"
  cairn volume rename "$volume.partial" "$volume"
}

case ${4:+$1} in
  backup | restore) socket=$2 volume=$3 && "$1" "${@:4}" ;;
  *) sed -n '4,7s/^# *//p' "$0" >&2 && exit 2 ;;
esac
