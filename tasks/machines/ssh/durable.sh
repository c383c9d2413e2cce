# shellcheck shell=sh
# How a change is made to survive a power cut; every script has these functions. A step is reported as done only when
# its changes are on the disk. Unlike a sync of the whole machine, fsync(2) does not wait for what other programs have
# written. The function sync_command, in scripts.py, prints the program that calls it.

# Arguments: directories. Syncs the names in them: new, renamed and removed ones. For a directory that is missing, it
# syncs the nearest one above. It opens nothing but directories, so root may use it where another user can write.
sync_dirs() (
  for directory; do
    shift
    until [ -d "$directory" ]; do directory=$(dirname -- "$directory"); done
    set -- "$@" "$directory/."
  done
  unset IFS
  [ $# -eq 0 ] || $(sync_command) -- "$@"
)

# Arguments: files or directories, which no other user can change. Syncs content, owner and mode of all that is in them,
# but not their own names. Links and missing paths are left out.
sync_trees() (
  unset IFS
  for tree; do
    # shellcheck disable=SC2014,SC2046 # a program and its options
    [ ! -e "$tree" ] || find "$tree" \( -type f -o -type d \) -exec $(sync_command) -- {} + || exit
  done
)

# Arguments: two absolute paths. After a power cut, the second is what it was before, or all of the first.
rename_durably() { sync_trees "$1" && mv -fT -- "$1" "$2" && sync_dirs "${1%/*}/" "${2%/*}/"; }

# Arguments: absolute paths. Removes them with all that is in them, as rm(1) does.
remove_durably() { rm -rf -- "$@" && sync_dirs "$@"; }

# Arguments: those of `systemctl enable` or `systemctl disable`, which do not sync the links that they change.
systemctl_durably() { systemctl -q "$@" && sync_dirs /etc/systemd/system /etc/systemd/system/*/; }
