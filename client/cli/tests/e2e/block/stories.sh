# shellcheck shell=bash disable=SC2154
# Stories that run in the guest, with `set -e`. Each begins and ends with an export in /run/cairn that has no devices.

deploy=$here/../../../../deploy

tell() {
  trap '(($? == 0)) || { rejoin || true; tail -n 20 /run/*.log; dmesg | grep -v stuck | tail -n 20; }' EXIT
  dmesg --clear
  "$1"
}

# says PATTERN COMMAND...
says() {
  local said
  if ! said=$("${@:2}" 2>&1) || ! [[ $said =~ $1 ]]; then echo "${*:2}: not '$1' but: $said"; return 1; fi
}

# refused PATTERN COMMAND...
refused() {
  local said
  if said=$("${@:2}" 2>&1) || ! [[ $said =~ $1 ]]; then echo "${*:2}: no refusal '$1' but: $said"; return 1; fi
}

# $dir names another export.
attach() { cairn attach --block --dir "${dir:-/run/cairn}" "$@"; }
detach() { cairn detach --dir "${dir:-/run/cairn}" "$@"; }
list() { cairn attach --list --dir "${dir:-/run/cairn}"; }
is() { says "$1 [^/]* r[ow] +$2" list; }
create() { cairn volume create "$@" >/dev/null; }
sys() { cat "/sys/block/${1#/dev/}/$2"; }
put() { echo "$2" | dd of="$1" bs=4k conv=sync oflag=direct status=none; }
has() { dd if="$1" of=/run/block bs=4k count=1 iflag=direct status=none && says "^$2$" head -n 1 /run/block; }
has_no_guest() { says '"guest": null' cairn volume show "$1" --json; }
cut_off() { ip rule add to 127.0.0.0/8 prohibit; }
rejoin() { ip rule delete to 127.0.0.0/8 prohibit; }

# Checked writes. Each volume is named TYPE or TYPE-WORD.
declare -A devices writers

begin_writes() {
  for name; do
    create "$name" 320M
    devices[$name]=$(attach "$name")
    "mkfs.${name%-*}" -q -b "$([[ $name == xfs* ]] && echo size=4096 || echo 4096)" "${devices[$name]}"
    mount --mkdir "${devices[$name]}" "/mnt/$name"
    python3 -IS "$here/writer.py" write "/mnt/$name" &
    writers[$name]=$!
    await test -s "/mnt/$name.3"
  done
}

has_counted() { (($(stat -c %s "$1") >= $2)); }

writes_go_on() {
  local file counts=()
  for name in "${!writers[@]}"; do
    for file in "/mnt/$name".[0-3]; do counts+=("$file $(($(stat -c %s "$file") + 2))"); done
  done
  # shellcheck disable=SC2086
  for file in "${counts[@]}"; do await has_counted $file; done
}

kill_with_open_requests() {
  kill -STOP "$(</run/cairn.pid)"
  for device in "${devices[@]}"; do await says '[1-9]' sys "$device" inflight; done
  kill_export
}

# With `attach` it does not wait for the export to notice.
grow_while_mounted() {
  for name in "${!devices[@]}"; do
    cairn volume resize "$name" 640M >/dev/null
    ${1:-:} "$name"
    await says "^$((640 << 11))$" sys "${devices[$name]}" size
    if [[ $name == xfs* ]]; then xfs_growfs "/mnt/$name"; else resize2fs "${devices[$name]}"; fi >/dev/null 2>&1
    says '[56][0-9][0-9]M' df -BM --output=size "/mnt/$name"
  done
}

# A new device reads what was acknowledged.
end_writes() {
  for name in "${!devices[@]}"; do
    touch "/mnt/$name.stop"
    wait "${writers[$name]}"
    umount "/mnt/$name"
    detach "$name"
    device=$(attach "$name")
    if [[ $name == xfs* ]]; then says '' xfs_repair -n "$device"; else says '' e2fsck -fn "$device"; fi
    mount "$device" "/mnt/$name"
    python3 -IS "$here/writer.py" check "/mnt/$name"
    echo "$name has all $(cat "/mnt/$name".[0-3] | wc -c) writes"
    umount "/mnt/$name"
    detach "$device"
    cairn volume delete "$name" --yes >/dev/null
  done
  dmesg | refused '^$' grep -iE 'I/O error|fs error|read-only|shut(ting )?down filesystem'
}

