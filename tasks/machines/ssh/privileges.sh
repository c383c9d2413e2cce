# shellcheck shell=sh
# How root deals with paths that another user can change; every script has these functions. Root may look at such a
# path (test, stat, df). For anything else, there are three ways, none of which follows another user's link as root:
#   as_owner           does the work as that user: all that creates, changes or removes something;
#   require_root_path  refuses the path;
#   enter_dir          is for what that user can't do: change an owner, and read files that root has left there.
# Without root, they only run the command.

script_uid=$(id -u) nobody_id=65534 trusted_program=''
is_root() { [ "$script_uid" = 0 ]; }

# Arguments: a path; optionally a user id that is trusted like root. Follows links up to the first entry that belongs to
# another user. Sets walk_path (the path without these links), walk_foreign (that entry; empty if there is none),
# walk_owner (its user), walk_entries (those before it, one a line) and walk_missing (the first one that does not exist).
walk() {
  walk_path='' walk_foreign='' walk_missing='' walk_entries=/ walk_links=0 walk_rest=$1
  case $1 in /*) ;; *) walk_rest=$(pwd -P)/$1 ;; esac
  while [ -n "$walk_rest" ]; do
    walk_name=${walk_rest%%/*}
    walk_rest=${walk_rest#"$walk_name"}
    walk_rest=${walk_rest#/}
    case $walk_name in '' | .) continue ;; ..) walk_path=${walk_path%/*}; continue ;; esac
    walk_path=$walk_path/$walk_name
    [ -z "$walk_foreign" ] || continue
    if [ ! -e "$walk_path" ] && [ ! -L "$walk_path" ]; then walk_missing=${walk_missing:-$walk_path}; continue; fi
    # In a sticky directory, another user can swap an entry between two tests, so the one answer of stat decides.
    # shellcheck disable=SC3065,SC3067 # dash, bash and BusyBox have -k and -O
    if [ -k "${walk_path%/*}/" ] || [ -L "$walk_path" ] || [ ! -O "$walk_path" ]; then
      walk_owner=$(stat -c %u -- "$walk_path") || walk_owner=$nobody_id
      # A link in /proc does not lead where it says. Anyone can have one that is root's, through a setuid program.
      if [ -L "$walk_path" ] && [ "$(stat -f -c %T -- "${walk_path%/*}/")" = proc ]; then walk_owner=$nobody_id; fi
      case $walk_owner in 0 | "${2:-0}") ;; *) walk_foreign=$walk_path; continue ;; esac
    fi
    if [ ! -L "$walk_path" ]; then
      walk_entries="$walk_entries
$walk_path"
    elif [ $((walk_links += 1)) -le 40 ]; then
      walk_rest=$(readlink -- "$walk_path")/$walk_rest
      case $walk_rest in /*) walk_path='' ;; *) walk_path=${walk_path%/*} ;; esac
    fi
  done
  walk_path=${walk_path:-/}
}

# Prints the group with which other users can write to an entry; nothing if it is root or staff (50), which are root's
# equals (Debian Policy 9.1.2). If all users can, or those in an access control list, it is the group of nobody.
sharing_group() (
  group=$(stat -c %g -- "$1") listing=$(ls -ld -- "$1")
  case $listing in ????????w*) echo "$nobody_id"; exit ;; esac
  case $group in
    0 | 50) case $listing in ??????????+*) echo "$nobody_id" ;; esac ;;
    *) echo "${group:-$nobody_id}" ;;
  esac
)

# After walk: prints the first entry that other users can write, if any. In a sticky directory above, such as /tmp, they
# can't replace what is root's, but can create what is missing.
shared_entry() (
  set -f
  IFS='
'
  # shellcheck disable=SC2044,SC2086 # one word for each line
  for entry in $(find $walk_entries -maxdepth 0 \( -perm -002 -o -perm -020 \)); do
    # shellcheck disable=SC3065 # dash, bash and BusyBox have -k
    if [ -k "$entry" ] && [ "$entry" != "$walk_path" ] && [ "$entry" != "${walk_missing%/*}" ]; then continue; fi
    if [ -n "$(sharing_group "$entry")" ]; then echo "$entry"; exit; fi
  done
)

# Prints a text as one word of a command that can be pasted.
quote_word() {
  case $1 in
    *[!A-Za-z0-9/._+-]*) printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")" ;;
    *) printf %s "$1" ;;
  esac
}

# Fails unless only root, or the login that has become root, can change what a path refers to.
require_root_path() (
  is_root || exit 0
  walk "$1" "${SUDO_UID-}"
  if [ -n "$walk_foreign" ]; then
    owner=$(stat -c %U -- "$walk_foreign") word=$(quote_word "$walk_foreign")
    if [ -L "$walk_foreign" ]; then  # as root's, it would be followed
      echo "$1 is not used, since $walk_foreign is a link that belongs to $owner, not to root;" \
        "if you need a link there, create it again as root, after you have run on the host: rm $word" >&2
    else
      echo "$1 is not used, since $walk_foreign belongs to $owner, not to root; replace it with your own copy." \
        "Only if you trust $owner like root, run on the host: chown -h root: $word" >&2
    fi
    exit 1
  fi
  shared=$(shared_entry)
  [ -n "$shared" ] || exit 0
  echo "$1 is not used, since other users than root can write to $shared;" \
    "check what is there, then run on the host: chmod go-w $(quote_word "$shared")" >&2
  exit 1
)

# Like require_root_path, for a program that may have to be looked up in PATH.
require_root_program() (
  case $1 in */*) path=$1 ;; *) path=$(command -v "$1") || exit 0 ;; esac
  case $path in */*) require_root_path "$path" ;; esac
)

# Runs a program, unless another user could have replaced it. Only root can change the answer for an absolute path, so
# it is kept for the next call.
run_trusted() {
  if [ "${trusted_program:-/}" != "$1" ]; then
    require_root_program "$1" || return 126
    case $1 in /*) trusted_program=$1 ;; esac
  fi
  "$@"
}

# Sets mount_id to the number of the mount that a directory is on (proc(5)).
read_mount_id() {
  mount_id=
  {
    while read -r mount_key mount_value; do [ "$mount_key" != mnt_id: ] || mount_id=$mount_value; done </proc/self/fdinfo/3
  } 2>/dev/null 3<"$1" || :
}

# Whether the working directory is on one of our mounts; otherwise its path means nothing. A link to /proc/PID/root leads
# to the mounts of that process, and in a namespace of their own, any user can mount /etc at any path.
is_on_own_mount() {
  read_mount_id /
  mount_of_root=$mount_id
  read_mount_id .
  [ "$mount_id" = "$mount_of_root" ] || grep -q "^$mount_id " /proc/self/mountinfo
}

# Changes to a directory; fails if a link of another user leads there. Only the kernel knows where we are: bash looks
# the path up twice, once for $PWD and once to go there, and a link can be swapped in between.
enter_dir() {
  walk "$1" "${SUDO_UID-}"
  cd -P -- "$walk_path" || return
  is_root || return 0
  if [ "$(readlink /proc/self/cwd)" = "$walk_path" ] && is_on_own_mount; then return 0; fi
  cd /
  echo "$1 is not used, since another user than root can choose where it leads: it has a link in $walk_foreign" >&2
  return 1
}

# Like enter_dir, but creates what is missing, with mode 0755.
create_and_enter_dir() {
  if [ ! -e "$1" ]; then
    create_and_enter_dir "$(dirname -- "$1")" || return
    mkdir -m 0755 -- "${1##*/}" || [ -d "${1##*/}" ] || return
  fi
  enter_dir "$1"
}

