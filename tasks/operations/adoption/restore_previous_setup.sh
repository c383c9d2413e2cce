# shellcheck shell=sh
# Stops our unit and puts back the files that were copied to $kept; needs other_setup.sh and the function stop.
# Arguments: our files, which are removed unless the previous setup had them.
: "${kept?}" "${head?}" "${unit?}" "${our_unit?}" "${alias_file?}" "${etcd_state?}"

! grep -qsF -- "$head" "$unit" || stop "$our_unit"
# shellcheck source=/dev/null
if [ -e "$etcd_state" ] && . "$etcd_state" && [ -d "$ETCD_DATA_DIR" ]; then etcd_in_data_dir link_data; fi
for path; do
  [ ! -e "$kept$path" ] && [ ! -L "$kept$path" ] || continue
  as_owner "${path%/*}" rm -f -- "$path"
  sync_dirs "${path%/*}"
done
rm -f -- "$unit.d/$alias_file"
rmdir -- "$unit.d" 2>/dev/null || :
sync_dirs "$unit.d"
(cd -- "$kept" && find . ! -type d) | while IFS= read -r path; do
  path=${path#.}
  require_root_path "${path%/*}"
  (umask 022; mkdir -p -- "${path%/*}")
  cp -aT --remove-destination -- "$kept$path" "$path.etcd-flows"
  rename_durably "$path.etcd-flows" "$path"
done
systemctl daemon-reload
