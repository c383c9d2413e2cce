# shellcheck shell=sh
# Reads what the facts don't contain, and changes nothing. POSIX sh, coreutils, systemd. One item per line, fields
# separated by tabs (see ../hosts/fact_lines.sh). Calls with ports, paths and names are appended by
# tasks/machines/preflight/probe.py. Each line is a single short write, so that the output of parallel calls does not mix.

nearest() {
  near=$1
  while [ -n "$near" ] && [ ! -e "$near" ]; do near=${near%/*}; done
  near=$(readlink -f -- "${near:-/}")
}

# Ports in hexadecimal, as in /proc/net/tcp; 0A is LISTEN (proc(5)). A shell reads one byte at a time, and a busy host
# has thousands of connections and open files: so here and below, grep drops most lines first.
ports_listening() {
  { grep -hF ' 0A ' /proc/net/tcp /proc/net/tcp6 2>/dev/null || true; } | while read -r _ local _ state _ _ _ _ _ number _; do
    [ "$state" = 0A ] || continue
    case " $* " in *" ${local##*:} "*) printf '%s\t%s\t%s\n' "${local%:*}" "${local##*:}" "$number" ;; esac
  done
}

# Arguments: ports. If likely_holder names a process that has them all, the files of the others are not listed.
look_ports() {
  if [ ! -r /proc/net/tcp ]; then return 0; fi
  plain sockets known
  taken=$(ports_listening "$@")
  [ -n "$taken" ] || return 0
  inodes=$(printf '%s\n' "$taken" | while read -r _ _ number; do printf ' %s ' "$number"; done)
  patterns=$(for number in $inodes; do printf '|socket:.%s.$' "$number"; done)
  holders=$(look_holders "/proc/${likely_holder:-0}/fd")
  for number in $inodes; do
    case $holders in *"holder	$number	"*) ;; *) holders=$(look_holders /proc/[0-9]*/fd); break ;; esac
  done
  [ -z "$holders" ] || printf '%s\n' "$holders"
  # A socket that was closed meanwhile has no holder, and is not in the way: an etcd that keeps failing has ended.
  ports_listening "$@" | while IFS= read -r line; do
    case $inodes in *" ${line##*[!0-9]} "*) printf 'socket\t%s\n' "$line" ;; esac
  done
}

# Arguments: directories of open files. ls names them only if it gets several.
look_holders() {
  { ls -l /dev/null "$@" 2>/dev/null || true; } | grep -aE "^/proc/$patterns" | while IFS= read -r line; do
    case $line in
      /proc/*:) pid=${line#/proc/} pid=${pid%%/*} ;;
      *' -> socket:['*)
        inode=${line##*\[} inode=${inode%]}
        case $inodes in *" $inode "*) look_holder "$inode" "$pid" ;; esac
        ;;
    esac
  done
}

# The process that holds a socket: pid, name and unit.
look_holder() {
  name='' unit=''
  IFS= read -r name 2>/dev/null <"/proc/$2/comm" || return 0
  while IFS= read -r line; do
    case $line in 0::* | *:name=systemd:*) unit=${line##*/} ;; esac
  done 2>/dev/null <"/proc/$2/cgroup" || true
  encode "$name"
  # shellcheck disable=SC2154 # set by encode
  name=$field
  encode "$unit"
  printf 'holder\t%s\t%s\t%s\t%s\n' "$1" "$2" "$name" "$field"
}

look_addresses() {
  if [ ! -r /proc/net/fib_trie ]; then return 0; fi
  plain addresses known
  while read -r mark one two _; do
    case $mark in '|--') last=$one ;; /32) [ "$one $two" != 'host LOCAL' ] || plain address "$last" ;; esac
  done </proc/net/fib_trie
  [ ! -r /proc/net/if_inet6 ] || while read -r address _; do plain address6 "$address"; done </proc/net/if_inet6
}

