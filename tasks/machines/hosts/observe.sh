# shellcheck shell=sh
# Collects the facts of a host and changes nothing. POSIX sh and coreutils only. Prints one fact per line, fields
# separated by tabs; fields that may contain any byte are in base64. tasks/machines/hosts/gather.py appends calls of report_*.
# How the service of etcd is reported depends on the kind of host; see kinds/.

clock() { printf '%s\t%s\n' "$1" "$(date +%s.%N)"; }

clock begin

# True if the path does not exist; false if a directory above it is not accessible, so that this is unknown.
surely_absent() {
  way=${1%/*}
  while [ -n "$way" ] && [ ! -e "$way" ] && [ ! -L "$way" ]; do way=${way%/*}; done
  [ -z "$way" ] || [ ! -d "$way" ] || [ -x "$way" ]
}

# openssl uses the processor's SHA instructions: coreutils' own sha256sum takes five times as long for a program of
# 25 MB, but starts sooner, which is faster for small files.
sha256() {
  { [ "$2" -gt 1048576 ] && openssl dgst -sha256 -r <"$1" 2>/dev/null; } || sha256sum <"$1"
}

# The file with the checksums of etcd's programs, written when they were installed: "=", device, inode and time of the
# last change of each. While these are unchanged, 60 MB need not be read.
report_programs() {
  programs=$(cat -- "$1" 2>/dev/null) || programs=
}

# Arguments: number, path of a private key. Only its public half leaves the host; without openssl, that is unknown.
report_public_key() {
  public_key=$(openssl pkey -pubout -passin pass: <"$2" 2>/dev/null) || return 0
  printf 'public_key\t%s\t%s\n' "$1" "$(printf %s "$public_key" | base64 -w0)"
}

file_attributes='%a %U %G %s %d:%i:%.9Z' prefetched='' newline='
'

# Arguments: paths, in the order in which report_file gets them. Starting processes takes most of this script's time.
# Two slashes end a name, since it may have spaces.
prefetch_attributes() {
  prefetched=$(stat -c "%n// $file_attributes" -- "$@" 2>/dev/null) || :
  prefetched=$prefetched$newline
}

# Sets attributes to those that were prefetched for a path; empty if they are not the next ones.
take_attributes() {
  attributes=${prefetched%%"$newline"*}
  case $attributes in
    "$1// "*) attributes=${attributes#"$1// "} prefetched=${prefetched#*"$newline"} ;;
    *) attributes= ;;
  esac
}

# Arguments: number, what is wanted (stat, content), path; optionally a function that prints a file which root must not
# open. With stat, links are followed: etcd's programs are links.
report_file() {
  follow=
  take_attributes "$3"
  if [ -L "$3" ] && [ "$2" = content ]; then kind='link'
  elif [ -L "$3" ] && [ -e "$3" ]; then kind='link' follow=-L attributes=''
  elif [ -f "$3" ]; then kind='file'
  elif [ -d "$3" ]; then kind=dir
  elif [ -e "$3" ]; then kind=other
  else
    if surely_absent "$3"; then printf 'file\t%s\tabsent\n' "$1"; else printf 'denied\t%s\n' "$1"; fi
    return 0
  fi
  # The file may disappear after the test: then nothing is printed, and the fact is unknown.
  [ -n "$attributes" ] || attributes=$(stat $follow -c "$file_attributes" -- "$3" 2>/dev/null) || return 0
  stamp=${attributes##* } attributes=${attributes% *}
  printf 'file\t%s\t%s\t%s\n' "$1" "$kind" "$attributes"
  if [ "$kind" = link ] && [ -z "$follow" ]; then return 0; fi
  [ -f "$3" ] && [ -r "$3" ] || return 0
  if [ $# -gt 3 ]; then
    content=$("$4" "$3" 2>/dev/null | base64 -w0)
    [ -z "$content" ] || printf 'content\t%s\t%s\n' "$1" "$content"
  elif [ "$2" = content ] && [ "${attributes##* }" -le 1048576 ]; then
    content=$(base64 -w0 <"$3") && printf 'content\t%s\t%s\n' "$1" "$content"
  else
    case $programs in
      *"=$stamp "*) sum=${programs#*"=$stamp "} ;;
      *) sum=$(sha256 "$3" "${attributes##* }") || return 0 ;;
    esac
    printf 'sha256\t%s\t%s\n' "$1" "${sum%%[!0-9a-f]*}"
    case $kind,$3 in file,*.key) report_public_key "$1" "$3" ;; esac
  fi
}

# Arguments: path of the data, nearest existing directory. Prints where the data is mounted, and the mount point for it
# in /etc/fstab if nothing is mounted there.
report_mount() {
  mounted=$(stat -L -c %m -- "$2" 2>/dev/null) && blob data_mounted_on "$mounted"
  [ -r /etc/fstab ] || return 0
  wanted=/ real=$(readlink -m -- "$1")
  while read -r device point _ options _; do
    case $device,$options, in '#'* | *,noauto,*) continue ;; esac
    case $real/ in "${point%/}"/*) [ ${#point} -le ${#wanted} ] || wanted=${point%/} ;; esac
  done </etc/fstab
  [ "$(stat -c %m -- "$wanted" 2>/dev/null)" = "$wanted" ] || blob data_not_mounted "$wanted"
}

# Argument: a member's directory. Prints the owners of what etcd has to write there; as in chown_data.sh, links and files
# with several names do not count.
report_file_owners() {
  stat -c '%U %h %F' -- "$1/snap" "$1/snap/db" "$1/wal" "$1/wal"/*.wal 2>/dev/null | while read -r user links type; do
    case $links,$type in *,directory | 1,regular*) plain data_file_owner "$user" ;; esac
  done
}

# Whether another tool's member has got data that is no timeline's, by `kubeadm join` or a restore by hand. Its etcd opens
# that, whatever directory the state file names (the second argument), unless we are just switching to that one.
has_other_data_in_place() {
  [ -n "${etcd_base-}" ] && [ ! -L "$1/member" ] && [ -d "$1/member/wal" ] || return 1
  [ ! -e "$2/prepared.json" ] && [ ! -e "$2/start-empty" ] && [ "$(etcd_directory)" = "$1" ]
}

# Whether the first file of a log has a raft state with a term above 1; a restore and a first start write term 1. The
# search runs on the host, since these bytes may contain values.
has_seen_election() {
  end_of_length=' 00 00 00 00 [08].'  # of the 8 bytes before each record
  state_record=' 08 03 10( [89a-f].)* [0-7]. 1a ..'  # walpb.Record: type 3, checksum, length of the data
  later_term=' 08 (0[2-9a-f]|[1-9a-f].)'  # the first field of raftpb.HardState
  read_file "$1" count=4096 2>/dev/null | od -An -v -tx1 | tr -d '\n' | grep -qE "$end_of_length$state_record$later_term"
}

# For a directory that an operator has put aside, such as NUMBER.old, prints NUMBER if that has data; otherwise the
# directory itself. After a restore by hand, only the one that was put aside has the record.
find_original_dir() {
  name=${1##*/}
  name=${name%%[!0-9-]*}
  if [ -d "${1%/*}/${name%-}/member" ]; then printf %s "${1%/*}/${name%-}"; else printf %s "$1"; fi
}

