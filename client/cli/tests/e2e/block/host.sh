# shellcheck shell=bash disable=SC2154
# What each script of a `Host` can use. $dev is the directory of the cluster.
export CAIRN_CONFIG=$dev/cairn.toml CAIRN_PLANTED=none

# await COMMAND...: waits until it succeeds.
await() {
  local end=$((SECONDS + 180))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || { echo "never happened: $*"; "$@"; return 1; }
    sleep 0.3
  done
}

# start_export [DIR [OPTION...]]
start_export() {
  local dir=${1:-/run/cairn}
  : >"$dir.log"
  (
    cairn serve export --dir "$dir" --block-devices --threads 2 "${@:2}" >>"$dir.log" 2>&1 &
    echo $! >"$dir.pid"
  )
  await grep 'serving NBD' "$dir.log"
}

# kill_export [DIR [SIGNAL]]
kill_export() {
  local pid
  pid=$(<"${1:-/run/cairn}.pid")
  kill -s "${2:-KILL}" "$pid"
  await test ! -e "/proc/$pid"
}
