# shellcheck shell=sh
# Stops the unit of another tool and keeps it from starting; needs other_setup.sh and the function stop. Arguments: the
# directories of drop-ins to remove.
# The previous name becomes an alias of our unit, so that services which require it still start. `systemctl disable`
# removes the link, and `enable` makes it again from the drop-in. An instance of a template can't be an alias.
: "${unit?}" "${previous?}" "${our_unit?}" "${alias_file?}" "${etcd_runs?}" "${etcd_state?}"

stop "$our_unit"
stop "$etcd_runs"
# shellcheck source=/dev/null
. "$etcd_state"
etcd_in_data_dir move_data
etcd_in_data_dir link_data
rm -rf -- "$@"
case $etcd_runs in
  "$our_unit") ;;
  *@*) ln -sfT /dev/null "$previous" ;;
  *)
    umask 022
    ln -sfT -- "$unit" "$previous"
    mkdir -- "$unit.d"
    printf '[Install]\nAlias=%s\n' "$etcd_runs" >"$unit.d/$alias_file"
    sync_trees "$unit.d" ;;
esac
sync_dirs "${unit%/*}" "${previous%/*}"
