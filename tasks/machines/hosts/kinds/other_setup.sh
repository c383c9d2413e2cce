# shellcheck shell=sh
# Functions for hosts where another tool has set up etcd. Its unit or manifest is never changed, so etcd always uses
# "$etcd_base/member". That becomes a link to the data of the current timeline, and is replaced only while etcd is
# stopped. other_setup.py sets the variables, and puts member_settings.sh and ../settings/sources.sh first.
#
# The file of each kind, such as static_pod.sh, defines these functions:
#   etcd_user            prints the user that etcd runs as; nothing if there is no such member
#   etcd_unit_settings   prints those of the named settings of a systemd unit that apply to etcd
#   etcd_is_started_by_setup  whether the other tool's setup has started a process as the member
#   etcd_layers          prints the host's directories that are the root of the running member, separated by colons
#   etcd_given_version   prints what `etcd --version` would at the next start
#   print_start_sources  prints the unit or the manifest, as ../settings/sources.sh does
: "${etcd_base?}" "${etcd_state?}" "${etcd_bin?}" "${etcd_port?}" "${etcd_runs?}" "${etcd_data_functions?}"
: "${etcd_peer_port?}" "${etcd_join_unit?}"
# What the worker has read; see ../settings/exchange.py.
: "${etcd_checksums?}" "${etcd_running_paths?}" "${etcd_next_paths?}" "${etcd_running_settings?}" "${etcd_next_settings?}"
: "${etcd_configured_pair?}" "${etcd_configured_ca?}"
: "${etcd_login_doubt?}" "${etcd_has_own_tls?}" "${etcd_join_variables?}" "${etcd_join_config?}"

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

# Whether a process listens, but on neither port of the member: a host may have members of several clusters. etcd opens
# its peer port first, and closes it last.
listens_elsewhere() {
  { find "/proc/$1/fd" -lname 'socket:*' -printf '%l\n'; cat /proc/net/tcp /proc/net/tcp6 || :; } |
    awk -v ports="$(printf ':(%04X|%04X)$' "$etcd_port" "$etcd_peer_port")" '
      /^socket:/ { gsub(/[^0-9]/, ""); sockets[$0] = 1 }
      $4 == "0A" && ($10 in sockets) { listens = 1; if ($2 ~ ports) is_member = 1 }  # 0A: LISTEN (proc_pid_net(5))
      END { exit !listens || is_member }'
}

# Sets etcd_pid to the process of the member; 0 if none runs.
etcd_find() {
  for etcd_comm in /proc/[0-9]*/comm; do
    read -r etcd_name <"$etcd_comm" && [ "$etcd_name" = etcd ] || continue
    etcd_pid=${etcd_comm%/comm} etcd_pid=${etcd_pid#/proc/}
    [ "/proc/$etcd_pid/ns/net" -ef /proc/self/ns/net ] || continue
    if etcd_is_member "$etcd_pid" && ! listens_elsewhere "$etcd_pid"; then return 0; fi
  done 2>/dev/null
  etcd_pid=0
}

# Argument: running, next or state. Prints the sources of that part of the settings, with the files that the worker wants.
print_sources() {
  echo "$1"
  case $1 in
    running)
      [ "$etcd_pid" != 0 ] || return 0
      print_process_sources "$etcd_pid"
      printf '%s\n' "$etcd_running_paths" | while IFS= read -r etcd_name; do
        [ -z "$etcd_name" ] || read_as_member "/proc/$etcd_pid/root$etcd_name" | print_source process_file "$etcd_name"
      done ;;
    next)
      print_start_sources
      printf '%s\n' "$etcd_next_paths" | while IFS= read -r etcd_name && IFS= read -r etcd_path; do
        read_as_member "$etcd_path" | print_source next_file "$etcd_name"
      done ;;
    state) print_source state_file '' <"$etcd_state" ;;
  esac
} 2>/dev/null

