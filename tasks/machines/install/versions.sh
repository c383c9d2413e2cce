# shellcheck shell=sh
# Changes to the directory of the programs, $dir, and defines `keep` and `use VERSION`.
# Each version has a directory of its own next to the names of the programs, which are links into the current one:
# another version is used by replacing links. A directory is complete once it has a receipt.
: "${dir?}" "${records?}"

umask 022
[ ! -L "$dir" ] || dir=$(readlink -f -- "$dir")
require_root_path "$dir" && require_root_path "$records" && mkdir -p -- "$dir" "$records" || exit 41
cd -- "$dir" || exit 41
# The programs of another tool are kept like a version that we have installed.
keep() {
  if [ -L etcd ] || [ ! -x etcd ]; then return 0; fi
  old=$(as_user "$(path_owner etcd)" "$dir/etcd" --version | sed -n 's/^etcd Version: //p')
  if [ -z "$old" ] || [ -e "etcd-v$old/release.json" ]; then return 0; fi
  mkdir -p -- "etcd-v$old"
  for name in etcd etcdctl etcdutl; do [ ! -x "$name" ] || ln -f -- "$name" "etcd-v$old/$name" || exit 45; done
  echo '{}' >"etcd-v$old/release.json"
  sync_trees "etcd-v$old/release.json" && sync_dirs "etcd-v$old" || exit 45
}
use() {
  [ -e "etcd-v$1/release.json" ] || { echo "$dir/etcd-v$1 is missing" >&2; exit 47; }
  for name in etcdutl etcdctl etcd; do
    ln -sfT -- "etcd-v$1/$name" ".etcd-flows-$name" && mv -fT -- ".etcd-flows-$name" "$name" || exit 45
  done
  for name in etcd etcdctl etcdutl; do
    sum=$(sed -n 's/.*"'"$name"'": "\([0-9a-f]*\)".*/\1/p' "etcd-v$1/release.json")
    [ -z "$sum" ] || printf '=%s %s\n' "$(stat -L -c %d:%i:%.9Z -- "$name")" "$sum"
  done >"$records/programs"
  cp -- "etcd-v$1/release.json" "$records/.release.json" || exit 45
  sync_dirs "$dir" && sync_trees "$records/programs" || exit 45
  rename_durably "$records/.release.json" "$records/release.json" || exit 45
}
