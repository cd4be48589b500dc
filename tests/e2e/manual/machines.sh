# Stands in for systemd and SSH while the manual's commands run. Each machine is a folder, and the
# current directory is the current machine.
set -euo pipefail
machines=$PWD
trap 'kill -KILL $(jobs -p) $(head -qn 1 "$machines"/*/run/*.pid 2> /dev/null) 2> /dev/null ||
  true' EXIT
trap exit TERM
trap 'echo "failed: $BASH_COMMAND"' ERR

# A busy test machine must not cause elections between two commands. New clusters then skip the wait
# that grows with these timeouts.
export IKADA_RAFT_PROFILE=custom IKADA_RAFT_HEARTBEAT=200ms IKADA_RAFT_ELECTION_MIN=4s
export IKADA_RAFT_ELECTION_MAX=5s IKADA_RAFT_PROPOSAL_DEADLINE=30s
export IKADA_RAFT_NEW_CLUSTER=true

copy_token() {
  awk '{ print $NF }' > "$machines/token.new"
  mv "$machines/token.new" "$machines/token"
}

paste_token() {
  cat "$machines/token"
}

# A node has the PID file that `ikada-cp init` writes without systemd: its process id, and the time
# at which it started.
is_running() {
  grep -qs '^State:\s*[^Z[:space:]]' "/proc/$(head -n 1 run/ikada-cp.service.pid)/status"
}

systemctl() {
  case "$*" in
    "start ikada-cp")
      local variables
      mapfile -t variables < etc/ikada/cp.env
      env -u IKADA_ROOT "${variables[@]}" ikada-cp run --config-file etc/ikada/cp.yaml \
        --data-dir var/lib/ikada-cp 2>> cp.log &
      printf '%s\n' $! "$(cut -d ' ' -f 22 /proc/$!/stat)" > run/ikada-cp.service.pid
      # The unit has Type=notify, so systemctl returns when the node is ready.
      until curl -sf "localhost:$KUMA_DIAGNOSTICS_SERVER_PORT/ready"; do
        is_running
        sleep 0.1
      done
      ;;
    "stop ikada-cp")
      kill "$(head -n 1 run/ikada-cp.service.pid)"
      while is_running; do sleep 0.1; done
      rm run/ikada-cp.service.pid
      ;;
    "reload ikada-cp")
      ikada-cp run --check --config-file etc/ikada/cp.yaml --data-dir var/lib/ikada-cp > /dev/null
      kill -HUP "$(head -n 1 run/ikada-cp.service.pid)"
      ;;
    "restart ikada-cp")
      systemctl stop ikada-cp
      systemctl start ikada-cp
      ;;
    *)
      echo "the test does not emulate: systemctl $*"
      return 1
      ;;
  esac
}

# scp FILE... HOST:FOLDER
scp() {
  local destination=${*: -1}
  cp "${@:1:$#-1}" "../${destination/://}"
}