# Argument: the data directory. Prints the wal-dir of another tool's member, unless it has none, or the default one.
find_separate_log_dir() {
  [ -n "${etcd_base-}" ] || return 0
  # shellcheck disable=SC2154 # set in kinds/other_setup.sh
  if [ "$etcd_pid" = 0 ]; then
    log_dir=$(etcd_next_setting ETCD_WAL_DIR) seen_as=$log_dir
  else
    log_dir=$(etcd_setting ETCD_WAL_DIR) seen_as=$(etcd_file ETCD_WAL_DIR)
  fi
  [ "${log_dir%/}" = "$1/member/wal" ] || [ "$seen_as" -ef "$1/member/wal" ] || printf %s "${log_dir%/}"
}

# Arguments: the cluster file's data directory; the state file, which names the directory that the member uses. Prints
# all data directories in the first one, then facts about the one in use. Without a state file, the system may have been
# reinstalled: then it is the directory of the newest timeline.
report_data_dir() {
  base=$1 current=$1 current_record=
  if [ -f "$2" ]; then
    if [ ! -r "$2" ]; then plain data_dir denied; return 0; fi
    require_root_path "$2"  # this and other scripts source it; flows observe before they run any of those
    blob state "$(head -c 65536 -- "$2")"
    # shellcheck source=/dev/null
    current=$(set +eu; . "$2" >/dev/null 2>&1; printf %s "$ETCD_DATA_DIR")
    case $current in /*) ;; *) current=$1 ;; esac
    ! has_other_data_in_place "$1" "$current" || current=$1
  elif ! surely_absent "$2"; then
    plain data_dir denied
    return 0
  else
    for record in "$1"/[0-9]*/timeline.json; do
      dir=$(find_original_dir "${record%/*}")
      if [ -e "$record" ] && [ ! -e "$dir/replaced" ]; then current=$dir current_record=$record; fi
    done
  fi
  separate_logs=$(find_separate_log_dir "$1")
  [ -z "$separate_logs" ] || blob data_log_dir "$separate_logs"
  for dir in "$1"/.[0-9]*.part; do  # of restores that were interrupted
    [ -d "$dir" ] || continue
    printf 'data\tprepared\t%s\t\n' "$(printf %s "$dir" | base64 -w0)"
    used=$(du -sxB1 -- "$dir" 2>/dev/null) && plain data_partial "${used%%[!0-9]*}"
  done
  for dir in "$1" "$1"/*; do
    if [ "$dir" = "$1" ]; then  # it may be only another name of a timeline's data
      [ ! -L "$1/member" ] || continue
      [ -z "${etcd_base-}" ] || [ "$(etcd_directory)" = "$1" ] || continue
    fi
    [ -d "$dir/member" ] || [ -e "$dir/timeline.json" ] || [ -e "$dir/prepared.json" ] || continue
    flags='' logs=$dir/member/wal
    if [ "$dir" = "$current" ] && [ -n "$separate_logs" ]; then
      logs=$separate_logs
      [ -d "$logs" ] || logs=/proc/$etcd_pid/root$logs  # a pod may see it under another path
    fi
    for log in "$logs"/*.wal; do [ ! -e "$log" ] || flags=log; break; done
    if [ "$dir" = "$current" ]; then
      [ -z "$flags" ] || plain data_log_header "$(read_file "$log" count=96 2>/dev/null | base64 -w0)"
      [ -z "$flags" ] || [ -s "$log" ] || plain data_log_empty yes  # etcd "repairs" a damaged one like that
      [ -z "$flags" ] || ! has_seen_election "$log" || plain data_log_elected yes
      size=$(stat -c %s -- "$dir/member/snap/db" 2>/dev/null) && plain data_database_bytes "$size"
      plain data_database_header "$(read_file "$dir/member/snap/db" count=4192 2>/dev/null | base64 -w0)"
      written=$(stat -c %Y -- "$dir/member/snap/db" 2>/dev/null) && plain data_database_written "$written"
      stat --printf 'data_log_written\t%Y\n' -- "$logs"/*.wal 2>/dev/null || true
      report_file_owners "$dir/member"
    fi
    [ ! -s "$dir/member/snap/db" ] || flags="$flags database"
    record=$dir/timeline.json
    if [ ! -e "$record" ] && [ -e "$dir/prepared.json" ]; then record=$dir/prepared.json flags="$flags prepared"; fi
    if [ ! -e "$record" ] && [ "$dir" = "$current" ]; then record=${current_record:-$record}; fi
    for mark in start-empty replaced; do [ ! -e "$dir/$mark" ] || flags="$flags $mark"; done
    encode "$dir"
    # shellcheck disable=SC2154 # encode, in fact_lines.sh, sets field
    if [ "$dir" != "$current" ] || [ -e "$dir/replaced" ]; then
      written=$(stat -c %Y -- "$dir/member/snap/db" "$dir"/member/wal/*.wal 2>/dev/null | sort -n | tail -n 1)
      [ -z "$written" ] || printf 'data_written\t%s\t%s\n' "$field" "$written"
    fi
    printf 'data\t%s\t%s\t%s\n' "$flags" "$field" "$(read_file "$record" count=65536 2>/dev/null | base64 -w0)"
  done
  blob data_path "$current"
  set -- "$current"
  if [ ! -e "$1" ] && [ ! -L "$1" ]; then
    if surely_absent "$1"; then plain data_dir absent; else plain data_dir denied; fi
    return 0
  fi
  if [ ! -d "$1" ]; then plain data_dir foreign; blob data_entry "${1##*/}"; return 0; fi
  if [ ! -r "$1" ] || [ ! -x "$1" ]; then plain data_dir denied; return 0; fi
  plain data_attributes "$(stat -L -c '%a %U' -- "$1")"
  kind=empty count=0
  for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
    if [ ! -e "$entry" ] && [ ! -L "$entry" ]; then continue; fi
    name=${entry##*/}
    case $name in lost+found | fixtures | [0-9]* | .[0-9]*.part | replaced | timeline.json | prepared.json | start-empty) continue ;; esac
    count=$((count + 1))
    [ "$count" -gt 10 ] || blob data_entry "$name"
    if [ "$name" = member ] && [ -d "$entry" ]; then
      kind=etcd
    fi
  done
  if [ "$kind" = empty ] && [ "$count" -gt 0 ] && [ "$1" = "$base" ]; then kind=foreign; fi
  plain data_dir "$kind"
}