# The kernel keeps its sockets, so it logs nothing of them.
take_over() {
  local old before
  old=$(</run/cairn.pid) before=$(dmesg | grep -E 'nbd.*(failed|reconnected)' || true)
  start_export /run/cairn --take-over
  await test ! -e "/proc/$old"
  [[ $(dmesg | grep -E 'nbd.*(failed|reconnected)' || true) == "$before" ]]
}

short() {
  modprobe -r nbd
  refused 'modprobe nbd' attach demo
  modprobe nbd nbds_max=2
  begin_writes ext4-short
  refused mounted detach ext4-short
  kill_with_open_requests
  start_export
  grow_while_mounted attach
  kill_export /run/cairn TERM
  start_export
  writes_go_on
  take_over
  writes_go_on
  end_writes
}

b1_a_take_over_moves_each_device() {
  create moved 8M --encrypt
  create kept 8M
  lost=$(attach moved)
  one=$(attach moved --family other --force)
  put "$one" old
  cairn snapshot create moved@old >/dev/null
  snapshot=$(attach moved@old) reader=$(attach moved --read-only)
  take_over
  put "$one" new
  has "$reader" new
  has "$snapshot" old
  is "$lost" lost
  refused 'Input/output' put "$lost" never

  # A reader holds the take-over up, and the new process dies with the devices.
  for each in guest:write reader:read; do
    stdbuf -oL qemu-io -f raw "nbd+unix:///kept:${each%:*}?socket=/run/cairn/nbd.sock" -c "${each#*:} 1M 4k" \
      -c 'sleep 600000' >"/run/$each" 2>&1 &
    await grep 4096/4096 "/run/$each"
  done
  old=$(</run/cairn.pid)
  start_export /run/cairn --take-over
  await is "$one" serving
  kill_export
  echo "$old" >/run/cairn.pid
  has "$one" new
  jobs -p | xargs kill
  for each in "$lost" "$one" "$snapshot" "$reader"; do detach "$each"; done
}

b1_a_new_export_takes_up_each_device() {
  create b1 8M
  create secret 8M --encrypt
  one=$(attach b1) secret=$(attach secret)
  says "^$one$" attach b1
  put "$secret" hidden
  put "$one" old
  cairn snapshot create b1@old >/dev/null
  put "$one" new
  snapshot=$(attach b1@old) reader=$(attach b1 --read-only)
  refused 'not permitted|Read-only' put "$snapshot" never
  refused 'not permitted|Read-only' put "$reader" never
  kill_export
  is "$one" waiting
  # The name goes to another volume.
  cairn volume rename b1 b1-renamed --force >/dev/null
  create b1 8M
  # Without its key a device waits.
  CAIRN_CONFIG=/run/keyless.toml
  grep -v kek_dir "$dev/cairn.toml" >$CAIRN_CONFIG
  start_export
  CAIRN_CONFIG=$dev/cairn.toml
  has "$one" new
  has "$reader" new
  has "$snapshot" old
  await is "$secret" 'waiting.*(key|KEK)'
  has "$secret" hidden &
  kill_export
  ip link set lo up && ip -4 address flush lo
  start_export /run/cairn --metrics '[::1]:9403'
  wait $!
  await says 'block_devices\{state="serving"\} 4' curl -s '[::1]:9403/metrics'
  await says 'block_reconnects_total 4' curl -s '[::1]:9403/metrics'
  put "$one" newer
  cairn events | refused '^$' grep 'taken-over.*b1'
  for device in "$one" "$secret" "$snapshot" "$reader"; do detach "$device"; done
}

