# shellcheck shell=bash disable=SC2154
# What the scripts of a `Rig` can use, beside block/host.sh.

# As `await`, for what takes a moment.
soon() {
  for _ in {1..50}; do if "$@" &>/dev/null; then return; else sleep 0.02; fi; done
  await "$@"
}

not() { ! "$@"; }

# The plugin gets no credential. A program in /run/bin takes the place of a tool.
start_plugin() {
  [[ ! -e /run/csi.pid ]] || soon test ! -e "/proc/$(</run/csi.pid)"
  [[ $driver == loop || -e /sys/fs/xfs ]] || modprobe xfs
  mkdir -p /run/bin
  : >/run/csi.log
  PATH=/run/bin:$PATH env -u CAIRN_CREDENTIAL \
    cairn csi --endpoint unix:///run/csi.sock --node one --dir /run/cairn --block "$driver" &>>/run/csi.log &
  echo $! >/run/csi.pid
  soon grep 'serving CSI' /run/csi.log
}

kill_plugin() { kill -9 "$(</run/csi.pid)"; }

# inject SYSCALL:WHAT: strace tampers with a system call of the plugin, and counts for each thread.
inject() {
  : >/run/strace.log
  strace -f -b execve -e "trace=${1%%:*}" -e "inject=$1" -p "$(</run/csi.pid)" &>>/run/strace.log &
  soon grep attached /run/strace.log
}

# wrap TOOL COMMANDS: they run before the tool's next run.
wrap() { install /dev/fd/0 "/run/bin/$1" <<<"#!/bin/sh"$'\n'"rm \$0; $2; exec $(command -v "$1") \"\$@\""; }

# put TARGET WORD [BLOCK], has TARGET WORD [BLOCK]: past the cache.
file_of() { [[ -b /mnt/$1 ]] && echo "/mnt/$1" || echo "/mnt/$1/file"; }
put() { dd "of=$(file_of "$1")" bs=4k "seek=${3:-0}" conv=sync,notrunc,fsync oflag=direct status=none <<<"$2"; }
has() { [[ $(dd "if=$(file_of "$1")" bs=4k "skip=${3:-0}" count=1 iflag=direct status=none | head -1) == "$2" ]]; }

# The fence follows the command within seconds.
evict() { cairn volume evict "$1" --yes && await not put "$1.a" probe 1; }

# has_devices VOLUME COUNT
has_devices() {
  local list
  list=$(cairn attach --list --dir /run/cairn) && [[ $(grep -c " $1 " <<<"$list") == "$2" ]]
}

is_gone() { has_devices "$1" 0 && not grep " /mnt/$1[ .]" /proc/mounts && not compgen -G "/mnt/$1.*"; }

# Loop devices would outlive the test.
after_failure() {
  for log in /run/*.log; do grep -v " group [0-9]" "$log" | tail -n 12; done
  for dir in /run/cairn /run/other; do
    for path in $(cairn attach --list --dir "$dir" | grep -o '/dev/loop[0-9]*'); do losetup -d "$path"; done
  done
}
