# shellcheck shell=sh
# How root deals with paths that another user can change; every script has these functions. Root may look at such a
# path (test, stat, df). For anything else, there are three ways, none of which follows another user's link as root:
#   as_owner           does the work as that user;
#   in_dir             works on single names in a directory that can't be swapped meanwhile;
#   require_root_path  refuses the path.
# Without root, they only run the command.

script_uid=$(id -u)
is_root() { [ "$script_uid" = 0 ]; }

# Arguments: a path; optionally a user id that is trusted like root. Follows links up to the first entry that belongs to
# another user. Sets walk_path (the path without these links), walk_foreign (that entry; empty if there is none),
# walk_entries (those before it, one a line) and walk_missing (the first one that does not exist, if any).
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
      case $(stat -c %u -- "$walk_path") in 0 | "${2:-0}") ;; *) walk_foreign=$walk_path; continue ;; esac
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

# After walk: prints the first entry that other users can write, if any. In a sticky directory above, such as /tmp, they
# can't replace what is root's, but can create what is missing. The groups root and staff (50) are root's equals (Debian
# Policy 9.1.2).
shared_entry() (
  set -f
  IFS='
'
  # shellcheck disable=SC2044,SC2086 # one word for each line
  for entry in $(find $walk_entries -maxdepth 0 \( -perm -002 -o -perm -020 ! -gid 0 ! -gid 50 \)); do
    # shellcheck disable=SC3065 # dash, bash and BusyBox have -k
    if [ ! -k "$entry" ] || [ "$entry" = "$walk_path" ] || [ "$entry" = "${walk_missing%/*}" ]; then
      echo "$entry"
      exit
    fi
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
    echo "$1 is not used, since $walk_foreign belongs to $(stat -c %U -- "$walk_foreign"), not to root;" \
      "check what is there, then run on the host: chown -h root: $(quote_word "$walk_foreign")" >&2
    exit 1
  fi
  shared=$(shared_entry)
  [ -n "$shared" ] || exit 0
  echo "$1 is not used, since other users than root can write to $shared;" \
    "check what is there, then run on the host: chmod go-w $(quote_word "$shared")" >&2
  exit 1
)

# Runs a program, unless another user could have replaced it.
run_trusted() {
  case $1 in */*) require_root_path "$1" || return 126 ;; esac
  "$@"
}

# Changes to a directory; fails if a link of another user leads there.
enter_dir() {
  walk "$1" "${SUDO_UID-}"
  cd -P -- "$walk_path" || return
  [ "$PWD" != "$walk_path" ] || return 0
  is_root || return 0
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
  exec env -i LC_ALL=C PATH="$PATH" setpriv --reuid="$user" --regid="${group:-65534}" "$groups" --no-new-privs -- "$@" \
    8<&- 9<&-
)

# Prints the user who can change what is at a path, for as_user: 0 only if all of the path is root's. For a directory
# that root shares, it is nobody, with that directory's group.
path_owner() (
  is_root || { echo "$script_uid"; exit; }
  walk "$1"
  if [ -z "$walk_foreign" ]; then
    shared=$(shared_entry)
    if [ -n "$shared" ]; then stat -c 65534:%g -- "$shared"; else echo 0; fi
    exit
  fi
  owner=0
  if [ "$walk_foreign" != "$walk_path" ] && enter_dir "$1" 2>/dev/null; then owner=$(stat -c %u .); fi
  if [ "$owner" != 0 ]; then echo "$owner"; else stat -c %u -- "$walk_foreign"; fi
)

# Prints the user for work in a directory. existing.sh replaces this function.
working_user() { path_owner "$1"; }

# Arguments: a directory, a command to run as its owner.
as_owner() (
  owner=$(working_user "$1") || exit
  shift
  as_user "$owner" "$@"
)

# Arguments: a directory, a command to run in it, which uses only names without a slash and follows no link. That is
# safe for root, whom no permissions hinder. If a link of another user leads to the directory, that user runs it.
in_dir() (
  directory=$1
  shift
  if enter_dir "$directory" 2>/dev/null; then exec "$@"; fi
  as_user "$(path_owner "$directory")" env -C "$directory" "$@"
)

# Arguments: a file; operands of dd(1), in bytes. Prints the file; never waits for a FIFO.
read_file() (
  walk "$1" "${SUDO_UID-}"
  shift
  in_dir "${walk_path%/*}/" dd if="${walk_path##*/}" bs=128K iflag=nofollow,nonblock,skip_bytes,count_bytes status=none "$@"
)

# Removes a file or a directory with all that is in it; of a link, only the link.
remove_tree() { [ ! -d "${1%/*}/" ] || in_dir "${1%/*}/" rm -rf -- "${1##*/}"; }