b2_a_reused_number_is_not_taken_up() {
  create b2 8M
  create b2-other 8M
  device=$(attach b2)
  put "$device" first
  kill_export
  # As if another tool had removed the device: the record knows nothing of that.
  cp -r /run/cairn/block /run/records
  detach b2 --force
  cp /run/records/* /run/cairn/block
  start_export /run/second
  dir=/run/second says "^$device$" attach b2-other
  put "$device" second
  kill_export /run/second
  has "$device" second &
  refused 'not attached' detach "$device" --force
  start_export
  await has_no_guest b2
  await says '^$' ls /run/cairn/block
  start_export /run/second
  wait $!
  dir=/run/second detach b2-other
  kill_export /run/second
}

b3_requests_wait_for_three_minutes() {
  modprobe xfs
  begin_writes ext4 xfs
  says '^1000$' sys "${devices[xfs]}" queue/io_timeout
  kill_with_open_requests
  sleep 180
  # The new export begins without its cluster.
  cut_off
  start_export
  is "${devices[xfs]}" waiting
  rejoin
  writes_go_on
  end_writes
}

b3_growth_and_many_restarts() {
  modprobe xfs
  begin_writes ext4-more xfs-more
  grow_while_mounted
  # Requests outlast the kernel's usual 30 s in a living export too, and then its drain.
  cut_off
  sleep 40
  kill_export /run/cairn TERM
  rejoin
  start_export
  for signal in KILL TERM KILL TERM KILL; do
    writes_go_on
    kill_export /run/cairn $signal
    start_export
  done
  writes_go_on
  # The socket breaks, and the export lives.
  python3 -IS "$here/break_sockets.py" "$(</run/cairn.pid)"
  writes_go_on
  end_writes
}

b4_only_detach_is_a_goodbye() {
  create b4 8M
  device=$(attach b4)
  kill_export /run/cairn TERM
  refused 'block device' cairn volume delete b4 --yes
  put "$device" late &
  start_export
  wait $!
  detach b4
  says '^0$' sys "$device" size
  cairn volume delete b4 --yes >/dev/null
  # Without the cluster a detach succeeds, and an attach leaves nothing.
  create b4 8M
  attach b4
  cut_off
  detach b4
  refused 'metadata servers' attach b4
  rejoin
  says '^$' ls /run/cairn/block
  await has_no_guest b4
}

b5_detach_refuses_a_device_in_use() {
  create b5 32M
  device=$(attach b5)
  mkfs.ext4 -q "$device"
  exec 7<"$device"
  refused 'is held open' detach b5
  exec 7<&-
  modprobe loop
  loop=$(losetup --find --show "$device")
  refused 'is held open' detach b5
  losetup --detach "$loop"
  mount --mkdir "$device" /mnt/b5
  refused mounted detach b5
  # --force ends requests that wait for an export.
  devices[b5]=$device
  kill -STOP "$(</run/cairn.pid)"
  refused 'Input/output' put /mnt/b5/file never &
  kill_with_open_requests
  refused --force detach b5
  detach b5 --force
  wait $!
  start_export
  await has_no_guest b5
  says 'REASON$' list
  # It also ends requests that wait for the cluster.
  device=$(attach b5)
  umount /mnt/b5
  cut_off
  refused 'Input/output' dd if=/dev/urandom of="$device" bs=16M count=1 oflag=direct &
  await says '[1-9]' sys "$device" inflight
  detach b5 --force
  wait $!
  rejoin
}

b6_all_threads_are_flushers() {
  local flags=$((0x80000 | 0x100000)) # PF_MEMALLOC_NOIO, PF_LOCAL_THROTTLE
  for thread in "/proc/$(</run/cairn.pid)"/task/*; do
    ((($(sed 's/.*) //' "$thread/stat" | cut -d' ' -f7) & flags) == flags))
  done
}

links_are() { says "^$1$" find /dev/cairn -mindepth 1 -printf '%f=%l'; }

b8_a_link_never_leads_to_another_volume() {
  create b8 8M
  create b8-other 8M
  device=$(attach b8)
  links_are "b8=$device"
  reader=$(attach b8 --read-only)
  links_are "b8=$device"
  detach "$reader"
  refused 'held open' detach b8 <"$device"
  links_are "b8=$device"
  take_over
  links_are "b8=$device"

  # Of two devices the last has the link, and only its detach removes the link.
  second=$(attach b8 --family other --force)
  links_are "b8=$second"
  detach "$device"
  links_are "b8=$second"
  cairn volume rename b8 b8-renamed --force >/dev/null
  says "^$second$" attach b8-renamed --family other
  links_are "b8-renamed=$second"

  # Without an export, the detach removes the link itself.
  kill_export
  detach /dev/cairn/b8-renamed --force
  links_are ''
  start_export

  # As if another tool had removed a device while its export was down. The next device gets the same number.
  device=$(attach b8-other)
  detach "$device"
  ln -s "$device" /dev/cairn/stale
  await has_no_guest b8-renamed
  says "^$device$" attach b8-renamed
  links_are "b8-renamed=$device"
  detach /dev/cairn/b8-renamed
  links_are ''
}

d7_a_device_takes_the_disk_only_from_the_dead() {
  cairn setting set dead-after 30s >/dev/null
  create d7 8M
  start_export /run/second
  first=$(attach d7)
  put "$first" first
  # An idle device lives.
  sleep 40
  dir=/run/second refused 'volume evict' attach d7
  reader=$(dir=/run/second attach d7 --read-only)
  has "$reader" first
  put "$first" still
  has "$reader" still
  dir=/run/second detach "$reader"
  kill_export
  refused 'Input/output' put "$first" zombie &
  dir=/run/second await attach d7
  second=$(dir=/run/second attach d7)
  put "$second" second
  start_export
  wait $!
  is "$first" lost
  has "$second" second
  third=$(attach d7 --force)
  refused 'Input/output' put "$second" zombie
  has "$third" second
  cairn volume evict d7 --yes >/dev/null
  await is "$third" lost
  # The disk is free, and a lost device stays lost.
  kill_export
  start_export
  refused 'Input/output' put "$third" zombie
  has "$(attach d7)" second
  for device in $(list | grep -o '^/dev/\w*'); do detach "$device"; done
  dir=/run/second detach d7
  kill_export /run/second
}

d8_a_device_follows_its_family() {
  create d8 8M
  start_export /run/second
  source=$(attach d8 --family vm)
  put "$source" one
  dir=/run/second refused 'volume evict' attach d8 --family other
  target=$(dir=/run/second attach d8 --family vm)
  has "$target" one
  kill_export /run/second
  start_export /run/second
  put "$source" two
  has "$target" two
  dir=/run/second is "$target" following
  put "$target" three
  refused 'Input/output' put "$source" zombie
  detach d8
  # On the way back, the clean disconnect hands the disk over.
  back=$(attach d8 --family vm)
  is "$back" following
  dir=/run/second detach d8
  await is "$back" serving
  has "$back" three
  # The next migration begins before an idle target has noticed that its source has left.
  target=$(dir=/run/second attach d8 --family vm)
  kill -STOP "$(</run/second.pid)"
  detach d8
  { sleep 2 && kill -CONT "$(</run/second.pid)"; } &
  back=$(attach d8 --family vm)
  is "$back" following
  put "$target" four
  has "$back" four
  detach d8
  dir=/run/second detach d8
  kill_export /run/second
}

# It begins smaller, because an emulated CPU takes many minutes to find 16 TiB empty.
a_device_of_16_tib() {
  create large 64G
  says '"has_data": false' attach large --json
  device=$(attach large)
  echo first | dd of="$device" bs=4k seek=$(((1 << 24) - 1)) conv=sync oflag=direct status=none
  detach large
  cairn volume resize large 16T >/dev/null
  says '"has_data": true' attach large --json
  device=$(attach large)
  says "^$((1 << 35))$" sys "$device" size
  echo last | dd of="$device" bs=4k seek=$(((1 << 32) - 1)) conv=sync oflag=direct status=none
  for each in first:24 last:32; do
    dd if="$device" of=/run/block bs=4k count=1 skip=$(((1 << ${each#*:}) - 1)) iflag=direct status=none
    says "^${each%:*}$" head -n 1 /run/block
  done
  detach large
  cairn volume delete large --yes --now >/dev/null
}

# From here on the guest runs systemd and udev with the package's files. `.ci/platforms/run` unpacks their programs.
start_systemd() {
  local units=/etc/systemd/system
  kill_export
  modprobe -a overlay dm-mod
  mkdir -p /run/{usr,etc}/{upper,work}
  mount -t overlay -o "lowerdir=$modules/extra/usr:/usr,upperdir=/run/usr/upper,workdir=/run/usr/work" usr /usr
  mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work etc /etc
  # Nothing of the host's own may start. /var/tmp stays, because the repository and the programs may be there.
  for path in /var/{cache,lib,log} /etc/{systemd,cairn} \
    /lib/systemd/system{-generators,/{sysinit,local-fs}.target.wants}; do
    mount --mkdir -t tmpfs empty "$path"
  done
  install -D -m 644 -t $units "$deploy"/systemd/cairn-{block,unmount}.service
  ln -sf "$(command -v cairn)" "$deploy/block/cairn-unmount" /usr/bin/
  cp "$dev/export.cairn" /etc/cairn/
  printf 'version = 1\n[cluster]\nstate_dir = "/var/lib/cairn"\n[export]\ndir = "/run/cairn"\n' \
    >/etc/cairn/cairn.toml
  printf '[Unit]\nWants=systemd-journald.service systemd-udevd.service net.service\n' >$units/default.target
  printf '%s\n' '[Unit]' {Before,Wants}=network.target '[Service]' Type=oneshot RemainAfterExit=yes \
    'ExecStart=ip address flush lo' 'ExecStop=ip link set eth0 down' >$units/net.service
  echo 'exec /lib/systemd/systemd' >/run/next-init
  kill -USR1 1
  await systemctl is-active default.target
  systemctl set-environment CAIRN_PLANTED=none
}

the_service_and_the_doctor() {
  unset CAIRN_CONFIG
  # As in the guide.
  systemctl enable --now cairn-block
  device=$(cairn attach demo --block)
  put "$device" one
  systemctl reload cairn-block
  # Through an overlay the program is another file.
  old=$(systemctl show -P MainPID cairn-block)
  mount --mkdir -t overlay -o "lowerdir=$(dirname "$(readlink /usr/bin/cairn)"):/etc/cairn" next /run/next
  ln -sf /run/next/cairn /usr/bin/
  systemctl reload cairn-block
  await test ! -e "/proc/$old"
  has "$device" one
  says '^0$' systemctl show -P NRestarts cairn-block
  systemctl restart cairn-block
  has "$device" one
  systemctl kill -s KILL cairn-block
  has "$device" one
  await test -s /var/lib/cairn/block/members
  systemctl show -P MainPID cairn-block >/run/cairn.pid
  b6_all_threads_are_flushers
  refused "55-cairn.rules.*ok +block +$device" cairn doctor
  mkswap -q "$device"
  swapon "$device"
  refused "swapoff $device" cairn doctor
  swapoff "$device"
  refused 'detach them' sh "$deploy/package/prerm" remove
  cairn detach demo
}

b7_udev_leaves_the_devices_alone() {
  local dir=/run/cairn-block
  create b7 32M
  device=$(attach b7)
  printf ',8M\n,8M\n' | sfdisk -q "$device"
  udevadm settle
  pvcreate -qq "${device}p1"
  modprobe raid1
  mdadm --create --quiet --run --assume-clean /dev/md9 --level 1 --raid-devices 2 "${device}p2" missing
  udevadm settle
  mdadm --stop --quiet /dev/md9
  udevadm settle
  mdadm --stop --quiet --scan
  # shellcheck disable=SC2317 # `says` and `refused` call it.
  started() { udevadm test "/sys/class/block/${device#/dev/}$1" 2>&1 | grep -E "Starting '.*(lvm|mdadm)"; }
  says pvscan started p1
  says mdadm started p2
  install -D -m 644 -t /etc/udev/rules.d "$deploy/udev/55-cairn.rules"
  udevadm control --reload
  udevadm settle
  mdadm --stop --quiet --scan
  detach b7
  device=$(attach b7)
  blockdev --rereadpt "$device"
  await test -b "${device}p2"
  udevadm settle
  refused '^$' started p1
  refused '^$' started p2
  refused '^$' grep nbd /proc/mdstat
  says nompath=1 udevadm info "$device"
  detach b7
}

# BD6. The test looks at the volumes afterwards. A process that systemd does not know keeps the second one busy.
power_off() {
  local dir=/run/cairn-block
  echo 0 >/proc/sys/vm/dirty_writeback_centisecs
  for name in idle busy; do
    create $name 32M
    device=$(attach $name)
    mkfs.ext4 -q "$device"
    mount --mkdir "$device" /mnt/$name
    echo words >/mnt/$name/last
  done
  # shellcheck disable=SC2217 # The process only holds the file open.
  sleep infinity </mnt/busy/last &
  systemctl --no-block start poweroff.target
}
