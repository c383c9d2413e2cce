# shellcheck shell=sh
# Starts a process that keeps the file of descriptor 3 open, until nobody has read it for $patience seconds. A reader
# touches the file, and has a shared lock on it while it reads. Prints the ID of the process, and the device, inode and
# size of the file.
: "${patience?}"

hold_unnamed_file() {
  # shellcheck disable=SC2016 # the inner shell expands it
  sh -c '
    file=/proc/self/fd/3 idle=0 seen=
    while [ "$idle" -lt "$1" ]; do
      (exec sleep 1 3<&-) # without the subshell, dash would close its own descriptor meanwhile
      touched=$(stat -L -c %y "$file")
      if [ "$touched" = "$seen" ] && flock -n "$file" true; then idle=$((idle + 1)); else idle=0 seen=$touched; fi
    done' etcd-flows-unnamed-file "$patience" </dev/null >/dev/null 2>&1 &
  echo "$! $(stat -L -c '%d %i %s' /proc/self/fd/3)"
}
