#!/bin/bash
# An operator's week, played on one machine. week.md tells the story.
#
# Usage: week.sh EMPTY-DIRECTORY
# CAIRN names the program. Host N has the address NET.N, which must be a loopback address.
set -Eeuo pipefail
CAIRN=$(realpath "$(command -v "${CAIRN:-cairn}")")
NET=${NET:-127.23.$(($$ % 256))}
cd "${1:?name an empty directory}"
[ -z "$(ls -A)" ] || { echo "$PWD is not empty" >&2; exit 2; }
export CAIRN_CREDENTIAL=$PWD/meta-1.cairn
unset CAIRN_CONFIG

# These functions stand in for systemd, for the operator's patience, and for a VM.

declare -A pids
trap 'kill -KILL "${pids[@]}" 2>/dev/null || true; wait 2>/dev/null' EXIT
trap 'echo "this step has failed; the logs are in $PWD" >&2' ERR

day() { printf '\n== %s (after %s s)\n' "$1" $SECONDS; }
cairn() { echo "\$ cairn $*" >&2; "$CAIRN" "$@"; }

# start KIND HOST ARGUMENTS…
start() {
  "$CAIRN" serve "$1" --credential "$PWD/$1-$2.cairn" "${@:3}" >>"$1-$2.log" 2>&1 &
  pids[$1-$2]=$!
}
start_node() { start node "$1" --name "host-$1" --listen "$NET.$1:7402" --device "disk-$1" --device-size 256MiB; }

# stop SIGNAL PROCESS…
stop() {
  for name in "${@:2}"; do
    kill "-$1" "${pids[$name]}"
    wait "${pids[$name]}" 2>/dev/null || [ "$1" = KILL ]
    unset "pids[$name]"
  done
}

# Repeats a command until it succeeds, for at most a minute.
eventually() {
  local end=$((SECONDS + 60))
  until "$@" >last.log 2>&1; do
    ((SECONDS < end)) || { echo "timed out waiting for: $*"; cat last.log; return 1; }
    sleep 0.3
  done
  cat last.log
}

# expect CODE PATTERN ARGUMENTS…: the command ends with this code, and prints the pattern.
expect() {
  local code=0 text
  text=$("$CAIRN" "${@:3}" 2>&1) || code=$?
  printf '$ cairn %s\n%s\n' "${*:3}" "$text"
  [[ $code = "$1" && $text =~ $2 ]] || { echo "expected code $1 and '$2', got code $code"; return 1; }
}
check() { expect "$1" "$2" status --check; }

# The guest keeps one connection all week. Each time it writes another MiB, and reads all that it has written.
written=0
guest_works() {
  written=$((written + 1))
  guest "write -P $written ${written}M 1M"
  for n in $(seq $written); do guest "read -P $n ${n}M 1M"; done
}
guest() {
  local line
  echo "$1" >&"${GUEST[1]}"
  while read -r -t 60 line <&"${GUEST[0]}" && [[ $line != *failed* ]]; do
    [[ $line != *ops/sec* ]] || return 0
  done
  echo "the guest can't $1: $line"
  return 1
}
uri() { echo "nbd+unix:///$1?socket=nbd.sock"; }

day "Monday: create a cluster of three hosts"
cairn meta init --dir meta-1 --advertise "$NET.1:7401" --name meta-1
start meta 1 --dir meta-1 --listen "$NET.1:7401"
eventually cairn access create node-1 --role node --replace --out node-1.cairn
cairn access create export-1 --role hypervisor --out export-1.cairn
start_node 1
start export 1 --nbd-unix nbd.sock
eventually check 0 "1 of 1 device up"
for n in 2 3; do
  for role in meta node; do cairn access create $role-$n --role $role --out $role-$n.cairn; done
  start meta $n --join --id $n --dir meta-$n --listen "$NET.$n:7401"
  start_node $n
  # Two metadata servers are `meta-few`.
  eventually check $((n < 3 ? 8 : 0)) "$n of $n up.*$n of $n devices up"
done
cairn volume create vm1 64MiB
eventually test -S nbd.sock
coproc GUEST { exec qemu-io -f raw "$(uri vm1)" 2>&1; }
pids[guest]=$GUEST_PID
guest_works

day "Tuesday: grow to five nodes"
for n in 4 5; do
  cairn access create node-$n --role node --out node-$n.cairn
  start_node $n
done
eventually check 0 "5 of 5 devices up"
expect 6 "vm1.*quorum without them: NO" explain stop host-1 host-2
guest_works

day "Wednesday: replace a dead disk"
eventually expect 0 disk-2 device list
dead=$(cairn device list | awk '$NF ~ /disk-2$/ { print $1 }')
stop TERM node-2
rm disk-2
check 8 node-down
start_node 2
guest_works
eventually check 8 "5 of 6 devices up.*device-down.*volumes-degraded"
cairn device show "$dead"
cairn device drain "$dead" --yes
eventually check 0 "drained: remove the device"
cairn device remove "$dead" --yes
check 0 "5 of 5 devices up"

day "Thursday: retire a node"
cairn node drain host-3 --yes
guest_works
eventually check 0 "drained: the node can be stopped"
stop TERM node-3
check 8 node-down
cairn node remove host-3 --yes
check 0 "4 nodes, 4 of 4 devices up"

day "Friday: give all metadata servers new addresses"
stop TERM meta-1 meta-2 meta-3
check 5 "no metadata server is reachable"
guest_works
sed -i "s/^meta = .*/meta = [\"$NET.11:7401\", \"$NET.12:7401\", \"$NET.13:7401\"]/" ./*.cairn
for n in 1 2 3; do start meta $n --dir meta-$n --listen "$NET.1$n:7401"; done
for name in node-{1,2,4,5} export-1; do kill -HUP "${pids[$name]}"; done
eventually check 0 "4 of 4 devices up.*$NET.11:.*$NET.12:.*$NET.13:"

day "Saturday: back up, and work on"
cairn meta backup meta.backup
cairn volume create vm2 32MiB
qemu-io -f raw "$(uri vm2)" -c "write -P 77 0 1M"
eventually check 0 "volumes +2"

day "Sunday: lose all metadata, and recover"
stop KILL meta-1 meta-2 meta-3
rm -r meta-1 meta-2 meta-3
check 5 "no metadata server is reachable"
guest_works
cairn meta recover --dir meta-1 --id 1 --advertise "$NET.11:7401" --backup meta.backup
start meta 1 --dir meta-1 --listen "$NET.11:7401"
eventually check 8 recovering
eventually expect 0 '"missing_devices": \[\]' meta recover status --json
cairn meta recover finish
for n in 2 3; do start meta $n --join --id 1$n --dir meta-$n --listen "$NET.1$n:7401"; done
eventually check 0 "3 of 3 up.*4 of 4 devices up"
guest_works
# The backup does not know vm2. A new volume must not get its id, and with that its data.
cairn volume create vm3 32MiB
qemu-io -f raw "$(uri vm2)" -c "read -P 77 0 1M"
qemu-io -f raw "$(uri vm3)" -c "read -P 0 0 1M"

day "The week is over, and all data is there"