# Arguments: a user (name or id, optionally with :GROUP,GROUP...), a command. The command gets neither our environment
# nor the descriptors of the lock, since its user can inspect it.
as_user() (
  user=${1%:*} group=${1#"${1%:*}"} groups=--clear-groups
  shift
  if [ "$user" = 0 ] || [ "$user" = root ] || ! is_root; then run_trusted "$@"; exit; fi
  if [ -z "$group" ] && group=$(id -g -- "$user" 2>/dev/null); then groups=--init-groups; fi
  group=${group#:}
  case $group in *,*) groups=--groups=$group group=${group%%,*} ;; esac
  cd / || exit
  exec env -i LC_ALL=C PATH="$PATH" setpriv --reuid="$user" --regid="${group:-$nobody_id}" "$groups" --no-new-privs -- "$@" \
    8<&- 9<&-
)

# Prints the user who can change what is at a path, for as_user: 0 only if all of the path is root's. For a directory
# that root shares, it is nobody, with the group that it is shared with. Of several users, it is the last one up to the
# first link: the owner of a directory above must not follow the links, or run the programs, of one below.
path_owner() (
  is_root || { echo "$script_uid"; exit; }
  walk "$1"
  if [ -z "$walk_foreign" ]; then
    shared=$(shared_entry)
    if [ -n "$shared" ]; then echo "$nobody_id:$(sharing_group "$shared")"; else echo 0; fi
    exit
  fi
  path=$walk_path
  while [ "${path#"$walk_foreign"/}" != "$path" ]; do
    owner=$({ enter_dir "${path%/*}" && stat -c %u -- "${path##*/}"; } 2>/dev/null) || owner=0
    if [ "$owner" != 0 ]; then echo "$owner"; exit; fi
    path=${path%/*}
  done
  echo "$walk_owner"
)

# Prints the user for work in a directory. tasks/machines/hosts/kinds/other_setup.sh replaces this function.
working_user() { path_owner "$1"; }

# Arguments: a directory, a command to run as its owner.
as_owner() (
  owner=$(working_user "$1") || exit
  shift
  as_user "$owner" "$@"
)

# Arguments: a file; operands of dd(1), in bytes. Prints the file; never waits for a FIFO. After a restore by hand, the
# only copy of the data may be root's, in a directory of etcd. If a link of another user leads to it, that user reads.
read_file() (
  walk "$1" "${SUDO_UID-}"
  shift
  directory=${walk_path%/*}/
  set -- dd if="${walk_path##*/}" bs=128K iflag=nofollow,nonblock,skip_bytes,count_bytes status=none "$@"
  if enter_dir "$directory" 2>/dev/null; then exec "$@"; fi
  as_user "$(path_owner "$directory")" env -C "$directory" "$@"
)
