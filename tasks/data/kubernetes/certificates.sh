# shellcheck shell=sh
# Prints the certificates of kubeadm's control plane in $directory, and its programs that run with earlier ones.
# No key is printed. Needs control_plane_processes of ../hosts/kinds/static_pod.sh.
: "${directory?}"

read_pem() { read_file "$1" count=65536 | sed -n '/^-----BEGIN CERTIFICATE-----$/,/^-----END CERTIFICATE-----$/p'; }
read_setting() { read_file "$1" count=65536 | sed -n "s/^ *$2: *//p" | head -n 1; }

for name in apiserver.crt apiserver-etcd-client.crt apiserver-kubelet-client.crt front-proxy-client.crt; do
  [ -f "$directory/pki/$name" ] || continue
  printf 'certificate\t%s\t%s\n' "$name" "$(read_pem "$directory/pki/$name" | base64 -w0)"
done

for name in admin.conf controller-manager.conf scheduler.conf kubelet.conf; do
  [ -f "$directory/$name" ] || continue
  pem=$(read_setting "$directory/$name" client-certificate-data)
  path=$(read_setting "$directory/$name" client-certificate)
  [ ! -f "$path" ] || pem=$(read_pem "$path" | base64 -w0)
  [ -z "$pem" ] || printf 'certificate\t%s\t%s\n' "$name" "$pem"
done

# These two read their file only when they start. The API server and etcd read theirs again.
now=$(date +%s)
read -r uptime _ </proc/uptime
for pid in $(control_plane_processes); do
  case $(cat "/proc/$pid/comm" 2>/dev/null) in
    kube-controller) name=controller-manager ;;
    kube-scheduler) name=scheduler ;;
    *) continue ;;
  esac
  ticks=$(cut -d ' ' -f 22 "/proc/$pid/stat" 2>/dev/null) || continue
  written=$(stat -L -c %Y -- "$directory/$name.conf" 2>/dev/null) || continue
  started=$((now - ${uptime%.*} + ticks / 100))
  # Each of the three terms is rounded down. No restart would help with a time in the future.
  if [ "$written" -gt $((started + 2)) ] && [ "$written" -le "$now" ]; then printf 'outdated\tkube-%s\n' "$name"; fi
done
