# shellcheck shell=sh
# Reads the files of a member with its own rights. Needs the functions etcd_user and etcd_unit_settings
# (see other_setup.sh), and the member's process in $etcd_pid.

# Prints the user of a unit; nothing if there is no such unit. While it runs, that is a number, since the name of a
# DynamicUser is unknown to other programs unless nss-systemd is installed.
unit_user() {
  etcd_name=$(systemctl show -p LoadState -p User -p UID -- "$1" 2>/dev/null) || return 0
  case $etcd_name in *LoadState=loaded*) ;; *) return 0 ;; esac
  case $etcd_name in *UID=[0-9]*) etcd_key=UID ;; *) etcd_key=User ;; esac
  etcd_name=$(printf '%s\n' "$etcd_name" | sed -n "s/^$etcd_key=//p")
  case $etcd_name in '' | root) echo 0 ;; *) echo "$etcd_name" ;; esac
}

# Prints the numbers of the groups that the unit gives to a user, separated by commas.
etcd_groups() {
  {
    id -G -- "$1" 2>/dev/null | tr ' ' '\n'
    etcd_unit_settings Group SupplementaryGroups | cut -d = -f 2 | tr ' ' '\n' | while read -r etcd_group; do
      getent group "$etcd_group" | cut -d : -f 3
    done
  } | paste -s -d , -
}

# Runs a command with the user and the groups of the running member; descriptor 6 is the root directory of its process.
# The unit's user counts first: the process can be any program by now, also one with the setuid bit.
as_running_member() (
  user=$(etcd_user) process=/proc/${etcd_pid:-0}
  [ "${user:-0}" != 0 ] || user=$(awk '$1 == "Uid:" { print $2 }' "$process/status")
  groups=$(awk '$1 == "Gid:" { printf "%s", $2 } $1 == "Groups:" { for (n = 2; n <= NF; n++) printf ",%s", $n }' \
    "$process/status")
  exec 6<"$process/root"
  as_user "${user:?}:${groups:?}" timeout 10 "$@" </dev/null
)

# Prints a file with the rights of etcd, which may have chosen its name, or replaced it with a link. A path below the root
# of the running member is read with that process's groups, any other with the unit's.
read_as_member() (
  root=/proc/${etcd_pid:-0}/root
  case $1 in "$root"/*) as_running_member head -c 1048576 -- "/proc/self/fd/6${1#"$root"}"; exit ;; esac
  user=$(etcd_user)
  [ "${user:-0}" = 0 ] || user=$user:$(etcd_groups "$user")
  as_user "${user:-0}" timeout 10 head -c 1048576 -- "$1" </dev/null
)