# After look_owners. All paths in one call, in their order: starting processes takes most of the time.
look_paths() {
  number=0 count=$# me=$(id -u)
  while [ "$number" -lt "$count" ]; do
    near=$1 kind=other write=no
    case $root_paths in *"//$1//"*) as=as_root ;; *) as=as_owner ;; esac
    shift
    while [ -n "$near" ] && [ ! -e "$near" ]; do near=${near%/*}; done
    near=${near:-/}
    [ ! -d "$near" ] || kind=dir
    # access(2) and the mount options don't show that a disk became read-only after an error (seen with ext4, Linux 6.18).
    # Root needs none of the permissions that the owner may lack; but work in the directory runs as its owner.
    if [ -w "$near" ]; then
      case $([ "$me" != 0 ] || $as "$near" touch -c -r "$near" "$near" 2>&1) in
        '') write=yes ;;
        *[Pp]ermi*) if $as "$near" test -e "$near"; then write=yes; else write=unreachable; fi ;;
      esac
    fi
    printf 'path\t%s\t%s\t%s\n' "$number" "$kind" "$write"
    set -- "$@" "$near"
    number=$((number + 1))
  done
  blob near "$(readlink -f -- "$@")"
  disks=$(df -B1 --output=avail,target -- "$@" 2>/dev/null) || disks=''
  blob disks "$disks"
  points=" $(printf '%s\n' "$disks" | while read -r _ point; do printf '%s ' "$point"; done)"
  while read -r _ point _ options _; do
    case $points in *" $point "*) printf 'mount\t%s\t%s\n' "$point" "$options" ;; esac
  done </proc/self/mounts
}

# Arguments: directories that root writes to. Prints why it would refuse to, and sets root_paths to the others.
look_owners() {
  root_paths=//
  for path in "$@"; do
    if refusal=$(require_root_path "$path" 2>&1); then root_paths=$root_paths$path//; else blob untrusted "$refusal"; fi
  done
}

# Like as_owner, for a path that is known to be root's.
as_root() { shift; "$@"; }

look_name() {
  if ! command -v getent >/dev/null 2>&1; then return 0; fi
  code=0
  found=$(timeout 5 getent ahosts "$2" 2>/dev/null) || code=$?
  printf 'name\t%s\t%s\t%s\n' "$1" "$code" "$(printf %s "$found" | base64 -w0)"
}

# Arguments: a number, and an address or name of this host. Prints the rules of the active firewall for that address.
look_firewall() {
  if command -v firewall-cmd >/dev/null 2>&1 && timeout 15 firewall-cmd --state >/dev/null 2>&1; then
    program=firewalld zone=$(firewalld_zone "$2") || return 0
    rules=$(firewalld_rules "$zone") || return 0
  elif command -v ufw >/dev/null 2>&1 && rules=$(timeout 15 ufw status verbose 2>/dev/null); then
    program=ufw zone=''
    case $rules in 'Status: active'*) ;; *) return 0 ;; esac
  else
    return 0
  fi
  printf 'firewall\t%s\t%s\t%s\t%s\n' "$1" "$program" "$zone" "$(printf %s "$rules" | base64 -w0)"
}

# The zone of the network interface with this address or name; the default zone if it has none of its own.
firewalld_zone() {
  address=$(timeout 5 getent ahosts "$1" 2>/dev/null | sed -n '1s/ .*//p')
  interface=$(ip -o address show to "${address:-$1}" 2>/dev/null | sed -n '1s/^[0-9]*: \([^ ]*\) .*/\1/p')
  timeout 15 firewall-cmd --get-zone-of-interface="$interface" 2>/dev/null || timeout 15 firewall-cmd --get-default-zone
}

# A zone's settings, and the ports of the services that it names, also in rich rules.
firewalld_rules() {
  settings=$(timeout 15 firewall-cmd --zone="$1" --list-all) || return
  printf '%s\n' "$settings"
  for service in $(printf '%s\n' "$settings" | sed -n 's/^ *services://p; s/.* service name="\([^"]*\)".* accept.*/\1/p'); do
    timeout 15 firewall-cmd --info-service="$service" | grep '^ *ports:' || true
  done
}

look_rest() {
  plain uid "$(id -u)"
  if [ -r /sys/fs/selinux/enforce ]; then read -r mode </sys/fs/selinux/enforce || true; plain selinux "${mode:-}"; fi
  [ ! -e /run/systemd/container ] || plain container yes
  if [ -d /run/systemd/system ]; then
    plain timesync "$(systemctl is-active chronyd chrony systemd-timesyncd ntpd ntp ntpsec openntpd 2>/dev/null |
      while read -r state; do [ "$state" != active ] || printf active; done)"
  fi
}

# Measures how long it takes to sync a write of the size of a small etcd log entry (rule of thumb of etcd's docs:
# bs=2300). The file is unlinked before it is written, so that nothing is left on the host even if the script is killed.
look_fsync() {
  nearest "$1"
  place=$near device=$(stat -L -c %d -- "$near")
  for other in /tmp /var/tmp; do
    if [ -d "$other" ] && [ -w "$other" ] && [ "$(stat -L -c %d "$other")" = "$device" ]; then place=$other; fi
  done
  before=$(stat -L -c %y -- "$place")
  if ! file=$(mktemp "$place/.etcd-flows-preflight.XXXXXX" 2>/dev/null); then plain fsync_failed create; return 0; fi
  exec 9<>"$file"
  rm -f -- "$file"
  touch -d "$before" -- "$place" 2>/dev/null || true
  count=0 samples=''
  hundredths
  begin=$now
  while [ "$count" -lt 100 ] && [ $((now - begin)) -lt "$3" ]; do
    if [ "$count" -ge 5 ] && [ $((now - begin)) -ge "$2" ]; then break; fi
    if ! line=$(dd if=/dev/zero bs=2300 count=1 conv=fdatasync 2>&1 >&9); then plain fsync_failed write; break; fi
    line=${line##*copied, }
    samples="$samples ${line%% s*}" count=$((count + 1))
    hundredths
  done
  plain fsync "$samples"
}

# Sets $now without starting a process.
hundredths() { read -r up _ </proc/uptime; now=${up%.*}${up#*.}; }
