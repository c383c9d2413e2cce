# shellcheck shell=sh
# Functions for hosts where another tool has set up etcd. Its unit or manifest is never changed, so etcd always uses
# "$etcd_base/member". That becomes a link to the data of the current timeline, and is replaced only while etcd is
# stopped. other_setup.py sets the variables, and puts member_settings.sh first.
#
# The file of each kind, such as static_pod.sh, defines these functions:
#   etcd_user            prints the user that etcd runs as; nothing if there is no such member
#   etcd_unit_settings   prints those of the named settings of a systemd unit that apply to etcd
#   etcd_is_started_by_setup  whether the other tool's setup has started a process as the member
#   etcd_layers          prints the host's directories that are the root of the running member, separated by colons
#   etcd_given_version   prints what `etcd --version` would at the next start
#   etcd_given           prints the settings of the next start
: "${etcd_base?}" "${etcd_state?}" "${etcd_bin?}" "${etcd_port?}" "${etcd_runs?}" "${etcd_data_functions?}"
: "${etcd_member?}" "${etcd_peer_url?}" "${etcd_join_unit?}"

# Replaces the function of privileges.sh. If etcd runs as root, its files are root's, whoever owns their directory; that
# user can already make etcd write anywhere.
working_user() (
  owner=$(path_owner "$1") user=
  [ "$owner" = 0 ] || case $1/ in "$etcd_base"/*) user=$(etcd_user) ;; esac
  case $user,$owner in 0,* | ?*,*:*) echo "$user" ;; *) echo "$owner" ;; esac
)

# Whether a process is the main process of a unit, or its child: a unit may run etcd from a shell.
is_in_unit() {
  etcd_main=$(systemctl show -p MainPID --value -- "$2" 2>/dev/null) && [ "${etcd_main:-0}" != 0 ] || return 1
  [ "$1" = "$etcd_main" ] || grep -qx "PPid:.$etcd_main" "/proc/$1/status"
}

# Whether root has started a process as the member. Name, arguments and environment prove nothing: anyone can choose them.
etcd_is_member() {
  etcd_is_started_by_setup "$1" || is_in_unit "$1" "$etcd_join_unit"
}

# Finds the member, which serves the host's client port: etcd_pid (0 if none runs) and etcd_used, its settings.
etcd_find() {
  for etcd_comm in /proc/[0-9]*/comm; do
    read -r etcd_name <"$etcd_comm" && [ "$etcd_name" = etcd ] || continue
    etcd_pid=${etcd_comm%/comm} etcd_pid=${etcd_pid#/proc/}
    [ "/proc/$etcd_pid/ns/net" -ef /proc/self/ns/net ] || continue
    etcd_is_member "$etcd_pid" || continue
    etcd_used=$(etcd_process_settings)
    ! printf '%s\n' "$etcd_used" | grep -qE "_CLIENT_URLS=.*:$etcd_port(,|\$)" || return 0
  done 2>/dev/null
  etcd_pid=0 etcd_used=
}

etcd_setting() { printf '%s\n' "$etcd_used" | sed -n "s/^$1=//p" | tail -n 1; }

# Prints the host's path of a program that is next to the running etcd; fails if there is none that only root can change.
etcd_program() (
  path=$(readlink "/proc/$etcd_pid/exe") || exit 1
  path=${path%/*}/$1
  layers=$(etcd_layers) || exit 1
  set -f
  IFS=:
  for layer in $layers; do
    case $layer in /*) ;; *) continue ;; esac
    if [ -f "${layer%/}$path" ] && require_root_path "${layer%/}$path"; then echo "${layer%/}$path"; exit 0; fi
  done
  exit 1
)

# Prints what `etcd --version` does. If its program can't be run, the version of the next start is printed.
etcd_version() {
  if etcd_name=$(etcd_program etcd); then
    "$etcd_name" --version
  else
    etcd_given_version
  fi 2>/dev/null </dev/null | head -n 1
}

# A file that a setting of the running etcd names; otherwise the second argument. Read it with read_as_member.
etcd_file() {
  etcd_name=$(etcd_setting "$1")
  case $etcd_name in
    '') printf '%s\n' "${2-}" ;;
    /*) printf '%s\n' "/proc/$etcd_pid/root$etcd_name" ;;
    *) printf '%s\n' "/proc/$etcd_pid/root$(readlink "/proc/$etcd_pid/cwd")/$etcd_name" ;;
  esac
}

# Prints the files that these settings name, if they are set.
read_etcd_files() {
  for etcd_variable; do
    etcd_name=$(etcd_file "$etcd_variable")
    [ -z "$etcd_name" ] || { read_as_member "$etcd_name" && echo; } || return
  done
}

# Argument: ETCD or ETCD_PEER. Prints the certificate and the key with which the member is a client of that port.
read_etcd_key_pair() {
  [ -z "$(etcd_setting "$1_CLIENT_CERT_FILE")" ] || set -- "$1_CLIENT"
  read_etcd_files "$1_CERT_FILE" "$1_KEY_FILE"
}

# etcdctl with the certificate that the running member itself uses as a client. It gets copies, which have no name, and
# are never on a disk. It also trusts the server's certificate as such: the CA is for clients, and there may be none.
# The first argument is --endpoints; for http, no certificate is needed.
member_etcdctl() (
  etcd_find
  if [ "$etcd_pid" = 0 ]; then echo "etcd is not running" >&2; return 1; fi
  etcd_ctl=$etcd_bin/etcdctl
  [ -x "$etcd_ctl" ] && [ -s "$etcd_ctl" ] || etcd_ctl=$(etcd_program etcdctl) || etcd_ctl=$(command -v etcdctl) || {
    echo "there is no etcdctl that only root can change: install one in $etcd_bin" >&2
    return 127
  }
  case $1 in --endpoints=http://*) run_trusted "$etcd_ctl" "$@"; return ;; esac
  copies=$(mktemp -d /dev/shm/etcd-flows-XXXXXXXXXX) || return
  exec 4>"$copies/ca" 5>"$copies/pair"
  rm -r -- "$copies"
  read_etcd_files ETCD_TRUSTED_CA_FILE ETCD_CERT_FILE >&4 4>&- 5>&- || return 126
  read_etcd_key_pair ETCD >&5 4>&- 5>&- || return 126
  run_trusted "$etcd_ctl" --cacert=/proc/self/fd/4 --cert=/proc/self/fd/5 --key=/proc/self/fd/5 "$@"
)

# A member that joins needs other settings than its unit or manifest has, until it has data. So a program of our own
# joins with them, and copies the data; then the member is restarted as usual.
etcd_join() {
  systemctl reset-failed "$etcd_runs" 2>/dev/null || :  # or the member would count as failed
  etcd_given >"${etcd_state%/*}/join.env"
  grep ^ETCD_ "$etcd_state" >>"${etcd_state%/*}/join.env"
  # etcd looks for itself in the state file's list of members, which has what the cluster file says.
  printf 'ETCD_NAME=%s\nETCD_INITIAL_ADVERTISE_PEER_URLS=%s\n' "$etcd_member" "$etcd_peer_url" >>"${etcd_state%/*}/join.env"
  set -- -p User="$(etcd_user)" -p EnvironmentFile="${etcd_state%/*}/join.env" -p "${etcd_unset_proxy:?}"
  etcd_unit_settings Group SupplementaryGroups WorkingDirectory | {
    while IFS= read -r etcd_name; do set -- "$@" -p "$etcd_name"; done
    systemd-run -q --collect --unit="$etcd_join_unit" "$@" "$etcd_bin/etcd"
  }
}

etcd_end_join() { systemctl stop "$etcd_join_unit" 2>/dev/null || :; }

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
      # A rollback: its own setup has given it other data since, and it continues with that.
      [ -L "$etcd_base/member" ] || [ ! -d "$etcd_base/member/wal" ] || return 0
      echo "the data of timeline $TIMELINE is missing; check-cluster shows how to repair it" >&2
      exit 1
    fi
    # shellcheck disable=SC2034 # read by the script that starts the member
    etcd_joins=yes
    etcd_end_join
    etcd_join
    return 0
  fi
  etcd_in_data_dir mark_data_used
  etcd_in_data_dir link_data
}

# After a start: fails if the member has opened another database than the one that the state file names.
etcd_check_data() (
  [ -e "$etcd_state" ] || exit 0
  # shellcheck source=/dev/null
  . "$etcd_state"
  [ -e "$ETCD_DATA_DIR/member/snap/db" ] || exit 0  # another tool has rebuilt the member since
  etcd_find
  for file in "/proc/$etcd_pid/fd"/*; do
    [ ! "$file" -ef "$ETCD_DATA_DIR/member/snap/db" ] || exit 0
  done
  other=$(readlink "/proc/$etcd_pid/fd"/* 2>/dev/null | grep -m 1 '/snap/db$') || exit 0
  echo "it has opened $other (as it sees that file), not the data in $ETCD_DATA_DIR" >&2
  exit 1
)

# Runs a function of other_setup_data.sh as the data's owner.
etcd_in_data_dir() {
  as_owner "$etcd_base" env etcd_base="$etcd_base" ETCD_DATA_DIR="$ETCD_DATA_DIR" sh -euc "$etcd_data_functions$1"
}