# Arguments: parts, as for print_sources. Finds the member, and sets etcd_sources. Ends the script unless the worker has
# read exactly these sources: it then reads them, and sends the script again. So call it outside of subshells, and only
# after commands that can be repeated.
require_settings() {
  etcd_find
  etcd_sources=
  for etcd_part; do
    etcd_text=$(print_sources "$etcd_part")
    etcd_sources="$etcd_sources$etcd_text
"
    [ -z "${etcd_accepts_last_reading-}" ] || continue
    case " $etcd_checksums " in *" $(compute_checksum "$etcd_text") "*) continue ;; esac
    printf '\n==sources of settings==\n'
    case $* in *state*) set -- running next state ;; *) set -- running next ;; esac
    for etcd_key; do
      etcd_text=$(print_sources "$etcd_key")
      printf '%s\nchecksum\t%s\n' "$etcd_text" "$(compute_checksum "$etcd_text")"
    done
    exit 96
  done
}

compute_checksum() { etcd_text=$(printf %s "$1" | sha256sum) && echo "${etcd_text%% *}"; }

# After require_settings: print the absolute path in a setting of the running member, or of its next start.
etcd_setting() { [ "$etcd_pid" = 0 ] || printf '%s\n' "$etcd_running_settings" | sed -n "s/^$1=//p"; }
etcd_next_setting() { printf '%s\n' "$etcd_next_settings" | sed -n "s/^$1=//p"; }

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
  if [ -n "$etcd_name" ]; then printf '%s\n' "/proc/$etcd_pid/root$etcd_name"; else printf '%s\n' "${2-}"; fi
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

# Sets etcd_ctl to an etcdctl for the running member.
find_member_etcdctl() {
  etcd_find
  if [ "$etcd_pid" = 0 ]; then echo "etcd is not running" >&2; return 1; fi
  etcd_ctl=$etcd_bin/etcdctl
  [ -x "$etcd_ctl" ] && [ -s "$etcd_ctl" ] || etcd_ctl=$(etcd_program etcdctl) || etcd_ctl=$(command -v etcdctl) || {
    echo "there is no etcdctl that only root can change: install one in $etcd_bin" >&2
    return 127
  }
}

# Arguments: as for call_with_key_pair, up to --endpoints. Whether TLS accepts it: the member responds, if only with a
# refusal of the user. The status needs no quorum.
is_pair_accepted() {
  etcd_text=$(call_with_key_pair "$1" "$2" --dial-timeout=1s --command-timeout=1s endpoint status 2>&1 </dev/null) ||
    case $etcd_text in *'etcdserver: '* | *'auth: '*) ;; *) return 1 ;; esac
}

# Argument: --endpoints. Whether the member refuses the cluster file's certificate, and accepts its own. No file shows
# that for certain: the process keeps the CA that it has loaded, and a certificate may be revoked. It is asked before
# each request, since etcdctl repeats a refused handshake until its timeout, which may be hours.
accepts_only_own_pair() { ! is_pair_accepted "$etcd_configured_pair" "$1" && is_pair_accepted '' "$1"; }

# Argument: --endpoints. Prints the certificate and the key with which member_etcdctl logs in.
print_login_key_pair() {
  if [ -z "$etcd_configured_pair" ] || { find_member_etcdctl && accepts_only_own_pair "$1"; }; then
    read_etcd_key_pair ETCD
  else
    printf '%s\n' "$etcd_configured_pair"
  fi
}

# etcdctl for the running member, after require_settings; the first argument is --endpoints. It logs in with the cluster
# file's certificate ($etcd_configured_pair), or with the one that the member itself uses as a client: see
# ../settings/client_choice.py. Exit code 126: the member was expected to refuse that, and answers nothing.
member_etcdctl() (
  find_member_etcdctl || return
  case $1 in --endpoints=http://*) run_trusted "$etcd_ctl" "$@"; return ;; esac
  if [ -z "$etcd_configured_pair" ]; then
    code=0
    call_with_key_pair '' "$@" || code=$?
    [ "$code" != 0 ] && [ -n "$etcd_login_doubt" ] || return "$code"
    ! is_pair_accepted '' "$1" || return "$code"
    echo "==refused== $etcd_login_doubt" >&2
    return 126
  fi
  code=0 first=$etcd_configured_pair second=
  ! accepts_only_own_pair "$1" || first='' second=$etcd_configured_pair
  { errors=$(call_with_key_pair "$first" "$@" 2>&1 >&7) || code=$?; } 7>&1
  # Without a password, the name in a certificate is etcd's user, and the other may be the one with the rights.
  case $code,${etcd_login_user-},$errors in
    [!0]*,,*": permission denied"* | [!0]*,,*": user name not found"* | [!0]*,,*": user not found"*)
      ! is_pair_accepted "$second" "$1" || ! call_with_key_pair "$second" "$@" 2>/dev/null || return 0 ;;
  esac
  [ -z "$errors" ] || printf '%s\n' "$errors" >&2
  return "$code"
)