# Argument: the path of the etcdctl wrapper. Root can write to any directory, unless its file system is read-only.
report_wrapper_dir() {
  near=${1%/*}
  while [ -n "$near" ] && [ ! -e "$near" ]; do near=${near%/*}; done
  ! is_root || [ -w "${near:-/}" ] || plain wrapper_read_only yes
}

# After report_data_dir, which sets base and current: the file system of the data directory in use.
report_data_disk() {
  [ ! -d "$base" ] || plain data_base_owner "$(stat -L -c %U -- "$base")"
  [ ! -d "$base" ] || [ -w "$base" ] || plain data_read_only yes
  near=$current
  while [ -n "$near" ] && [ ! -e "$near" ]; do near=${near%/*}; done
  free=$(df -B1 --output=avail -- "${near:-/}" 2>/dev/null | tail -n 1) && plain data_free "$free"
  report_mount "$current" "${near:-/}"
  [ ! -d "$current" ] || [ "$(stat -c %m -- "$current")" != "$(readlink -f -- "$current")" ] || plain data_mount yes
}

report_record_copies() {
  for copy in "$1"/*.json; do [ ! -f "$copy" ] || plain record_copy "${copy##*/}"; done
}

# Processes that have an etcd database open in a directory or one level below it, whoever started them. etcd locks that
# file, so only processes with a lock on its inode are checked; the file is compared by device and inode, because a
# process in a container sees it under another path.
report_data_users() {
  for package in etcd-server etcd; do
    [ ! -e "/var/lib/dpkg/info/$package.postrm" ] || ! grep -q 'rm -rf /var/lib/etcd' \
      "/var/lib/dpkg/info/$package.postrm" 2>/dev/null || plain data_package "$package"
  done
  for database in "$1"/member/snap/db "$1"/*/member/snap/db; do
    [ -f "$database" ] || continue
    file=$(stat -c %d:%i -- "$database" 2>/dev/null) || continue
    # Any user can hold thousands of locks. The device in that list is not always the one that stat reports.
    holders=$(sed -nE "s/^[0-9]+: FLOCK +[A-Z]+ +[A-Z]+ +([0-9]+) [0-9a-f:]+:${file#*:} .*/\\1/p" /proc/locks | sort -un)
    for pid in $holders; do
      stat -L -c %d:%i -- "/proc/$pid/fd"/* 2>/dev/null | grep -qxF "$file" || continue
      group=
      while IFS= read -r line; do
        case $line in 0::* | *:name=systemd:*) group=${line#*:*:} ;; esac
      done 2>/dev/null <"/proc/$pid/cgroup" || true
      printf 'data_user\t%s' "$pid"
      for text in "$(readlink "/proc/$pid/exe" 2>/dev/null)" "$group" "${database%/member/snap/db}"; do
        encode "$text"
        printf '\t%s' "$field"
      done
      echo
    done
  done 2>/dev/null
  return 0
}

# Prints the sources of the settings of another tool's member. Its data directory contains those of all timelines, and it
# may have another name for it: that of a link, or a path in its pod.
report_other_settings() {
  # shellcheck disable=SC2154 # set in kinds/other_setup.sh
  printf %s "$etcd_sources"
  dir=$(etcd_setting ETCD_DATA_DIR)
  if [ "$dir" = "$etcd_base" ] || [ "/proc/$etcd_pid/root$dir" -ef "$etcd_base" ]; then
    blob service_data_dir "$(etcd_directory)"
  fi
  [ ! "$(etcd_next_setting ETCD_DATA_DIR)" -ef "$etcd_base" ] || plain service_keeps_data_dir yes
}

# A process of the service manager: the settings it was started with, even if the files have changed.
report_process() {
  [ -d "/proc/$1" ] || return 0
  if [ -r "/proc/$1/environ" ]; then
    # shellcheck disable=SC2154 # set in kinds/other_setup.sh
    [ -n "${etcd_base-}" ] || print_process_sources "$1"
    plain service_readable yes
    # Only the names: the address of a proxy may contain a password.
    blob service_proxy "$(tr '\000' '\n' 2>/dev/null <"/proc/$1/environ" | sed -nE 's/^((https|no)_proxy|(HTTPS|NO)_PROXY)=.+/\1/p')"
  fi
  if program=$(readlink "/proc/$1/exe" 2>/dev/null); then blob service_program "$program"; fi
  # shellcheck disable=SC2154 # another tool's unit may run etcd from a shell; see kinds/other_setup.sh
  find "/proc/${etcd_pid:-$1}/fd" -lname '*/snap/db (deleted)' -printf 'service_deleted\tdatabase\n' \
    -o -lname '*.wal (deleted)' -printf 'service_deleted\tlog\n' 2>/dev/null || :
}

