# shellcheck shell=sh
# Reloads $unit if its process was started from the current unit file ($marker), and restarts it otherwise. Waits until
# it is ready, then removes its releases other than $home. Fails as soon as the process has exited. Needs the functions
# started_from and is_ready.
: "${unit?}" "${marker?}" "${pending_file?}" "${seconds?}" "${release_prefix?}" "${home?}"

mkdir -p -- "${pending_file%/*}"
: >"$pending_file"
sync_dirs "${pending_file%/*}"
systemctl daemon-reload
systemctl_durably enable "$unit"
pid=$(systemctl show -p MainPID "$unit")
pid=${pid#MainPID=}
case $(readlink "/proc/$pid/exe" 2>/dev/null) in *' (deleted)') pid=0 ;; esac
if [ "$(started_from "$pid")" = "$marker" ]; then
  systemctl reload-or-restart "$unit"
else
  systemctl reset-failed "$unit" 2>/dev/null || true
  systemctl restart "$unit"
fi
end=$(($(date +%s) + seconds))
until is_ready && systemctl -q is-active "$unit"; do
  systemctl -q is-active "$unit" || exit 1 # systemd waits some seconds before it starts the program again
  if [ "$(date +%s)" -ge "$end" ]; then
    echo "it is running, but not ready after $seconds s" >&2
    exit 1
  fi
  sleep 0.5
done
for old in "${release_prefix:?}"*; do [ "$old" = "$home" ] || rm -rf -- "$old"; done