# Arguments: a certificate with its key, or nothing for the member's own; those of etcdctl. That gets copies, which have no
# name, and are never on a disk. It also trusts the server's certificate as such: the CA is for clients, and there may be
# none. One that etcd has made for itself proves nothing, and may not have the address.
call_with_key_pair() (
  pair=$1
  shift
  copies=$(mktemp -d /dev/shm/etcd-flows-XXXXXXXXXX) || return
  exec 4>"$copies/ca" 5>"$copies/pair"
  rm -r -- "$copies"
  read_etcd_files ETCD_TRUSTED_CA_FILE ETCD_CERT_FILE >&4 4>&- 5>&- || [ -n "$pair" ] || return 126
  if [ -n "$pair" ]; then
    printf '%s\n' "$etcd_configured_ca" >&4
    printf '%s\n' "$pair" >&5
  else
    read_etcd_key_pair ETCD >&5 4>&- 5>&- || return 126
  fi
  [ ! -s /proc/self/fd/4 ] || set -- --cacert=/proc/self/fd/4 "$@"
  [ ! -s /proc/self/fd/5 ] || set -- --cert=/proc/self/fd/5 --key=/proc/self/fd/5 "$@"
  [ -z "$etcd_has_own_tls" ] || set -- --insecure-skip-tls-verify --insecure-transport=false "$@"
  run_trusted "$etcd_ctl" "$@"
)

# A member that joins needs other settings than its unit or manifest has, until it has data. So a program of our own
# joins with them, and copies the data; then the member is restarted as usual. If it ends, its unit stays, to say why.
etcd_join() {
  require_settings next state
  systemctl reset-failed "$etcd_runs" 2>/dev/null || :  # or the member would count as failed
  etcd_path=/run/$etcd_join_unit etcd_user=$(etcd_user)
  printf %s "$etcd_join_variables" >"$etcd_path.env"
  set -- "$etcd_bin/etcd"
  if [ -n "$etcd_join_config" ]; then
    printf %s "$etcd_join_config" >"$etcd_path.yaml"
    chown -- "${etcd_user:-0}" "$etcd_path.yaml"
    set -- "$@" --config-file="$etcd_path.yaml"
  fi
  set -- -p User="$etcd_user" -p EnvironmentFile="$etcd_path.env" -p "${etcd_unset_proxy:?}" -p RemainAfterExit=yes "$@"
  etcd_unit_settings Group SupplementaryGroups WorkingDirectory | {
    while IFS= read -r etcd_name; do set -- -p "$etcd_name" "$@"; done
    systemd-run -q --unit="$etcd_join_unit" "$@"
  }
}

etcd_end_join() {
  systemctl stop "$etcd_join_unit" 2>/dev/null || :
  systemctl reset-failed "$etcd_join_unit" 2>/dev/null || :
  rm -f -- "/run/$etcd_join_unit.env" "/run/$etcd_join_unit.yaml" "${etcd_state%/*}/join.env"
}

# Whether the member was last started to join.
etcd_is_joining() { [ -e "/run/$etcd_join_unit.env" ]; }

# Arguments: the status of the other tool's service (state, process, restarts). Prints it, or that of a member that joins.
print_member_status() {
  if [ "$2" != 0 ] || ! etcd_is_joining; then echo "$*"; return 0; fi
  etcd_main=$(systemctl show -p MainPID --value -- "$etcd_join_unit")
  if [ "${etcd_main:-0}" = 0 ]; then echo "failed 0 0"; else echo "active $etcd_main 0"; fi
}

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
  ! etcd_is_joining || etcd_end_join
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