# Arguments: a process, and a number of seconds. Whether it runs, and was started at most about that long ago.
is_young() {
  max_age=$2
  read -r process_stat 2>/dev/null <"/proc/$1/stat" || return 1
  # shellcheck disable=SC2086 # the fields after the program's name; the 20th is the start, in 1/100 s since boot
  set -- ${process_stat##*) }
  read -r uptime _ </proc/uptime
  [ $((${uptime%.*} - ${20} / 100)) -le "$max_age" ]
}

# Whether a process ends within about three seconds of its start. Waits for that, or until it is older.
ends_soon() {
  while is_young "$1" 3; do sleep 0.1; done
  [ ! -d "/proc/$1" ]
}

report_host() {
  blob hostname "$(uname -n)"
  blob machine "$(uname -m)"
  blob kernel "$(uname -r)"
  blob login "${SUDO_USER:-$(id -un)}"
  plain cpus "$(nproc 2>/dev/null || true)"
  if read -r id 2>/dev/null </proc/sys/kernel/random/boot_id; then
    plain boot "$id $(readlink /proc/self/ns/pid 2>/dev/null || true)"
  fi
  while read -r name value _; do [ "$name" != MemTotal: ] || plain memory_kib "$value"; done </proc/meminfo || true
  for release in /etc/os-release /usr/lib/os-release; do
    if [ -r "$release" ]; then
      # shellcheck source=/dev/null
      blob os "$(ID='' VERSION_ID='' && . "$release" && printf '%s\n%s' "$ID" "$VERSION_ID")"
      break
    fi
  done
  if [ -d /run/systemd/system ]; then
    version=$(systemctl --version 2>/dev/null | head -n 1) && blob systemd "$version"
  fi
}

report_tools() {
  for tool in "$@"; do command -v "$tool" >/dev/null 2>&1 || plain missing "$tool"; done
}

# Arguments: the program, its user. A directory that is closed to others stops that user, not root. Each version is in a
# directory of its own, see tasks/machines/install/binaries.py.
report_etcd() {
  for release_dir in "${1%/*}"/etcd-v*/release.json; do
    release_dir=${release_dir%/release.json}
    [ ! -e "$release_dir/release.json" ] || plain etcd_kept "${release_dir##*/etcd-v}"
  done
  [ -x "$1" ] || return 0
  blob etcd_program "$(readlink -f -- "$1")"
  if is_root && id -u -- "$2" >/dev/null 2>&1; then
    output=$(as_user "$2" test -x "$1" 2>&1) || [ -n "$output" ] || plain etcd_closed yes
  fi
  version=$(as_user "$(path_owner "$1")" timeout 10 "$1" --version 2>/dev/null </dev/null | head -n 1) && blob etcd "$version"
  return 0
}

# A power failure during useradd can leave a user without its group.
report_user() {
  if id -u -- "$1" >/dev/null 2>&1 && { getent group "$1" >/dev/null 2>&1 || grep -q "^$1:" /etc/group; }; then
    plain user yes
  else
    plain user no
  fi
}
