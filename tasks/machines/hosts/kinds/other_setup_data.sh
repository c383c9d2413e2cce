# shellcheck shell=sh
# Functions that arrange the data of another tool's member; see other_setup.sh. Those that change something run as the
# data's owner, through etcd_in_data_dir.
: "${etcd_base?}"

# Prints the directory of the timeline whose data "$etcd_base/member" is.
etcd_directory() {
  for etcd_dir in "$etcd_base"/[0-9]*; do
    if [ "$etcd_dir/member" -ef "$etcd_base/member" ]; then echo "$etcd_dir"; return 0; fi
  done
  etcd_dir=$etcd_base/member
  [ ! -L "$etcd_dir" ] || etcd_dir=$(readlink -m -- "$etcd_dir")  # the data was deleted
  echo "${etcd_dir%/member}"
}

# Moves data that is still directly in "$etcd_base" into the directory of its timeline.
move_data() {
  [ -d "$etcd_base/member" ] && [ ! -L "$etcd_base/member" ] || return 0
  etcd_dir=$(etcd_directory)
  if [ "$etcd_dir" = "$etcd_base" ]; then
    etcd_dir=$etcd_base/$(date -u +%Y%m%d%H%M%S)
    mkdir -m 0700 -- "$etcd_dir"
    [ ! -e "$etcd_base/replaced" ] || mv -T -- "$etcd_base/replaced" "$etcd_dir/replaced"
  fi
  mv -T -- "$etcd_base/member" "$etcd_dir/data"
  sync_dirs "$etcd_dir" "$etcd_base"
}

# Makes "$etcd_base/member" the data in ETCD_DATA_DIR; also ends a move that was interrupted.
link_data() {
  [ "$etcd_base/member" -ef "$ETCD_DATA_DIR/member" ] || move_data
  for etcd_dir in "$etcd_base"/[0-9]*; do
    [ -d "$etcd_dir/data" ] && [ ! -d "$etcd_dir/member" ] || continue
    ln -sfT data "$etcd_dir/member"
    sync_dirs "$etcd_dir"
  done
  if [ ! "$etcd_base/member" -ef "$ETCD_DATA_DIR/member" ]; then
    ln -sfT -- "${ETCD_DATA_DIR#"$etcd_base/"}/member" "$etcd_base/.member"
    mv -fT -- "$etcd_base/.member" "$etcd_base/member"
  fi
  sync_dirs "$etcd_base"
}

# Does to the data in ETCD_DATA_DIR what the unit of our own clusters does when etcd starts.
mark_data_used() {
  rm -f -- "$ETCD_DATA_DIR/start-empty"
  [ ! -e "$ETCD_DATA_DIR/prepared.json" ] || mv -fT -- "$ETCD_DATA_DIR/prepared.json" "$ETCD_DATA_DIR/timeline.json"
  sync_dirs "$ETCD_DATA_DIR"
}
