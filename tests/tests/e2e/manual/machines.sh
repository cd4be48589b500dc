# Stands in for systemd and SSH while the manual's commands run. Each machine is a folder, and the current directory is the current machine.
set -euo pipefail
trap 'kill -KILL $(jobs -p) 2> /dev/null || true' EXIT
trap 'echo "failed: $BASH_COMMAND"' ERR
declare -A control_planes

# A busy test machine must not cause elections between two commands. New clusters then skip the wait that grows with these timeouts.
export IKADA_RAFT_PROFILE=custom IKADA_RAFT_HEARTBEAT=200ms IKADA_RAFT_ELECTION_MIN=4s IKADA_RAFT_ELECTION_MAX=5s IKADA_RAFT_PROPOSAL_DEADLINE=30s
export IKADA_RAFT_NEW_CLUSTER=true

systemctl() {
  case "$*" in
    "enable --now ikada-cp" | "start ikada-cp")
      ikada-cp run --config-file etc/ikada/cp.yaml --data-dir var/lib/ikada-cp 2>> cp.log &
      control_planes[$PWD]=$!
      # The unit has Type=notify, so systemctl returns when the node is ready.
      until curl -sf "localhost:$KUMA_DIAGNOSTICS_SERVER_PORT/ready"; do
        kill -0 "${control_planes[$PWD]}"
        sleep 0.1
      done
      ;;
    "stop ikada-cp")
      kill "${control_planes[$PWD]}"
      wait "${control_planes[$PWD]}"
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
