# shellcheck shell=sh
# Functions for hosts where another tool has set up etcd. Its unit or manifest is never changed, so etcd always uses
# "$etcd_base/member". That becomes a link to the data of the current timeline, and is replaced only while etcd is
# stopped. tasks/ssh/existing_etcd.py sets the variables.
: "${etcd_base?}" "${etcd_state?}" "${etcd_bin?}" "${etcd_port?}" "${etcd_runs?}" "${etcd_aside?}"

# Reads words, one a line: variables, `--flag=value` or `--flag value`. Prints all settings as ETCD_NAME=value. If there
# is a configuration file, etcd uses nothing else; the argument is the root directory that its path is for.
etcd_settings() {
  etcd_all=$(awk '
    /^ETCD_[A-Z0-9_]+=/ { print; next }
    /^--?[a-z]/ {
      if (name) print name "=true"
      at = index($0, "="); name = at ? substr($0, 1, at - 1) : $0
      sub(/^--?/, "", name); gsub(/-/, "_", name); name = "ETCD_" toupper(name)
      if (at) { print name "=" substr($0, at + 1); name = "" }
      next
    }
    name { print name "=" $0; name = "" }
    END { if (name) print name "=true" }')
  etcd_conf=$(printf '%s\n' "$etcd_all" | sed -n 's/^ETCD_CONFIG_FILE=//p' | tail -n 1)
  if [ -z "$etcd_conf" ]; then printf '%s\n' "$etcd_all"; return 0; fi
  awk '
    { sub(/[ \t]+#.*/, "") }
    /^[a-z]/ { section = /^peer-transport-security:/ ? "PEER_" : "" }
    /^ *[a-z-]+: *[^ ]/ {
      at = index($0, ":"); name = substr($0, 1, at - 1); value = substr($0, at + 1)
      gsub(/ /, "", name); gsub(/-/, "_", name); gsub(/^ +["\047]?|["\047]? *$/, "", value)
      print "ETCD_" section toupper(name) "=" value
    }' "${1-}$etcd_conf"
}

# Finds the etcd that serves the host's client port, also in a container that shares the host's network: etcd_pid (0 if
# none runs) and etcd_used, its settings.
etcd_find() {
  for etcd_comm in /proc/[0-9]*/comm; do
    read -r etcd_name <"$etcd_comm" && [ "$etcd_name" = etcd ] || continue
    etcd_pid=${etcd_comm%/comm} etcd_pid=${etcd_pid#/proc/}
    [ "/proc/$etcd_pid/ns/net" -ef /proc/self/ns/net ] || continue
    etcd_used=$(cat "/proc/$etcd_pid/environ" "/proc/$etcd_pid/cmdline" | tr '\000' '\n' \
      | etcd_settings "/proc/$etcd_pid/root")
    ! printf '%s\n' "$etcd_used" | grep -qE "_CLIENT_URLS=.*:$etcd_port(,|\$)" || return 0
  done 2>/dev/null
  etcd_pid=0 etcd_used=
}

etcd_setting() { printf '%s\n' "$etcd_used" | sed -n "s/^$1=//p" | tail -n 1; }

# Prints what `etcd --version` does; of a pod that does not run, the version of its image.
etcd_version() {
  if [ "$etcd_pid" != 0 ]; then
    "/proc/$etcd_pid/exe" --version
  elif [ "${etcd_runs%.service}" = "$etcd_runs" ]; then
    sed -n 's/^ *image: .*:v*\([0-9]*\.[0-9]*\.[0-9]*\).*/etcd Version: \1/p' "$(etcd_manifest)"
  else
    "$(systemctl show -p ExecStart --value "$etcd_runs" | sed 's/^{ path=\([^ ]*\) .*/\1/')" --version
  fi 2>/dev/null | head -n 1
}

# The manifest, also if it was put aside.
etcd_manifest() {
  if [ -e "$etcd_runs" ]; then echo "$etcd_runs"; else echo "$etcd_aside/${etcd_runs##*/}"; fi
}

# A file that a setting of the running etcd names; otherwise the second argument.
etcd_file() {
  etcd_name=$(etcd_setting "$1")
  if [ -n "$etcd_name" ]; then echo "/proc/$etcd_pid/root$etcd_name"; else echo "$2"; fi
}

# etcdctl with the certificate of the running member, which etcd itself also uses as a client. A program in a pod of etcd
# is trusted: whoever can change it can also change all of Kubernetes' data.
member_etcdctl() {
  etcd_find
  if [ "$etcd_pid" = 0 ]; then echo "etcd is not running" >&2; return 1; fi
  etcd_name=$(readlink "/proc/$etcd_pid/exe")
  for etcd_ctl in "$etcd_bin/etcdctl" "/proc/$etcd_pid/root${etcd_name%/*}/etcdctl" etcdctl; do
    ! command -v "$etcd_ctl" >/dev/null || break
  done
  "$etcd_ctl" --cacert="$(etcd_file ETCD_TRUSTED_CA_FILE)" --cert="$(etcd_file ETCD_CERT_FILE)" \
    --key="$(etcd_file ETCD_KEY_FILE)" "$@"
}

# Prints the directory of the timeline whose data "$etcd_base/member" is.
etcd_directory() {
  for etcd_dir in "$etcd_base"/[0-9]*; do
    if [ "$etcd_dir/member" -ef "$etcd_base/member" ]; then echo "$etcd_dir"; return 0; fi
  done
  etcd_dir=$etcd_base/member
  [ ! -L "$etcd_dir" ] || etcd_dir=$(readlink -m -- "$etcd_dir")  # the data was deleted
  echo "${etcd_dir%/member}"
}

# The settings of a manifest or a unit, whether or not it runs.
etcd_given() {
  if [ "${etcd_runs%.service}" = "$etcd_runs" ]; then
    sed -nE "s/^ *- *[\"']?(--[^\"']*[^\"' ])[\"']? *\$/\1/p" "$(etcd_manifest)" | etcd_settings
    return 0
  fi
  etcd_name=$(systemctl show -p ExecStart --value "$etcd_runs")
  etcd_name=${etcd_name#*argv\[\]=} etcd_name=${etcd_name%% ; ignore_errors=*}
  (
    set +u -a
    eval "$(systemctl show -p Environment --value "$etcd_runs")"
    for etcd_file in $(systemctl show -p EnvironmentFiles --value "$etcd_runs" | sed 's/ (ignore_errors=.*//'); do
      # shellcheck source=/dev/null
      [ ! -r "$etcd_file" ] || . "$etcd_file"
    done
    env | grep ^ETCD_ || :
    eval "printf '%s\\n' $etcd_name"
  ) | etcd_settings
}

# A member that joins needs other settings than its unit or manifest has, until it has data. So a program of our own
# joins with them, and copies the data; then the member is restarted as usual.
etcd_join() {
  systemctl reset-failed "$etcd_runs" 2>/dev/null || :  # or the member would count as failed
  etcd_given >"${etcd_state%/*}/join.env"
  grep ^ETCD_ "$etcd_state" >>"${etcd_state%/*}/join.env"
  systemd-run -q --collect --unit=etcd-flows-join -p User="$(stat -c %U -- "$ETCD_DATA_DIR")" \
    -p EnvironmentFile="${etcd_state%/*}/join.env" "$etcd_bin/etcd"
}

etcd_end_join() { systemctl stop etcd-flows-join 2>/dev/null || :; }

# Before each start: checks what the unit of our own clusters checks, too, and links the data that the state file names.
# Sets etcd_joins if the member has to join first.
etcd_place() {
  etcd_joins=
  [ -e "$etcd_state" ] || return 0
  # shellcheck source=/dev/null
  . "$etcd_state"
  if [ "$HELD" = yes ]; then echo "this member is held for a restore; check-cluster shows how to continue" >&2; exit 1; fi
  if ! ls "$ETCD_DATA_DIR"/member/wal/*.wal >/dev/null 2>&1; then
    if [ ! -e "$ETCD_DATA_DIR/start-empty" ]; then
      echo "the data of timeline $TIMELINE is missing; check-cluster shows how to repair it" >&2
      exit 1
    fi
    # shellcheck disable=SC2034 # read by the script that starts the member
    etcd_joins=yes
    etcd_end_join
    etcd_join
    return 0
  fi
  rm -f -- "$ETCD_DATA_DIR/start-empty"
  [ ! -e "$ETCD_DATA_DIR/prepared.json" ] || mv -f -- "$ETCD_DATA_DIR/prepared.json" "$ETCD_DATA_DIR/timeline.json"
  etcd_link
}

# Moves data that is still directly in "$etcd_base" into the directory of its timeline.
etcd_move() {
  [ -d "$etcd_base/member" ] && [ ! -L "$etcd_base/member" ] || return 0
  etcd_dir=$(etcd_directory)
  if [ "$etcd_dir" = "$etcd_base" ]; then
    etcd_dir=$etcd_base/$(date -u +%Y%m%d%H%M%S)
    mkdir -m 0700 -- "$etcd_dir"
    [ ! -e "$etcd_base/replaced" ] || mv -- "$etcd_base/replaced" "$etcd_dir/"
  fi
  mv -T -- "$etcd_base/member" "$etcd_dir/data"
}

# Makes "$etcd_base/member" the data in ETCD_DATA_DIR; also ends a move that was interrupted.
etcd_link() {
  [ "$etcd_base/member" -ef "$ETCD_DATA_DIR/member" ] || etcd_move
  for etcd_dir in "$etcd_base"/[0-9]*; do
    if [ -d "$etcd_dir/data" ] && [ ! -d "$etcd_dir/member" ]; then ln -sfn data "$etcd_dir/member"; fi
  done
  if [ ! "$etcd_base/member" -ef "$ETCD_DATA_DIR/member" ]; then
    ln -sfn -- "${ETCD_DATA_DIR#"$etcd_base/"}/member" "$etcd_base/.member"
    mv -fT -- "$etcd_base/.member" "$etcd_base/member"
  fi
  sync -f -- "$etcd_base"
}

# --- static pods: the kubelet runs what has a manifest in its directory; etcd_aside is a directory next to that one.

pod_status() {
  etcd_find
  if [ ! -e "$(etcd_manifest)" ]; then echo "absent 0 0"
  elif [ "$etcd_pid" != 0 ]; then echo "active $etcd_pid 0"
  elif [ -e "$etcd_runs" ]; then echo "activating 0 0"
  else echo "inactive 0 0"; fi
}

# A new kubelet has forgotten which pods have crashed; otherwise it waits up to five minutes before it starts one again.
kubelet_restart() {
  systemctl restart kubelet
  sleep 2
  if ! systemctl -q is-active kubelet; then echo "the kubelet does not start: see journalctl -u kubelet" >&2; exit 1; fi
}

# Puts manifests aside, so that nothing starts their pods again. Arguments: their file names.
pod_aside() {
  # shellcheck disable=SC2174 # its parent exists
  mkdir -p -m 0700 -- "$etcd_aside"
  for etcd_name; do [ ! -e "${etcd_runs%/*}/$etcd_name" ] || mv -f -- "${etcd_runs%/*}/$etcd_name" "$etcd_aside/"; done
  kubelet_restart
}

# Ends the processes of pods: a kubelet that has not reached an API server since it started leaves them running.
# Arguments: seconds from SIGTERM to SIGKILL; a function that prints their numbers.
pod_end() {
  etcd_tries=0
  while etcd_left=$("$2"); [ -n "$etcd_left" ]; do
    # shellcheck disable=SC2086 # one word for each process
    case $etcd_tries in
      0) kill $etcd_left 2>/dev/null || : ;;
      $(($1 * 5))) kill -9 $etcd_left 2>/dev/null || : ;;
      250) echo "processes are still running after SIGKILL:" $etcd_left >&2; exit 1 ;;
    esac
    etcd_tries=$((etcd_tries + 1))
    sleep 0.2
  done
}

# A manifest that was written meanwhile, for example by kubeadm, is newer.
pod_back() {
  [ ! -e "$etcd_aside/$1" ] || [ -e "${etcd_runs%/*}/$1" ] || mv -- "$etcd_aside/$1" "${etcd_runs%/*}/"
  rm -f -- "$etcd_aside/$1"
  rmdir -- "$etcd_aside" 2>/dev/null || :
}

pod_start() {
  case $(pod_status) in activating*) kubelet_restart ;; esac
  pod_back "${etcd_runs##*/}"
}

pod_stop() {
  etcd_end_join
  pod_aside "${etcd_runs##*/}"
  pod_end 30 etcd_process
}

etcd_process() { etcd_find; [ "$etcd_pid" = 0 ] || echo "$etcd_pid"; }

pod_log() {
  for etcd_log in /var/log/pods/*_etcd-*/etcd/*.log; do
    [ ! -f "$etcd_log" ] || tail -n "$1" -- "$etcd_log" | sed 's/^[^ ]* std[a-z]* [FP] //'
  done
}

# API servers would mix data from before a restore with restored data, so none may run meanwhile.
# They keep no data, but would wait a minute for open watches.
stop_control_plane() {
  pod_aside kube-apiserver.yaml kube-controller-manager.yaml kube-scheduler.yaml
  pod_end 1 control_plane_processes
}

# Only with the host's network, and by the whole name: Calico's kube-controllers often runs on these hosts, too.
control_plane_processes() {
  # shellcheck disable=SC2013 # these paths have no spaces
  for etcd_comm in $(grep -lxE 'kube-(apiserver|controller|scheduler)' /proc/[0-9]*/comm 2>/dev/null); do
    etcd_dir=${etcd_comm%/comm}
    [ "$etcd_dir/ns/net" -ef /proc/self/ns/net ] || continue
    ! grep -qszxE '(.*/)?kube-(apiserver|controller-manager|scheduler)' "$etcd_dir/cmdline" || echo "${etcd_dir#/proc/}"
  done
}
