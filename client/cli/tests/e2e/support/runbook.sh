# shellcheck shell=bash
# Stands in for the programs of a host. $PARTS names the processes of `cairn dev` in $DIR that run on it.
journalctl() { :; }
timedatectl() { :; }
chown() { :; }

systemctl() {
  local part pid
  for part in $PARTS; do
    test "${*: -1}" = "cairn-${part%-*}"
    pid=$(cat "$DIR/run/$part.pid" || true)
    # The id of a dead process may be another's by now.
    grep -qsF "$DIR/" "/proc/$pid/cmdline" || pid=
    case $1 in
      reload) kill -HUP "$pid" ;;
      stop | disable | restart)
        test -z "$pid" || kill "$pid"
        while grep -qs '^State:\s[^Z]' "/proc/$pid"/task/*/status; do sleep 0.1; done
        ;;
      reload-or-restart) test -z "$pid" ;; # Only the start of a stopped service is played.
      *) test "$1" = start ;;
    esac
    if [[ $1 == *start ]]; then
      setsid cairn serve "${part%-*}" --config "$DIR/conf/$part.toml" >>"$DIR/log/$part.log" 2>&1 &
      until grep -qsx $! "$DIR/run/$part.pid"; do kill -0 $!; sleep 0.1; done
    fi
  done
}
